"""The rows, commands and operations for the region's continuous archive (docs/internals/decisions/archive.md)."""

from typing import Annotated, Any, ClassVar, Final

from keycluster.cluster import features
from keycluster.cluster.invariant import require
from keycluster.cluster.schema.command_parts import Body
from keycluster.cluster.schema.declaration import (
    AfterRestore,
    Effect,
    SentBy,
    audited_internal,
    no_details,
    size_only,
    unaudited_internal,
    write,
)
from keycluster.cluster.schema.limits import DAY
from keycluster.cluster.schema.operation import operator_operation
from keycluster.cluster.schema.records import ONLY_ROW, Record, StateReader, Table, load
from keycluster.cluster.schema.region.records import load_region
from keycluster.cluster.types import ClusterTime, KeyId, LogIndex, RunningTime
from keycluster.cluster.versions import Since

SNAPSHOT_EVERY_NS: Final = DAY
_INDEX_BYTES: Final = 8


class ArchivedSnapshot(Record, frozen=True):
    """A complete snapshot in the archive."""

    id: str
    index: LogIndex
    time: ClusterTime
    follows: LogIndex  # The chain's end when it was taken, or 0 if it begins a chain.


class ArchivedSegment(Record, frozen=True):
    """A range of log entries in the archive. It continues the segment or snapshot with the id `after`."""

    id: str
    after: str
    first: LogIndex
    last: LogIndex


class ArchiveChain(Record, frozen=True):
    """The part of the archive from which the newest state can be restored."""

    snapshot: ArchivedSnapshot  # The newest one.
    end_id: str  # The id of the last segment or, if there is none, of the chain's first snapshot.
    end: LogIndex
    segment: ArchivedSegment | None = None  # The last one.


class ArchiveRecord(Record, frozen=True):
    """The settings and the progress of the region's archive. A region without this row has no archive."""

    place: str
    is_strict: bool  # Whether new keys wait. Only a leader of release 0.6.0 or earlier stores False.
    keep_days: int
    timeline: str  # Empty after a recovery, until the leader has chosen a new one.
    epoch: LogIndex  # The entry that last discarded the chain. A snapshot that was begun earlier doesn't count.
    released: LogIndex  # Material up to this index is archived, or an operator has released it.
    strict_since: LogIndex = LogIndex(0)  # Material that was in use before this entry doesn't wait.
    chain: ArchiveChain | None = None
    time: ClusterTime = ClusterTime(0)  # When the chain last grew.
    prunes_from: RunningTime = RunningTime(0)  # Nothing is pruned before, because `keep_days` was lowered.
    oldest: Annotated[LogIndex, Since(7)] = LogIndex(0)  # From RecordPruning. Only release 0.7.0 reads it.

    @property
    def log_needed_above(self) -> LogIndex:
        """The index after which the archive still needs the log's entries."""
        return self.epoch if self.chain is None else self.chain.end

    def withholds(self, index: LogIndex) -> bool:
        """Whether the material that the entry at `index` created must still wait for the archive."""
        return self.is_strict and index > max(self.released, self.strict_since)


def region_prefix(region: str, region_id: str) -> str:
    """Returns the region's own directory in an archive's place."""
    return f"{region}-{region_id}/"


def load_archive(state: StateReader) -> ArchiveRecord | None:
    archive = load(state, Table.ARCHIVE, ONLY_ROW, ArchiveRecord)
    if archive is None and (region := load_region(state)) is not None:
        # If damage hid the row, the node would encrypt with material that isn't archived yet (security.md, 5).
        require(not region.has_archive, """the archive's row is missing: see "Damaged store" in the runbook""")
    return archive


def unarchived_row(index: LogIndex, key_id: KeyId) -> bytes:
    return index.to_bytes(_INDEX_BYTES, "big") + key_id.encode()


def unarchived_keys(state: StateReader, *, limit: int) -> list[tuple[LogIndex, KeyId]]:
    """Returns the keys whose held material waits for the archive, oldest first, each with that material's index."""
    return [
        (LogIndex(int.from_bytes(row[:_INDEX_BYTES], "big")), KeyId(row[_INDEX_BYTES:].decode()))
        for row, _ in state.scan(Table.UNARCHIVED, limit=limit)
    ]


