"""The expected contents of a stored region's continuous archive."""

from typing import Final

import msgspec

from tests.support.stored.stored_region import StoredRegion

ARCHIVE: Final = "archive"
TIMELINES: Final = "timelines.json"
USER: Final = "after-the-void-command"


class StoredTimeline(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """After its only snapshot, a timeline has a void CreateGroup, and then new keys and rotations."""

    path: str
    ciphertexts: tuple[bytes, ...]  # All that its last state decrypts.


class Timelines(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    lost: StoredTimeline
    restored: StoredTimeline  # The stored node's. It began with a restore that left out the last key of `lost`.
    waiting_key: str  # Its second rotation is only on the node's disk, and waits for the archive.


def timelines_of(region: StoredRegion) -> Timelines:
    return msgspec.json.decode((region.folder / TIMELINES).read_bytes(), type=Timelines)
