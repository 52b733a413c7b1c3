"""Decides which revocations in the audit trail to repeat after a restore from a backup.

A revocation is repeated unless a later write has superseded it, as EnableKey supersedes DisableKey. If the audit
records don't prove that the EnableKey came later, the plan errs on the side of disabling the key.

Unsigned audit records could be forged. By default they are not repeated, and can't supersede a signed record.
"""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from enum import StrEnum
from itertools import combinations
from typing import Final

from keycluster.cluster.schema.declaration import Effect
from keycluster.cluster.schema.replay.revocations import (
    ADMINISTRATOR_STEPS,
    BY_ID,
    CHECK_ADMINISTRATOR,
    ROOT_MANAGES,
    Revocation,
)
from keycluster.trail.reading.events import CALL
from keycluster.trail.replay.effects import RULES, Rule
from keycluster.trail.replay.materials import follow_materials
from keycluster.trail.replay.recreated_keys import RECREATION, follow_recreations, is_recreation
from keycluster.trail.replay.renames import DELETIONS, WITH_PRINCIPALS, Ambiguous, Entry, follow_renames
from keycluster.trail.replay.steps import Incomplete, Step
from keycluster.trail.replay.suspensions import follow_suspensions
from keycluster.trail.replay.writes import OWN_ERA, Moment, WriteRecord

MARGIN: Final = timedelta(minutes=1)
"""The time before the backup from which audit records are read too.

A record from region version 2 has the time of one node's response, which is inexact. Replaying a write that is already
in the backup changes nothing.
"""
SAME_TIME: Final = timedelta(milliseconds=1)

_EXCLUSIVE: Final = (
    Revocation.SET_TAG,
    Revocation.SET_PROVIDER_TAG,
    Revocation.SET_CERTIFICATE_TAG,
    Revocation.SET_ALIAS,
    Revocation.SET_IAM_TAG,
    Revocation.SET_BOUNDARY,
    Revocation.RENAME_USER,
    Revocation.SET_ORGANISATION,
    Revocation.SCHEDULE_KEY_DELETION,
    Revocation.CLOSE_ACCOUNT,
)
"""Revocations that overwrite a single value, so that only the last one counts. All other kinds accumulate: each only
narrows access further."""
_DEPENDENT: Final = (Revocation.COPY_GROUP_DENIALS, Revocation.DELETE_POLICY, Revocation.NARROW_KEY_POLICY)
"""Revocations whose effect depends on what other revocations have changed, such as deleting a key's administrator."""
_CANCELLATIONS: Final = (Revocation.CANCEL_KEY_DELETION, Revocation.CANCEL_CLOSURE)
_AMBIGUOUS: Final = (
    "unique id for {name}, and the replay may give that name to another. Instead of using --ignore, check whom it "
    'meant, and confirm with --without-trail: see "Reused names" in docs/reference/replay.md'
)
_UNORDERED: Final = "certain order relative to {event}, which another copy of the region wrote"
_UNKNOWN: Final = Rule(Effect.UNKNOWN)


class Status(StrEnum):
    """The outcome of repeating an audited write after a restore.

    Repeating one write can take several steps with different outcomes. The write's overall outcome is then whichever
    of those outcomes comes first in this enum.
    """

    FAILED = "failed"
    INCOMPLETE = "incomplete"
    """The write's audit record lacks the data to replay it."""
    UNSIGNED = "unsigned"
    """Replaying the write would change the region, but no signed digest of the audit trail covers its record."""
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
    """One step, such as disabling a key, in repeating an audited write after a restore from a backup."""

    step: Step
    event_id: str
    status: Status
    contradicts: bool = False
    """Whether this step, from an unsigned audit record, would overwrite a value that a signed record sets.

    That must be reported even if the backup already has the unsigned value.
    """
    note: str = ""
    is_dependent: bool = False
    """Whether to replay this trusted step even if a dry run finds nothing to revoke, because earlier phases may change
    that."""
    resource: str = ""
    """The ARN of the resource that the step changes, once a dry run has found it."""

    @property
    def needs_renames(self) -> bool:
        """Whether this task writes a key policy or trust policy, and so must wait for renames of IAM users.

        A restore undoes the renames made since the backup. Until they have been repeated, a Deny on `user/alice` could
        lock out the wrong user.
        """
        return self.step.kind in WITH_PRINCIPALS

    @property
    def phase(self) -> int:
        """This task's position in the replay of audited writes after a restore: lower phases run first.

        Users and roles are deleted and renamed before the policies that name them are written, and old tags are removed
        before new tags are added.
        """
        kind = self.step.kind
        if kind in DELETIONS:
            return 0
        if kind is Revocation.RENAME_USER:
            return 1
        if kind in _DEPENDENT:
            return 5 if self.step.name in ADMINISTRATOR_STEPS else 4
        if kind is Revocation.DROP_REPLICA:  # After ScheduleKeyDeletion, so that a primary gets a full waiting period.
            return 3
        if kind is Revocation.POSTPONE_DELETIONS:  # After ScheduleKeyDeletion, whose dates it moves.
            return 4
        return 2 if self.step.value is None else 3