class ConfigureArchive(Body, frozen=True, tag=165):
    """Internal: starts the archive, or changes its settings. A new place or timeline begins with a snapshot."""

    since: ClassVar[int] = features.ARCHIVE.since

    epoch: LogIndex  # As the proposer saw it, or 0 if the region had no archive.
    place: str
    is_strict: bool
    keep_days: int
    timeline: str
    discards_chain: bool  # The store doesn't have the chain intact, so the archive needs a new snapshot.


class RecordArchivedSnapshot(Body, frozen=True, tag=166):
    """Internal: a snapshot is in the archive."""

    since: ClassVar[int] = features.ARCHIVE.since
    is_deferrable: ClassVar[bool] = True

    epoch: LogIndex
    snapshot: ArchivedSnapshot


class RecordArchivedSegment(Body, frozen=True, tag=167):
    """Internal: a segment is in the archive."""

    since: ClassVar[int] = features.ARCHIVE.since
    is_deferrable: ClassVar[bool] = True  # Otherwise each segment would cause another.

    segment: ArchivedSegment


class RecordPruning(Body, frozen=True, tag=137):
    """Internal, from a leader of release 0.7.0: no object of the timeline shows an earlier state than `oldest`."""

    since: ClassVar[int] = features.ACCOUNTS.since
    is_deferrable: ClassVar[bool] = True

    epoch: LogIndex
    oldest: LogIndex


class ReleaseKeyMaterial(Body, frozen=True, tag=168):
    """An operator lets all existing key material be used, although the archive may lack it."""

    since: ClassVar[int] = features.ARCHIVE.since


class StopArchive(Body, frozen=True, tag=169):
    """An operator ends the archive. Its objects stay."""

    since: ClassVar[int] = features.ARCHIVE.since


class NoteFork(Body, frozen=True, tag=179):
    """Internal: a timeline has writes that the region lacks. The region only warns."""

    since: ClassVar[int] = features.ROLLBACK_DETECTION.since

    timeline: str
    end: LogIndex = LogIndex(0)  # Its last index, if it is the timeline that a recovery has left.


class AcknowledgeFork(Body, frozen=True, tag=177):
    """An operator has dealt with the archived writes that the region lacks."""

    since: ClassVar[int] = features.ROLLBACK_DETECTION.since


def _configuration_details(body: ConfigureArchive) -> dict[str, Any]:
    return {
        "Place": body.place,
        "Strict": body.is_strict,
        "KeepDays": body.keep_days,
        "Timeline": body.timeline,
        "ChainDiscarded": body.discards_chain,
    }


_NO_REPLAY: Final = AfterRestore(Effect.NEITHER, has_steps=False)

DECLARATIONS: Final = (
    write(
        ReleaseKeyMaterial,
        operator_operation(
            "ReleaseKeyMaterial",
            "Lets key material that waits for the archive be used, although a disaster would lose it.",
            custody=True,
            scopes=(),
            shown=(),
        ),
        sent_by=SentBy.OPERATOR,
        grows=False,
        cost=size_only,
        recorded={},
        resources=(),
        details=no_details,
        restore=_NO_REPLAY,
    ),
    write(
        StopArchive,
        operator_operation(
            "StopArchive",
            "Ends the archive, once no node has the `[archive]` setting any more.",
            custody=True,
            scopes=(),
            shown=(),
        ),
        sent_by=SentBy.OPERATOR,
        grows=False,
        cost=size_only,
        recorded={},
        resources=(),
        details=no_details,
        restore=_NO_REPLAY,
    ),
    write(
        AcknowledgeFork,
        operator_operation(
            "AcknowledgeFork",
            "Ends the warning about lost writes or a copy of the region.",
            custody=False,
            scopes=(),
            shown=(),
        ),
        sent_by=SentBy.OPERATOR,
        grows=False,
        cost=size_only,
        recorded={},
        resources=(),
        details=no_details,
        restore=_NO_REPLAY,
    ),
    audited_internal(
        ConfigureArchive,
        grows=False,
        cost=size_only,
        custody=False,
        event="ConfigureArchive",
        details=_configuration_details,
        restore=_NO_REPLAY,
    ),
    unaudited_internal(RecordPruning, grows=False, cost=size_only),
    unaudited_internal(NoteFork, grows=False, cost=size_only),
    unaudited_internal(RecordArchivedSnapshot, grows=False, cost=size_only),
    unaudited_internal(RecordArchivedSegment, grows=False, cost=size_only),
)
