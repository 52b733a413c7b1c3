"""The object names of the archive's snapshots and segments.

Each name describes its object, so that a listing is enough to plan a restore.

    REGION-REGIONID/TIMELINE/snapshots/INDEX-TIME-ID-FOLLOWS/NUMBER-of-COUNT.kcpart
    REGION-REGIONID/TIMELINE/changes/SHARD/FIRST-LAST-ID-AFTER.kcchanges

Every name has a random id, so no writer ever needs to replace an object. Numbers are padded, so names sort by index.
"""

import re
from datetime import UTC, datetime
from typing import Final, NamedTuple

from keycluster.cluster.environment import Entropy
from keycluster.cluster.region_names import STORED_REGION_NAME
from keycluster.cluster.schema.region.archive import ArchivedSegment, ArchivedSnapshot, region_prefix
from keycluster.cluster.types import SECOND, ClusterTime, LogIndex

SNAPSHOTS: Final = "snapshots/"
CHANGES: Final = "changes/"
SEGMENT_SUFFIX: Final = ".kcchanges"
SUFFIXES: Final = (".kcpart", SEGMENT_SUFFIX)
SHARD_ENTRIES: Final = 10_000
"""The number of log indexes that one subdirectory of segments covers. It keeps each directory's listing short."""
ID_BYTES: Final = 8
PARTS_PER_OBJECT: Final = 10
"""The number of a backup file's encrypted parts that are stored together in one object of a snapshot."""

REGION_DIRECTORY: Final = re.compile(rf"({STORED_REGION_NAME.pattern})-([0-9a-f]{{32}})", re.ASCII)
TIMELINE: Final = re.compile(r"\d{8}T\d{6}Z-[0-9a-f]{16}", re.ASCII)
_PART: Final = re.compile(r"snapshots/(\d{16})-(\d{19})-([0-9a-f]{16})-(\d{16})/(\d{7})-of-(\d{7})\.kcpart", re.ASCII)
_SEGMENT: Final = re.compile(r"changes/\d{12}/(\d{16})-(\d{16})-([0-9a-f]{16})-([0-9a-f]{16})\.kcchanges", re.ASCII)


class SnapshotPart(NamedTuple):
    """One part of an archived snapshot. The parts are numbered from 1, and form a backup file when concatenated."""

    snapshot: ArchivedSnapshot
    number: int
    total: int


def new_id(entropy: Entropy) -> str:
    return entropy.random_bytes(ID_BYTES).hex()


def new_timeline(now: ClusterTime, entropy: Entropy) -> str:
    return f"{datetime.fromtimestamp(now // SECOND, UTC):%Y%m%dT%H%M%SZ}-{new_id(entropy)}"


def timeline_prefix(region: str, region_id: str, timeline: str) -> str:
    return f"{region_prefix(region, region_id)}{timeline}/"


def snapshot_directory(snapshot: ArchivedSnapshot) -> str:
    return f"{SNAPSHOTS}{snapshot.index:016}-{snapshot.time:019}-{snapshot.id}-{snapshot.follows:016}/"


def part_name(part: SnapshotPart) -> str:
    return f"{snapshot_directory(part.snapshot)}{part.number:07}-of-{part.total:07}.kcpart"


def parse_part(name: str) -> SnapshotPart | None:
    found = _PART.fullmatch(name)
    if found is None or not 1 <= int(found[5]) <= int(found[6]):
        return None
    snapshot = ArchivedSnapshot(found[3], LogIndex(int(found[1])), ClusterTime(int(found[2])), LogIndex(int(found[4])))
    return SnapshotPart(snapshot, int(found[5]), int(found[6]))


def segments_from(first: int) -> str:
    """Returns the S3 `start-after` value that lists archived Raft log segments beginning at index `first` or later."""
    return f"{CHANGES}{first // SHARD_ENTRIES:012}/{first:016}"


def segment_name(segment: ArchivedSegment) -> str:
    return f"{segments_from(segment.first)}-{segment.last:016}-{segment.id}-{segment.after}.kcchanges"


def parse_segment(name: str) -> ArchivedSegment | None:
    found = _SEGMENT.fullmatch(name)
    if found is None:
        return None
    segment = ArchivedSegment(found[3], found[4], LogIndex(int(found[1])), LogIndex(int(found[2])))
    return segment if segment.first <= segment.last and segment_name(segment) == name else None
