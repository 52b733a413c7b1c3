"""Decides which revocations to replay: those that are signed, and that no later signed write superseded.

If the records don't show the order of two writes, both count, so a replay revokes too much rather than too little.
"""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from enum import StrEnum
from typing import Final

from keycluster.cluster.schema.replay_commands import Revocation
from keycluster.node.audit_tools.reading.events import CALL
from keycluster.node.audit_tools.replay.effects import RULES, Effect, Incomplete, Rule, Step
from keycluster.node.audit_tools.replay.writes import Moment, WriteRecord

MARGIN: Final = timedelta(minutes=1)
"""Writes this long before the backup are read too, because a record from region version 2 has the time of one node's
response. Replaying a write that is already in the backup changes nothing."""
SAME_TIME: Final = timedelta(milliseconds=1)

_DELETIONS: Final = (Revocation.DELETE_USER, Revocation.DELETE_ROLE)
_EXCLUSIVE: Final = (
    Revocation.SET_TAG,
    Revocation.SET_ALIAS,
    Revocation.SET_ORGANISATION,
    Revocation.SCHEDULE_KEY_DELETION,
)
"""Revocations that overwrite a single value, so that only the last one counts. All other kinds accumulate: each only
narrows access further."""
_UNKNOWN: Final = Rule(Effect.UNKNOWN)


class Status(StrEnum):
    """The outcome of replaying a write. If its steps have different statuses, the one listed first here applies."""

    FAILED = "failed"
    INCOMPLETE = "incomplete"
    """The record lacks the data to replay it."""
    UNSIGNED = "unsigned"
    """Replaying it would change the region, but no digest proves its record."""
    TO_REPLAY = "to replay"
    REPLAYED = "replayed"
    NOTHING_TO_REVOKE = "nothing to revoke"
    SUPERSEDED = "superseded"
    IGNORED = "ignored"
    NOT_REPLAYED = "not replayed"


OPEN: Final = (Status.FAILED, Status.INCOMPLETE, Status.UNSIGNED)
"""The statuses that an operator must resolve before confirming the restore."""


@dataclass(slots=True)
class Task:
    """One revocation to replay, with the event id of the write that it comes from and its status."""

    step: Step
    event_id: str
    status: Status
    contradicts: bool = False
    """Whether this step, which no digest proves, would overwrite the value that a signed step sets. That must be
    reported even if the backup already has the unproven value."""
    note: str = ""

    @property
    def phase(self) -> int:
        """The replay order: users and roles are deleted before policies name them, and tags are removed before
        added."""
        return 0 if self.step.kind in _DELETIONS else 1 if self.step.value is None else 2


@dataclass(slots=True)
class Write:
    """One write, merged from all of its records."""

    record: WriteRecord
    rule: Rule
    steps: tuple[Step, ...]
    missing: str
    """The name of the field that its record lacks, or ""."""
    first: Moment
    last: Moment
    """Time of the write's last record. Later than `first` if the request was retried, possibly executing again."""
    is_signed: bool
    is_ignored: bool = False
    is_in_backup: bool = False
    """Whether the write precedes the backup's time (within `MARGIN`), so that the backup probably has it."""
    tasks: list[Task] = field(default_factory=list)

    @property
    def effect(self) -> Effect:
        only_undoes = bool(self.steps) and all(step.is_undo for step in self.steps)
        return Effect.GRANTS if only_undoes else self.rule.effect

    @property
    def status(self) -> Status:
        if self.is_ignored:
            return Status.IGNORED
        if (self.missing or self.effect is Effect.UNKNOWN) and not self.is_in_backup:
            return Status.INCOMPLETE
        statuses = {task.status for task in self.tasks}
        is_done = self.effect is Effect.REVOKES and not self.rule.advice
        default = Status.NOTHING_TO_REVOKE if is_done else Status.NOT_REPLAYED
        return next((status for status in Status if status in statuses), default)

    @property
    def is_listed(self) -> bool:
        return not self.is_in_backup or self.status in (*OPEN, Status.TO_REPLAY, Status.REPLAYED)


