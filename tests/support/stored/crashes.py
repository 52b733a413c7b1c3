"""The expected contents of a stored region whose nodes were killed under load."""

from typing import Final

import msgspec

from tests.support.stored.stored_region import StoredRegion

ACKNOWLEDGED: Final = "acknowledged.json"


class Acknowledged(msgspec.Struct, forbid_unknown_fields=True):
    """The calls that had returned when the nodes were killed."""

    ciphertexts: dict[str, bytes] = {}  # By key id.
    disabled: list[str] = []


def acknowledged_by(region: StoredRegion) -> Acknowledged:
    return msgspec.json.decode((region.folder / ACKNOWLEDGED).read_bytes(), type=Acknowledged)
