"""The rows, commands and operation for cluster time."""

from datetime import UTC, datetime
from typing import Annotated, ClassVar, Final

from msgspec.structs import replace

from keycluster.cluster import features
from keycluster.cluster.schema.command_parts import Body
from keycluster.cluster.schema.declaration import (
    AfterRestore,
    Effect,
    SentBy,
    audited_internal,
    no_details,
    read,
    size_only,
    unaudited_internal,
    write,
)
from keycluster.cluster.schema.operation import Scope, operator_operation
from keycluster.cluster.schema.records import ONLY_ROW, Record, StateReader, Table, load
from keycluster.cluster.types import SECOND, ClusterTime, LogIndex, RunningTime
from keycluster.cluster.versions import Since


class ClockRecord(Record, frozen=True):
    """Cluster time and running time at the newest stamped entry, and the guard against clock jumps
    (state_machine/region/clock.py)."""

    time: ClusterTime
    running_ns: RunningTime
    excess_ns: int = 0  # The lead of cluster time over running time, which decays slowly.
    held_until_running_ns: int = 0  # Nothing is destroyed before running_ns reaches this.
    forgot_until: bytes = b""  # The PRINCIPALS row after which the next Tick resumes dropping old outcomes.
    proven: Annotated[ClusterTime, Since(4)] = ClusterTime(0)  # The last confirmed time, plus running time since.
    median: Annotated[ClusterTime, Since(4)] = ClusterTime(0)  # The clocks at the newest entry: its stamp.
    era: Annotated[int, Since(4)] = 0  # Cluster time never goes backwards within an era.
    backup_era: Annotated[int, Since(4)] = 0  # The era of the backup that was restored last.
    set_back_ns: Annotated[int, Since(4)] = 0
    """The part of the corrections that no later jump has made up, and no operator has confirmed. Cluster time is behind
    by this much if the clocks were right before the corrections, and are slow now."""

    @property
    def is_correctable(self) -> bool:
        """Whether a command has been applied in version 4 or later."""
        return bool(self.proven)

    def proven_time(self, founded: ClusterTime) -> ClusterTime:
        """Returns a time that has passed whatever the clocks say, in any region version."""
        return self.proven or ClusterTime(min(self.time, founded + self.running_ns))

    def in_new_era(self, start: ClusterTime, *, after_restore: bool) -> ClockRecord:
        """Eras are numbered by their start in seconds, so that a restored region overtakes those of the lost one."""
        era = max(self.era + 1, start // SECOND)
        return replace(self, era=era + (follows_restore(era) != after_restore))


def follows_restore(era: int) -> bool:
    """Whether a restore began this era, rather than a correction of cluster time."""
    return era % 2 == 1


class CorrectionRecord(Record, frozen=True):
    """The latest correction of cluster time, and the progress of its sweep (`time_correction.py`)."""

    index: LogIndex  # Sessions that began before this entry have ended.
    time: ClusterTime
    set_back_ns: int
    tables_left: tuple[int, ...]
    after: bytes = b""  # The last row that was swept in the first of `tables_left`.
    swept_set_back_ns: int = 0  # The clock's `set_back_ns` when the last sweep began.


def load_correction(state: StateReader) -> CorrectionRecord | None:
    return load(state, Table.TIME_CORRECTION, ONLY_ROW, CorrectionRecord)


def load_clock(state: StateReader) -> ClockRecord | None:
    return load(state, Table.CLOCK, ONLY_ROW, ClockRecord)


def applied_time(state: StateReader) -> ClusterTime:
    """Cluster time as of the newest command: in `apply`, that of the command itself."""
    clock = load_clock(state)
    return ClusterTime(0) if clock is None else clock.time


def precise_time(cluster_time: int) -> str:
    """Formats a time as ISO 8601 with nanoseconds. These strings sort chronologically."""
    seconds, nanoseconds = divmod(cluster_time, SECOND)
    return f"{datetime.fromtimestamp(seconds, UTC):%Y-%m-%dT%H:%M:%S}.{nanoseconds:09}Z"


class Tick(Body, frozen=True, tag=34):
    """Internal, without fields: advances the time by its stamp, and cleans up a batch of expired rows."""

    is_deferrable: ClassVar[bool] = True


class ConfirmTime(Body, frozen=True, tag=70):
    """An operator confirms that the clocks are right, which lifts the hold on destruction after a clock jump."""


class CorrectTime(Body, frozen=True, tag=238):
    """Internal: sets cluster time back, because a majority's clocks show at most `time`."""

    since: ClassVar[int] = features.TIME_CORRECTION.since

    time: ClusterTime


DECLARATIONS: Final = (
    read(
        operator_operation(
            "DescribeTime",
            "Returns the region's clocks, and the keys and material that ConfirmTime would destroy (paginated).",
            custody=False,
            scopes=(Scope.READ,),
            shown=(),
        ),
        recorded=(),
        resources=(),
    ),
    audited_internal(
        CorrectTime,
        grows=False,
        cost=size_only,
        custody=False,
        event="CorrectTime",
        details=lambda body: {"CorrectedTime": precise_time(body.time)},
        restore=AfterRestore(Effect.NEITHER, has_steps=False),
    ),
    write(
        ConfirmTime,
        operator_operation(
            "ConfirmTime",
            "Confirms that the region's time is right after a clock jump. Deletions resume.",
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
        restore=AfterRestore(Effect.NEITHER, has_steps=False),
    ),
    unaudited_internal(Tick, grows=False, cost=size_only),
)
