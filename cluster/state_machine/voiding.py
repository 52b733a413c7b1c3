"""Wraps `apply_entry` so that it follows the log's decisions on void commands (decisions/void-commands.md).

Skipping a command runs none of the code that could have failed: it isn't decoded, its stamp doesn't advance the clock,
and its outcome isn't stored, so that a retry is a new attempt.
"""

from collections.abc import Callable, Mapping
from typing import Final

from msgspec.structs import replace

from keycluster.cluster import features
from keycluster.cluster.failures import MACHINE_FAILURES, describe_bug
from keycluster.cluster.invariant import InvariantBroken, require
from keycluster.cluster.raft.decisions import CommandDecision, decode_decision
from keycluster.cluster.raft.messages import COMMAND, Entry, EntryKind
from keycluster.cluster.schema.commands import STAMP_BYTES, Outcome, tag_of
from keycluster.cluster.schema.records import ONLY_ROW, StateWriter, Table, store
from keycluster.cluster.schema.region.clock import load_clock
from keycluster.cluster.schema.region.records import region_version
from keycluster.cluster.schema.region.voids import (
    QUARANTINE_NS,
    Quarantine,
    VoidsRecord,
    command_name,
    load_quarantines,
    load_voids,
)
from keycluster.cluster.state_machine.apply import NOTHING
from keycluster.cluster.state_machine.region.terms import note_command
from keycluster.cluster.store.errors import REBUILD_HINT
from keycluster.cluster.types import LogIndex, RunningTime
from keycluster.cluster.wire.errors import KMSInternalException

VOID: Final = Outcome(
    error_code=KMSInternalException.code,
    error_message="An internal failure occurred while the write was applied. Tell the region's operator.",
)


class DecisionNeeded(Exception):
    """A command can't be applied before the members have voted on it. The caller must roll back its writes."""

    def __init__(self, entry: Entry, failure: Exception | None, *, is_quarantined: bool) -> None:
        super().__init__(f"entry {entry.index} has no decision")
        self.entry = entry
        self.failure = failure
        """The handler's exception, or None if a quarantined command's dry run succeeded."""
        self.is_quarantined = is_quarantined


def apply_as_decided[State: StateWriter](
    apply_entry: Callable[[State, Entry], Outcome], decisions: Mapping[LogIndex, bool], state: State, entry: Entry
) -> Outcome:
    """Applies or skips an entry. `decisions` says whether each decided command is void.

    Raises `DecisionNeeded`. Any other exception must stop the node.
    """
    if entry.kind is not COMMAND:
        is_decision = entry.kind is EntryKind.DECISION
        return _check_followed(state, decode_decision(entry)) if is_decision else apply_entry(state, entry)
    is_void = decisions.get(entry.index)
    if is_void:
        return _skip(state, entry)
    quarantines = load_quarantines(state)
    is_quarantined = bool(quarantines) and _tag(entry) in quarantines
    try:
        outcome = apply_entry(state, entry)
    except MACHINE_FAILURES:
        raise
    except Exception as failure:
        if region_version(state) < features.VOID_COMMANDS.since:
            raise
        if is_void is not None:
            raise failed_alone(entry, failure) from None
        raise DecisionNeeded(entry, failure, is_quarantined=is_quarantined) from None
    if is_quarantined and is_void is None:
        raise DecisionNeeded(entry, None, is_quarantined=True)
    return outcome


def failed_alone(entry: Entry, failure: Exception | None) -> InvariantBroken:
    """Returns the error that stops a member that can't apply a command which a majority can."""
    if isinstance(failure, InvariantBroken):
        return failure
    cause = "it is quarantined only here" if failure is None else describe_bug(failure)
    return InvariantBroken(
        f"this node can't apply {name_of(entry)} at index {entry.index} ({cause}), but a majority can: "
        f"start it with their release; if it stops again, {REBUILD_HINT}"
    )


def name_of(entry: Entry) -> str:
    return command_name(_tag(entry))


def _tag(entry: Entry) -> int:
    return tag_of(entry.payload[STAMP_BYTES:])


def _skip(state: StateWriter, entry: Entry) -> Outcome:
    note_command(state, entry, region_version(state))
    tag, quarantines, clock = _tag(entry), load_quarantines(state), load_clock(state)
    count = quarantines[tag].count if tag in quarantines else 0
    quarantines[tag] = Quarantine(tag, count + 1, RunningTime((clock.running_ns if clock else 0) + QUARANTINE_NS))
    ordered = tuple(quarantines[one] for one in sorted(quarantines))
    store(state, Table.VOIDS, ONLY_ROW, VoidsRecord(ordered, (*load_voids(state).skipped, entry.index)))
    return VOID


def _check_followed(state: StateWriter, decision: CommandDecision) -> Outcome:
    """Applies a DECISION entry. A state that includes a void command never gets past it."""
    if decision.is_void:
        voids, void = load_voids(state), decision.command
        require(void in voids.skipped, f"this node has applied entry {void}, which is void: {REBUILD_HINT}")
        store(state, Table.VOIDS, ONLY_ROW, replace(voids, skipped=tuple(one for one in voids.skipped if one != void)))
    return Outcome(ok=NOTHING)
