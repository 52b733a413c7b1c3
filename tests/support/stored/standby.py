"""The expected contents of a stored region with a standby and a quorum, which took keys back after a rollback."""

from typing import Final

import msgspec

from tests.support.stored.stored_region import StoredRegion

MAIN: Final = "a1"
STANDBY: Final = "b1"
DAILY: Final = "daily.json"
"""An endpoints file whose access key has the scope `daily`."""
EXPECTED: Final = "standby.json"
UNAPPROVED_CALL: Final = {"account": "444455556666", "claim": bytes(range(16))}
"""The arguments of a CreateAccessKey that waits for approval."""


class Expected(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    returned_key: str  # It was lost and taken back, and is still disabled.
    lost_key: str  # Only the timeline from before the rollback has it.
    ciphertexts: dict[str, list[bytes]]  # By key id. A third key had lost only a rotation, which was taken back.
    open_request: str  # The id of the approval request for `UNAPPROVED_CALL`.


def expected_of(region: StoredRegion) -> Expected:
    return msgspec.json.decode((region.folder / EXPECTED).read_bytes(), type=Expected)
