"""The *roster* of a multi-Region key: the list of the regions that were added to the key or removed from it.

Each region keeps its own copy of the roster, and the copies merge as a state-based CRDT. Entries are never deleted, and
a merge keeps each region's latest addition and latest removal. So promoting a replica or restoring a backup can't undo
an addition or removal that any of the key's regions remembers.

Rosters need region version 4 or later. See docs/internals/decisions/multi-region-keys.md.
"""

from enum import IntEnum
from typing import Final

from msgspec.structs import replace

from keycluster.cluster.schema.records import Record

ENTRIES_MAX: Final = 256
"""The most region names that can ever have shared one key."""
UNLINKED_ENTRIES_MAX: Final = 128
"""The size of a key's list of regions beyond which another region's report can add only linked regions.

So invented names can't fill the list.
"""


class Stage(IntEnum):
    """The status of one region's membership in a multi-Region key.

    For example, the region has been offered a replica, has accepted it, or has deleted it. The status only moves to a
    higher value, unless the region is added to the key again.
    """

    OFFERED = 0  # ReplicateKey was called, and the region hasn't accepted yet.
    JOINED = 1
    UNLISTED = 2  # A primary of version 3 doesn't list the region, so it may have been dropped.
    GONE = 3  # The region has refused the offer, or a caller has deleted its key.


class Admission(Record, frozen=True):
    """One entry in a multi-Region key's list of regions.

    The entry records when a region was last added to the key (admitted), and when it was last removed (dropped).
    """

    region: str
    generation: int = 0  # Rises with each admission, to at least its cluster time. 0 if it is from version 3.
    stage: Stage = Stage.UNLISTED
    region_id: str = ""  # Empty in an entry from version 3, until the region has reported its key.
    sponsor: str = ""  # The region that admitted it.
    dropped: int = 0  # Rises with each drop, like `generation`.
    overrides: int = 0  # The `dropped` that the sponsor knew. So a drop beats an admission that was unaware of it.

    @property
    def is_dropped(self) -> bool:
        return self.dropped > self.overrides

    @property
    def is_listed(self) -> bool:
        return self.stage <= Stage.JOINED and not self.is_dropped

    def is_for(self, region_id: str) -> bool:
        """Whether this entry in a multi-Region key's list of regions refers to the region with this unique id.

        The id tells apart regions that have the same name. An entry without an id matches every `region_id`.
        """
        return self.region_id in ("", region_id)

    def admits(self, region_id: str) -> bool:
        """Whether the region with this id has accepted a copy of the multi-Region key, and hasn't been removed since.

        Only such a region may exchange the key's material and configuration.
        """
        return self.stage is Stage.JOINED and not self.is_dropped and self.is_for(region_id)

    def merged(self, other: Admission) -> Admission:
        later = max(self, other, key=lambda one: (one.overrides, one.generation, one.stage, one.region_id, one.sponsor))
        return replace(later, dropped=max(self.dropped, other.dropped))


class Roster(Record, frozen=True):
    entries: tuple[Admission, ...]  # Sorted by region.
    horizon: int = 0
    """The highest revision of the key's configuration that this list of regions took over from region version 3.

    That version kept no record of removals. So a region that was added until then, and isn't listed, may have been
    removed.
    """

    @property
    def listed(self) -> tuple[str, ...]:
        return tuple(entry.region for entry in self.entries if entry.is_listed)

    @property
    def expelled(self) -> dict[str, int]:
        """Returns the regions that were removed from the multi-Region key, each with the id of its removal.

        The id is 0 if the removal is only presumed. Release 0.3.0 kept no record of removals, so a region is presumed
        removed if the key's primary region still behaves as in that release and no longer lists it.
        """
        unlisted = {entry.region: 0 for entry in self.entries if entry.stage is Stage.UNLISTED}
        return unlisted | {entry.region: entry.dropped for entry in self.entries if entry.is_dropped}

    def knows(self, region: str) -> bool:
        return any(entry.region == region for entry in self.entries)

    def entry(self, region: str) -> Admission:
        """Returns the region's membership entry for this key, or a placeholder for a non-member if it has none."""
        return next((entry for entry in self.entries if entry.region == region), None) or Admission(region)

    def merged(self, *entries: Admission) -> Roster:
        by_region = {entry.region: entry for entry in self.entries}
        for entry in entries:
            by_region[entry.region] = by_region.get(entry.region, entry).merged(entry)
        return replace(self, entries=tuple(by_region[region] for region in sorted(by_region)))