@dataclass(slots=True)
class Write:
    """One API call that changed the region's state, merged from all of its audit records."""

    record: WriteRecord
    rule: Rule
    steps: tuple[Step, ...]
    missing: str
    """The data that the write's audit record lacks for a replay, such as the name of a field, or ""."""
    first: Moment
    last: Moment
    """Time of the write's last record. Later than `first` if the request was retried, possibly executing again."""
    is_signed: bool
    is_ignored: bool = False
    is_ambiguous: bool = False
    is_in_backup: bool = False
    """Whether the write precedes the backup's time (within `MARGIN`), so that the backup probably has it."""
    tasks: list[Task] = field(default_factory=list)

    @property
    def effect(self) -> Effect:
        only_undoes = bool(self.steps) and all(step.is_undo for step in self.steps)
        return Effect.GRANTS if only_undoes else self.rule.effect

    @property
    def status(self) -> Status:
        if self.is_ignored and all(task.status is not Status.FAILED for task in self.tasks):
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
    root_manages: Collection[str] = (),
) -> list[Write]:
    """Decides from the audit records which revocations of access, such as DisableKey, to repeat after a restore.

    Returns the audited writes in time order. Each write's `tasks` are the steps that repeat it. The restored region
    isn't consulted, so the caller must check which of them are already in effect.

    `ignored` has the event ids of writes to skip. `root_manages` has the ids of keys that the operator wants to protect
    from a lockout, by letting the account's root replace their key policy.
    """
    writes = _writes_of(record for record in records if not _is_part_of_restore(record, restore_time))

    # Leave out only the writes that the backup certainly has. Replaying one of those would change nothing, whereas
    # skipping one that it lacks would give access back.
    recent = []
    for write in writes:
        write.is_ignored = write.record.event.event_id in ignored
        is_exact = write.last.is_exact
        begin = backup_time + SAME_TIME if is_exact else backup_time.replace(microsecond=0)
        write.is_in_backup = (write.last.era, write.last.time) < (0, begin)
        if not (is_exact and (write.last.era, write.last.time) < (0, backup_time - SAME_TIME)):
            recent.append(write)

    # Follow recreated keys, key material and renames, and then group the steps by the setting that they change.
    history = [
        Entry(
            one.record,
            one.steps,
            is_trusted=one.is_signed or (accepts_unsigned and not one.is_ignored),
            is_ignored=one.is_ignored,
            is_after_restore=one.first.is_from(restore_time),
        )
        for one in recent
    ]
    history = list(follow_suspensions(follow_recreations(history)))
    slots: dict[tuple[str, ...], list[tuple[Write, Step]]] = {}
    for write, entry, steps in zip(recent, history, follow_renames(follow_materials(history)), strict=True):
        if is_recreation(entry):
            write.rule = RECREATION
        if isinstance(steps, Ambiguous):
            write.is_ambiguous, write.missing = True, _AMBIGUOUS.format(name=steps.name)
            # It can't supersede the old region's writes, so another replay would overwrite the operator's repeat of it.
            write.is_ignored &= not write.first.is_from(restore_time)
        else:
            write.steps = steps
            for step in () if write.is_ignored else steps:
                slots.setdefault(step.slot, []).append((write, step))

    for entries in slots.values():
        if not _mark_unordered(entries):
            _plan_slot(entries, accepts_unsigned=accepts_unsigned)
    _link_tasks(recent)

    # Revocations are repeated without the grants that accompanied them, which can leave a key that nobody may
    # administer. So each affected key is checked in the last phase.
    checks = {step: write for write in recent for step in _key_policies_to_check(write, restore_time)}
    for step, write in checks.items():
        last = step._replace(name=ROOT_MANAGES if step.target in root_manages else CHECK_ADMINISTRATOR)
        write.tasks.append(Task(last, write.record.event.event_id, Status.NOTHING_TO_REVOKE, is_dependent=True))
    return writes


