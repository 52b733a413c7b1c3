"""The regions that share a multi-Region key, from version 4 on (docs/internals/decisions/multi-region-keys.md).

A roster is a state-based CRDT: its entries are never removed, and two entries for a region merge by taking maxima. So
no promotion or restore can undo an admission or a drop that any member remembers.
"""

from enum import IntEnum
from typing import Final

from msgspec.structs import replace

from keycluster.cluster.schema.records import Record

ENTRIES_MAX: Final = 256
"""The most region names that can ever have shared one key."""
UNLINKED_ENTRIES_MAX: Final = 128
"""Beyond this many entries, reports only add linked regions. So invented names can't fill a roster."""


class Stage(IntEnum):
    """The progress of one admission. It only rises."""

    OFFERED = 0  # ReplicateKey was called, and the region hasn't accepted yet.
    JOINED = 1
    UNLISTED = 2  # A primary of version 3 doesn't list the region, so it may have been dropped.
    GONE = 3  # The region has refused the offer, or a caller has deleted its key.


class Admission(Record, frozen=True):
    """A roster's entry for one region name: its latest admission, and its latest drop."""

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
        """Whether the entry means this region, and not another of the same name."""
        return self.region_id in ("", region_id)

    def admits(self, region_id: str) -> bool:
        """Whether the region may exchange key material and configurations."""
        return self.stage is Stage.JOINED and not self.is_dropped and self.is_for(region_id)

    def merged(self, other: "Admission") -> "Admission":
        later = max(self, other, key=lambda one: (one.overrides, one.generation, one.stage, one.region_id, one.sponsor))
        return replace(later, dropped=max(self.dropped, other.dropped))


class Roster(Record, frozen=True):
    entries: tuple[Admission, ...]  # Sorted by region.
    horizon: int = 0
    """The highest revision of version 3 that the roster has followed. An admission until then that it doesn't list may
    have been dropped, because version 3 left no entry."""

    @property
    def listed(self) -> tuple[str, ...]:
        return tuple(entry.region for entry in self.entries if entry.is_listed)

    @property
    def expelled(self) -> dict[str, int]:
        """Maps regions to drop ids: `Admission.dropped`, or 0 if one only counts as dropped."""
        unlisted = {entry.region: 0 for entry in self.entries if entry.stage is Stage.UNLISTED}
        return unlisted | {entry.region: entry.dropped for entry in self.entries if entry.is_dropped}

    def knows(self, region: str) -> bool:
        return any(entry.region == region for entry in self.entries)

    def entry(self, region: str) -> Admission:
        """Returns the region's entry, or an unlisted one if there is none."""
        return next((entry for entry in self.entries if entry.region == region), None) or Admission(region)

    def merged(self, *entries: Admission) -> "Roster":
        by_region = {entry.region: entry for entry in self.entries}
        for entry in entries:
            by_region[entry.region] = by_region.get(entry.region, entry).merged(entry)
        return replace(self, entries=tuple(by_region[region] for region in sorted(by_region)))
