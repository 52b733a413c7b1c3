"""The region's record of void commands (decisions/void-commands.md), from version 4 on."""

from typing import Final

from keycluster.cluster.schema.declaration import Effect
from keycluster.cluster.schema.operations import AUDITED_WRITES, COMMANDS
from keycluster.cluster.schema.records import ONLY_ROW, Record, StateReader, Table, load
from keycluster.cluster.schema.region.clock import load_clock
from keycluster.cluster.types import SECOND, LogIndex, RunningTime

QUARANTINE_NS: Final = 24 * 3600 * SECOND
"""The running time after a void command during which members vote on each command of its type."""

_BY_TAG: Final = {body.__struct_config__.tag: declared for body, declared in COMMANDS.items()}


class Quarantine(Record, frozen=True):
    """A type of command that was recently void."""

    tag: int
    count: int  # Void commands since this quarantine began.
    until: RunningTime

    @property
    def may_revoke(self) -> bool:
        """Whether commands of this type can take access away, so that a void one may have left some in place."""
        declared = _BY_TAG.get(self.tag)
        write = None if declared is None else AUDITED_WRITES.get(declared.event)
        return write is not None and write.effect in (Effect.REVOKES, Effect.BOTH)


class VoidsRecord(Record, frozen=True):
    quarantines: tuple[Quarantine, ...] = ()  # Sorted by tag. Some may have expired.
    skipped: tuple[LogIndex, ...] = ()  # The void commands whose DECISION entries are still to be applied.


_NO_VOIDS: Final = VoidsRecord()


def load_voids(state: StateReader) -> VoidsRecord:
    return load(state, Table.VOIDS, ONLY_ROW, VoidsRecord) or _NO_VOIDS


def load_quarantines(state: StateReader) -> dict[int, Quarantine]:
    """Returns the quarantines that are in force, by their commands' tags."""
    quarantines = load_voids(state).quarantines
    clock = load_clock(state) if quarantines else None
    return {} if clock is None else {one.tag: one for one in quarantines if one.until > clock.running_ns}


def command_name(tag: int) -> str:
    """Returns a command's name as its audit record has it or, if it has none, the name of its type."""
    declared = _BY_TAG.get(tag)
    return "unknown" if declared is None else declared.event or declared.body.__name__