def _mark_unordered(entries: Sequence[tuple[Write, Step]]) -> bool:
    """Flags audited writes that changed the same setting in an unknown order, so that the operator picks the winner.

    Such conflicts occur if two copies of the region, such as the original and a restored one, ran at the same time.
    Returns whether any write was flagged.
    """
    if any(write.last.era == OWN_ERA and write.is_signed for write, _ in entries):
        return False
    others = (entry for entry in entries if not entry[0].is_in_backup and entry[0].last.era != OWN_ERA)
    newest = {write.last.timeline: (write, step) for write, step in others}
    is_unordered = False
    for (one, step), (other, other_step) in combinations(newest.values(), 2):
        if step != other_step and other.last.may_precede(one.last):
            one.missing = _UNORDERED.format(event=other.record.event.event_id)
            other.missing = _UNORDERED.format(event=one.record.event.event_id)
            is_unordered = True
    return is_unordered


def _key_policies_to_check(write: Write, restore_time: datetime) -> list[Step]:
    """Returns the KMS keys to check for a lockout after a restore, because this audited write affected them.

    A key is locked out if its policy lets nobody administer it. Each returned `Step` has a key's id as its `target`.
    """
    event = write.record.event
    if event.operation == "CreateKey" and event.key and write.first.is_from(restore_time):
        return [Step(Revocation.NARROW_KEY_POLICY, event.key.rpartition("/")[2])]
    steps = () if write.status is Status.SUPERSEDED else write.steps
    policies = [step for step in steps if step.kind is Revocation.NARROW_KEY_POLICY]
    if policies and not write.is_ignored:
        return policies
    # A key needs the check even if the operator has chosen not to repeat the write.
    changed = (step.target for step in steps if step in policies or step.kind is Revocation.SET_TAG)
    return [Step(Revocation.NARROW_KEY_POLICY, key_id) for key_id in changed]


def _link_tasks(writes: Sequence[Write]) -> None:
    """Fills in the policy documents for revocations that refer to a managed policy or group created after the backup.

    The restored region lacks those policies and groups, so the documents are taken from other audited writes. For
    example, a user lost access by joining a new group whose policy has a Deny. A task is then added that puts the Deny
    directly on the user. The tasks of `writes` are updated in place.
    """
    tasks = [task for write in writes for task in write.tasks if task.status in (Status.TO_REPLAY, Status.UNSIGNED)]
    # An unsigned record could be forged, so it must not supply the document for another task.
    trusted = [task.step for task in tasks if task.status is Status.TO_REPLAY]
    documents = {step.target: step.value for step in trusted if step.kind is Revocation.NARROW_MANAGED_POLICY}
    of_groups: dict[tuple[str, str], list[Task]] = {}
    for task in tasks:
        step = task.step
        task.is_dependent = step.kind in _DEPENDENT and task.status is Status.TO_REPLAY
        # Copying a policy's Deny statements, or making it a permissions boundary, needs the policy's document.
        if step.kind in (Revocation.COPY_POLICY_DENIALS, Revocation.SET_BOUNDARY) and step.name in documents:
            task.step = step._replace(value=documents[step.name])
        is_attached = step.kind is Revocation.COPY_POLICY_DENIALS and step.target.startswith("group/")
        if is_attached or (step.kind is Revocation.NARROW_GROUP_POLICY and step.value is not None):
            of_groups.setdefault((step.account, step.target.removeprefix("group/")), []).append(task)

    created = (write.record.response.get("group") for write in writes)
    new_groups = {f"{BY_ID}{group.get('groupId')}" for group in created if isinstance(group, dict)}
    for write in writes:
        for joining in [task for task in write.tasks if task.status in (Status.TO_REPLAY, Status.UNSIGNED)]:
            # A user who joined a new group gets one task for each policy of that group.
            if joining.step.kind is Revocation.COPY_GROUP_DENIALS and joining.step.name in new_groups:
                write.tasks += (
                    _inherited(joining, task) for task in of_groups.get((joining.step.account, joining.step.name), ())
                )


