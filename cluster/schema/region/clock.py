"""The rows, commands and operation for cluster time."""

from datetime import UTC, datetime
from typing import Final

from keycluster.cluster.schema.command_parts import Body
from keycluster.cluster.schema.declaration import (
    AfterRestore,
    Effect,
    SentBy,
    no_details,
    size_only,
    unaudited_internal,
    write,
)
from keycluster.cluster.schema.operation import operator_operation
from keycluster.cluster.schema.records import ONLY_ROW, Record, StateReader, Table, load
from keycluster.cluster.types import SECOND, ClusterTime, RunningTime


class ClockRecord(Record, frozen=True):
    """Cluster time and running time at the newest stamped entry, and the guard against clock jumps
    (state_machine/region/clock.py)."""

    time: ClusterTime
    running_ns: RunningTime
    excess_ns: int = 0  # The lead of cluster time over running time, which decays slowly.
    held_until_running_ns: int = 0  # Nothing is destroyed before running_ns reaches this.
    forgot_until: bytes = b""  # The PRINCIPALS row after which the next Tick resumes dropping old outcomes.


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


class ConfirmTime(Body, frozen=True, tag=70):
    """An operator confirms that the clocks are right, which lifts the hold on destruction after a clock jump."""


DECLARATIONS: Final = (
    write(
        ConfirmTime,
        operator_operation(
            "ConfirmTime",
            "Confirms that the region's time is right after a clock jump. Deletions resume.",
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