def plan_replay(
    records: Iterable[WriteRecord],
    *,
    backup_time: datetime,
    restore_time: datetime,
    ignored: Collection[str] = (),
    accepts_unsigned: bool = False,
) -> list[Write]:
    """Returns the writes in time order, with their tasks. `ignored` lists event ids to skip.

    Tasks that are `TO_REPLAY` or `UNSIGNED` must still be compared with the region's state.
    """
    writes = _writes_of(record for record in records if not _is_part_of_restore(record, restore_time))
    slots: dict[tuple[str, ...], list[tuple[Write, Step]]] = {}
    for write in writes:
        write.is_ignored = write.record.event.event_id in ignored
        is_exact = write.last.is_exact
        begin = backup_time + SAME_TIME if is_exact else backup_time.replace(microsecond=0)
        write.is_in_backup = write.last.time < begin
        if not write.is_ignored and not (is_exact and write.last.time < backup_time - SAME_TIME):
            for step in write.steps:
                slots.setdefault(step.slot, []).append((write, step))
    for entries in slots.values():
        _plan_slot(entries, accepts_unsigned=accepts_unsigned)
    return writes


def _is_part_of_restore(record: WriteRecord, restore_time: datetime) -> bool:
    """Whether the restored region itself wrote this record. It may deliver to the same trail."""
    event = record.event
    is_own = event.event_type != CALL or event.operation == "ReplayRevocation"
    return is_own and event.write_time >= restore_time.replace(microsecond=0)


def _writes_of(records: Iterable[WriteRecord]) -> list[Write]:
    """Merges the records of each write. The event id isn't enough: at version 2 a caller can reuse one."""
    writes: dict[tuple[object, ...], Write] = {}
    for record in records:
        event, rule = record.event, RULES.get(record.event.operation, _UNKNOWN)
        try:
            steps, missing = tuple(rule.steps(record)), ""
        except Incomplete as error:
            steps, missing = (), str(error)
        identity = (event.event_id, event.operation, event.chain.applied_at, event.key, steps)
        new = Write(record, rule, steps, missing, record.moment, record.moment, record.is_signed)
        write = writes.setdefault(identity, new)
        if record.is_signed and not write.is_signed:
            writes[identity] = new
        elif record.is_signed == write.is_signed:  # An unsigned record must not change a signed write's time.
            write.first, write.last = min(write.first, record.moment), max(write.last, record.moment)
    complete = {identity[:4] for identity, write in writes.items() if write.is_signed and not write.missing}
    kept = (write for identity, write in writes.items() if not (write.missing and identity[:4] in complete))
    return sorted(kept, key=lambda write: write.first)


def _plan_slot(entries: Sequence[tuple[Write, Step]], *, accepts_unsigned: bool) -> None:
    """Creates a task for each revocation among `entries`: steps that set one part of the state, in time order."""

    def is_trusted(write: Write) -> bool:
        return write.is_signed or accepts_unsigned

    namesakes = [(write, step) for write, step in entries if step.kind in _DELETIONS and step.is_undo and step.value]
    others = [write for write, step in entries if not (step.kind in _DELETIONS and step.is_undo and step.value)]
    # Only each writer's last record is needed to decide whether a step is superseded.
    newest = {write.first.writer: write.first for write in others}.values()
    newest_trusted = {write.first.writer: write.first for write in others if is_trusted(write)}.values()
    replayed: list[Task] = []
    for write, step in entries:
        if step.is_undo:
            continue
        task = Task(step, write.record.event.event_id, Status.TO_REPLAY if is_trusted(write) else Status.UNSIGNED)
        write.tasks.append(task)
        is_superseded = any(moment.is_after(write.last) for moment in newest)
        if any(moment.is_after(write.last) for moment in newest_trusted) or (is_superseded and not is_trusted(write)):
            task.status = Status.SUPERSEDED
            continue
        if not is_trusted(write):
            task.contradicts = step.slot[0] in _EXCLUSIVE and any(other.step != step for other in replayed)
            continue
        if is_superseded:
            task.note = "an unsigned record supersedes it"
        for later, creation in namesakes:
            if is_trusted(later) and later.first.is_after(write.last):
                task.step = step._replace(value=creation.value)
        replayed.append(task)
    if len(replayed) > 1 and replayed[0].step.slot[0] in _EXCLUSIVE:
        _keep_one(replayed)


def _keep_one(tasks: Sequence[Task]) -> None:
    """Marks all but one of these conflicting tasks, whose order is unknown, as superseded.

    Keeps one that cancels a key deletion if there is one, so that no key is destroyed; otherwise the probable last one.
    """
    kept = next((task for task in tasks if task.step.kind is Revocation.CANCEL_KEY_DELETION), tasks[-1])
    for task in tasks:
        if task is not kept:
            task.status = Status.SUPERSEDED
            if task.step != kept.step:
                kept.note = f"its order with {task.event_id} is uncertain"