def _inherited(joining: Task, of_group: Task) -> Task:
    """Returns a task that copies the Deny statements of a group's policy to a user who joined the group.

    If the group was created after the backup, the restored region lacks it, so the statements must be put on the user
    directly. `joining` is the task for the audited AddUserToGroup, and `of_group` the task for the write that gave the
    group its policy.
    """
    step = of_group.step._replace(kind=Revocation.COPY_POLICY_DENIALS, target=joining.step.target)
    return Task(step, joining.event_id, joining.status if of_group.status is Status.TO_REPLAY else Status.UNSIGNED)


def _is_part_of_restore(record: WriteRecord, restore_time: datetime) -> bool:
    """Whether an audit record comes from the restored region, which may write to the same trail as the original."""
    event = record.event
    is_own = event.event_type != CALL or event.operation == "ReplayRevocation"
    return is_own and record.moment.is_from(restore_time.replace(microsecond=0))


def _writes_of(records: Iterable[WriteRecord]) -> list[Write]:
    """Groups audit records by the write that they describe, since one write can have several records.

    The event id alone doesn't identify a write, because older releases let a caller reuse an id. So the operation,
    time, key and the steps needed to repeat the write must match too.
    """
    writes: dict[tuple[object, ...], Write] = {}
    for record in records:
        event, rule = record.event, RULES.get(record.event.operation, _UNKNOWN)
        try:
            steps, missing = tuple(rule.steps(record)), ""
        except Incomplete as error:
            steps, missing = error.steps, str(error)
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
    """Decides which audited restrictions of one setting, such as one key's policy, to repeat after a restore.

    `entries` must be in time order. Each entry's step is added to its write as a task, whose status says that it is to
    be replayed, is superseded by a later write, or has only an unsigned audit record.
    """

    def is_trusted(write: Write) -> bool:
        return write.is_signed or accepts_unsigned

    # Creating a user or role with a deleted one's name doesn't supersede the deletion. Otherwise:
    #   1. After the backup, the user alice is deleted, and another alice is created.
    #   2. The restore brings back the first alice, with her access keys.
    #   3. The replay skips the deletion, and those keys work again.
    namesakes = [(write, step) for write, step in entries if step.kind in DELETIONS and step.is_undo and step.value]
    others = [write for write, step in entries if not (step.kind in DELETIONS and step.is_undo and step.value)]
    # Only each writer's last record is needed to decide whether a step is superseded.
    newest = {write.first.writer: write.first for write in others}.values()
    newest_trusted = {write.first.writer: write.first for write in others if is_trusted(write)}.values()

    replayed: list[Task] = []
    for write, step in entries:
        if step.is_undo:  # It can supersede a revocation, but isn't replayed itself.
            continue
        task = Task(step, write.record.event.event_id, Status.TO_REPLAY if is_trusted(write) else Status.UNSIGNED)
        write.tasks.append(task)

        # Only a trusted write supersedes a trusted one. Otherwise a forged EnableKey in the trail would keep a signed
        # DisableKey from being repeated.
        is_superseded = any(moment.is_after(write.last) for moment in newest)
        is_superseded_by_trusted = any(moment.is_after(write.last) for moment in newest_trusted)
        if is_superseded_by_trusted or (is_superseded and not is_trusted(write)):
            task.status = Status.SUPERSEDED
            continue
        if not is_trusted(write):
            task.contradicts = step.slot[0] in _EXCLUSIVE and any(other.step != step for other in replayed)
            continue
        if is_superseded:
            task.note = "an unsigned record supersedes it"

        # The deletion carries the later namesake's unique id, so that it spares that user or role.
        for later, creation in namesakes:
            if is_trusted(later) and later.first.is_after(write.last):
                task.step = step._replace(value=creation.value)
        replayed.append(task)

    # Several tasks remain if the trail doesn't prove their order. Most kinds only narrow access, so all are repeated.
    # Those that overwrite one value need a winner.
    if len(replayed) > 1 and replayed[0].step.slot[0] in _EXCLUSIVE:
        _keep_one(replayed)


def _keep_one(tasks: Sequence[Task]) -> None:
    """Picks one of several conflicting writes to repeat after a restore, and marks the others as superseded.

    It is used when the audit trail doesn't prove which write came last. `tasks` must be in their most likely order.
    """
    # A cancellation wins, so that no key is destroyed. Otherwise the write that probably came last wins.
    kept = next((task for task in tasks if task.step.kind in _CANCELLATIONS), tasks[-1])
    for task in tasks:
        if task is not kept:
            task.status = Status.SUPERSEDED
            if task.step != kept.step:
                kept.note = f"its order with {task.event_id} is uncertain"
