"""Prints the writes since a backup, and how `keycluster region confirm-restore` handles each."""

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime
from itertools import islice
from typing import Any, Final

from keycluster.cli.common.output import Output, printable
from keycluster.cluster.schema.declaration import Effect
from keycluster.cluster.schema.replay.revocations import BY_ID, CHECK_ADMINISTRATOR, Revocation
from keycluster.cluster.wire.arn import resource_of
from keycluster.cluster.wire.key_ids import is_multi_region
from keycluster.trail.checking.coverage import Gap
from keycluster.trail.replay.lockouts import WRITES_NAMED_MAX, Lockout, find_lockouts
from keycluster.trail.replay.lost_material import find_lost_material
from keycluster.trail.replay.plan import OPEN, Status, Task, Write
from keycluster.trail.replay.renames import DELETIONS
from keycluster.trail.replay.writes import WriteRecord

COLUMNS: Final = ("TIME", "ACCOUNT", "CALLER", "OPERATION", "TARGET", "EFFECT", "SIGNED", "STATUS", "EVENT")
TARGET_CHARACTERS_MAX: Final = 80
LOST_KEYS_SHOWN_MAX: Final = 20
TARGETS: Final = (
    "aliasName", "userName", "roleName", "roleArn", "groupName", "policyName", "policyArn", "accessKeyId",
    "awsServiceName", "url", "nodeId", "customKeyStoreId", "clusterId", "account", "subject", "trustAnchorId",
    "profileId", "resourceArn",
)  # fmt: skip
"""The request parameters that identify a write's target, besides its key."""
ROLLED_BACK_TRAIL: Final = "the region was rolled back or recovered, but the trail has none of the lost writes"
OBSTACLES: Final = {
    Status.UNSIGNED: "unsigned records would change the region",
    Status.INCOMPLETE: "records don't say enough to be replayed",
    Status.FAILED: "revocations can't be replayed",
}


@dataclass(frozen=True, slots=True)
class Review:
    """The writes that the audit trail shows since a backup, and the gaps and damage found in the trail."""

    writes: Sequence[Write]
    backup_time: datetime
    restore_time: datetime
    gaps: Sequence[Gap]
    problems: Sequence[str]
    """Descriptions of the audit files that are modified, missing or unreadable."""
    warnings: Sequence[str]
    """Audit records or signatures that were lost before the restore. They don't prevent its confirmation."""
    earliest: datetime | None = None
    """The earliest date of a write since the backup. It precedes `backup_time` if cluster time was set back."""

    def tasks(self, *statuses: Status) -> list[Task]:
        return [task for write in self.writes for task in write.tasks if task.status in statuses]

    def has_open_renames(self) -> bool:
        """Whether a user doesn't have its last name yet."""
        return any(task.step.kind is Revocation.RENAME_USER for task in self.tasks(Status.TO_REPLAY, Status.FAILED))

    def obstacles(self) -> list[str]:
        """The reasons not to confirm the restore."""
        counts = Counter(write.status for write in self.writes)
        found = [f"{text} ({counts[status]:,})" for status, text in OBSTACLES.items() if counts[status]]
        return [*found, f"the trail is damaged or incomplete ({len(self.problems):,})"] if self.problems else found

    def advice(self) -> str:
        """The ways to get past the obstacles."""
        if ROLLED_BACK_TRAIL in self.problems:
            return "restore the archive, if any. Give --without-trail only if you know that no revocation was lost"
        ways = ["add --accept-unsigned if the unsigned records are genuine"] if self.tasks(Status.UNSIGNED) else []
        if {task.step.name for task in self.tasks(Status.FAILED)} == {CHECK_ADMINISTRATOR}:
            ways.append("add --root-manages KEY for a key that nobody can manage")
        elif any(write.status in OPEN and not write.is_ambiguous for write in self.writes):
            ways.append("add --ignore EVENT for a write that shouldn't count")
        return ", or ".join([*ways, "repeat the missing revocations yourself, and then confirm with --without-trail"])

    def print(self, output: Output, *, lists_all: bool = False) -> None:
        """Prints a table of the writes that need a decision, counts of the others, and then notes and warnings."""
        listed = self._listed()
        shown, counted = (listed, []) if lists_all else self._split_by_decision(listed)
        output.table(COLUMNS, [_row(write) for write in shown], value=None)
        counts = Counter(write.status for write in listed)
        summary = ", ".join(f"{counts[status]:,} {status}" for status in Status if counts[status])
        print(f"\n{len(listed):,} writes since the backup of {_time(self.backup_time)}{summary and ': '}{summary}")
        for line in (*_count_lines(counted), *self._remarks(listed)):
            print(printable(line))

    def _split_by_decision(self, listed: Sequence[Write]) -> tuple[list[Write], list[Write]]:
        """Returns the writes that need a decision, and the others."""
        lost = find_lost_material(listed, restore_time=self.restore_time)
        events = {event for writes in lost.values() for event in _event_ids(writes)}
        events.update(_event_ids(list(_superseded_and_last(listed))))
        shown, counted = list[Write](), list[Write]()
        for write in listed:
            (shown if _needs_decision(write) or write.record.event.event_id in events else counted).append(write)
        return shown, counted

    def _remarks(self, listed: Sequence[Write]) -> Iterator[str]:
        for write in listed:
            for note in _notes(write):
                yield f"{write.status}: {write.record.event.event_id}: {note}"
        of_tags = (Revocation.SET_TAG, Revocation.SET_ALIAS, Revocation.SET_CERTIFICATE_TAG)
        if any(task.step.kind in of_tags for task in self.tasks(Status.TO_REPLAY)):
            yield "note: tags and aliases get their last values. A policy with conditions on them may then allow more"
        of_iam = (Revocation.SET_IAM_TAG, Revocation.SET_BOUNDARY, Revocation.RENAME_USER)
        if any(task.step.kind in of_iam for task in self.tasks(Status.TO_REPLAY)):
            yield "note: users and roles get their last tags, boundaries and names. They may then be allowed more"
        if any(task.step.kind is Revocation.SET_ORGANISATION for task in self.tasks(Status.TO_REPLAY)):
            yield "note: accounts are put into their last organisations. A policy that tests those may then allow more"
        if any(task.step.kind is Revocation.POSTPONE_DELETIONS for task in self.tasks(Status.TO_REPLAY)):
            yield "note: a resumed account's key deletions are postponed by the length of its suspensions"
        advice = Counter((write.record.event.operation, write.rule.advice) for write in listed if write.rule.advice)
        for (operation, text), count in advice.items():
            yield f"left to you: {operation} ({count:,}): {text}"
        yield from self._lost_material_lines()
        yield from _lockout_lines(self.lockouts())
        for problem in self.problems:
            yield f"not trusted: {problem}"
        for warning in self.warnings:
            yield f"warning: {warning}"
        for gap in self._gaps():
            yield f"not covered: {_time(gap.begin)} to {_time(gap.end)}: {gap.reason}"

    def lockouts(self) -> list[Lockout]:
        return find_lockouts(self.writes, restore_time=self.restore_time)

    def _lost_material_lines(self) -> Iterator[str]:
        lost = find_lost_material(self.writes, restore_time=self.restore_time)
        if not lost:
            return
        yield (
            f"lost: the restored state lacks the key material that was created, imported or rotated after "
            f"{_time(self.backup_time)}, in {len(lost):,} {'key' if len(lost) == 1 else 'keys'}. Data that was "
            "encrypted under it can't be decrypted. Imported material may be an exception, if it was imported before"
        )
        if any(map(is_multi_region, lost)):
            yield "lost: a multi-Region key gets its material back from a related key, once that link is confirmed"
        yield "lost: if you restored to an archive's end, then the archive was behind, or its end was cut off"
        for key, writes in islice(lost.items(), LOST_KEYS_SHOWN_MAX):
            yield f"lost: key {key}: {', '.join(dict.fromkeys(write.record.event.operation for write in writes))}"
        if len(lost) > LOST_KEYS_SHOWN_MAX:
            yield f"lost: and {len(lost) - LOST_KEYS_SHOWN_MAX:,} more, which --json lists"

    def outcome(self, tasks: Sequence[Task], *, predicted: Sequence[Lockout]) -> Iterator[str]:
        """Yields a line for each lockout that the dry run didn't predict and each revocation that failed to replay,
        then the number that were replayed."""
        named = {(str(one.party), one.is_certain) for one in predicted}
        unpredicted = [one for one in self.lockouts() if (str(one.party), one.is_certain) not in named]
        yield from map(printable, _lockout_lines(unpredicted))
        failed = {(task.step.target, task.note): task for task in tasks if task.status is Status.FAILED}
        for task in failed.values():
            yield printable(f"failed: {task.event_id}: {task.note}")
        yield f"replayed {sum(task.status is Status.REPLAYED for task in tasks):,} revocations"

    def as_json(self, *, is_confirmed: bool) -> dict[str, Any]:
        return {
            "BackupTime": _time(self.backup_time),
            "Writes": [_as_json(write) for write in self._listed()],
            "LockedOut": [_lockout_as_json(lockout) for lockout in self.lockouts()],
            "LostKeyMaterial": [
                {"KeyId": key, "EventIds": _event_ids(writes)}
                for key, writes in find_lost_material(self.writes, restore_time=self.restore_time).items()
            ],
            "NotCovered": [
                {"From": _time(gap.begin), "To": _time(gap.end), "Reason": gap.reason} for gap in self._gaps()
            ],
            "NotTrusted": list(self.problems),
            "Warnings": list(self.warnings),
            "Confirmed": is_confirmed,
        }

    def _listed(self) -> list[Write]:
        return [write for write in self.writes if write.is_listed]

    def _gaps(self) -> list[Gap]:
        begin = self.earliest or self.backup_time
        gaps = (gap for gap in self.gaps if gap.end >= begin)
        return [Gap(max(gap.begin, begin), gap.end, gap.reason) for gap in gaps]


def _needs_decision(write: Write) -> bool:
    """Whether a write blocks the confirmation, may change the region, is ignored, or leaves work to the operator."""
    if write.status not in (Status.NOTHING_TO_REVOKE, Status.SUPERSEDED, Status.NOT_REPLAYED):
        return True
    # A dependent task is replayed although the dry run found nothing to revoke.
    return any(task.is_dependent for task in write.tasks) or bool(write.rule.advice or _notes(write))


def _superseded_and_last(writes: Sequence[Write]) -> Iterator[Write]:
    """Yields each setting's latest superseded revocation, and the setting's last write.

    An attacker's EnableKey isn't replayed, but it keeps the owner's DisableKey from being replayed. The operator must
    see both, to --ignore the attacker's.
    """
    writes = [write for write in writes if not write.is_ignored]
    first = {step.slot: write for write in reversed(writes) for step in write.steps}
    last = {step.slot: write for write in writes for step in write.steps}
    created = {
        f"{BY_ID}{step.value}" for write in writes for step in write.steps if step.kind in DELETIONS and step.is_undo
    }
    revocations = {
        task.step.slot: (write, task.step)
        for write in writes
        for task in write.tasks
        if task.status in (Status.SUPERSEDED, Status.TO_REPLAY) and write is not last.get(task.step.slot, write)
    }
    for slot, (write, step) in revocations.items():
        # The restored region lacks the aliases, users and roles that were created since, as by each run of a CI job.
        if first[slot].record.event.operation != "CreateAlias" and step.target.rpartition("/")[2] not in created:
            yield from (write, last[slot])


def _count_lines(counted: Sequence[Write]) -> Iterator[str]:
    counts = Counter((write.record.event.operation, write.status) for write in counted)
    for (operation, status), count in counts.most_common():
        yield f"not listed: {operation} ({count:,}): {status}"
    if counts:
        yield "note: --list-all and --json list these too"


def _lockout_lines(lockouts: Sequence[Lockout]) -> Iterator[str]:
    for one in lockouts:
        keys = f", with the access key {', '.join(one.access_keys)}" if one.access_keys else ""
        yield (
            f"{'locked out' if one.is_certain else 'may be locked out'}: {one.party}{keys}: the replay repeats the "
            f"revocation in {_named(one.revocations)}, but not the grant in {_named(one.grants)}"
        )
    if any(not one.is_certain for one in lockouts):
        yield (
            'note: "may be" means that it depends on the backup\'s policies, group members or grantees, which the '
            "trail doesn't show, or on a revocation that is unsigned or already in effect"
        )
    if lockouts:
        yield f"note: access returns once the grants are repeated. A line names at most {WRITES_NAMED_MAX} of them"


def _named(writes: Sequence[Write]) -> str:
    return " and ".join(f"{write.record.event.operation} ({write.record.event.event_id})" for write in writes)


def _lockout_as_json(lockout: Lockout) -> dict[str, Any]:
    return {
        "Principal": str(lockout.party),
        "Kind": lockout.party.kind,
        "Account": lockout.party.account or None,
        "Name": lockout.party.name or None,
        "AccessKeyIds": lockout.access_keys,
        "Certain": lockout.is_certain,
        "Revocations": _event_ids(lockout.revocations),
        "Grants": _event_ids(lockout.grants),
    }


def _event_ids(writes: Sequence[Write]) -> list[str]:
    return [write.record.event.event_id for write in writes]


def _row(write: Write) -> list[str]:
    event, target = write.record.event, target_of(write.record)
    cells = [
        _time(write.first.time),
        event.recipient_account_id,
        event.user_identity.name,
        event.operation,
        target if len(target) <= TARGET_CHARACTERS_MAX else f"{target[: TARGET_CHARACTERS_MAX - 1]}…",
        write.effect,
        "yes" if write.is_signed else "no",
        write.status,
        event.event_id,
    ]
    return [cell or "-" for cell in cells]


def _as_json(write: Write) -> dict[str, Any]:
    event = write.record.event
    return {
        "Time": _time(write.first.time),
        "Account": event.recipient_account_id,
        "Caller": event.user_identity.name or None,
        "Operation": event.operation,
        "Target": target_of(write.record) or None,
        "Parameters": write.record.parameters,
        "UniqueIds": {one.arn: one.id for one in event.chain.unique_ids},
        "Effect": write.effect.value,
        "Signed": write.is_signed,
        "Status": write.status.value,
        "EventId": event.event_id,
        "Notes": [*_notes(write), *filter(None, [write.rule.advice])],
    }


def target_of(record: WriteRecord) -> str:
    named = [record.parameters.get(name) for name in TARGETS]
    if record.event.operation in ("CreateAccount", "EraseAccount"):  # The caller may not have named the id.
        named = [record.response.get("account"), record.parameters.get("name")]
    elif record.event.operation in ("BindOperator", "UnbindOperator"):
        named = [record.parameters.get("name")]
    elif isinstance(crl := record.response.get("crl"), dict):  # The replay may disable its anchor.
        named = [crl.get("name"), resource_of(str(crl.get("trustAnchorArn", "")))]
    elif record.event.operation == "ResumeAccounts" and isinstance(accounts := record.parameters.get("accounts"), list):
        named = accounts
    key = str(record.parameters.get("targetKeyId") or record.event.key).rpartition("/")[2]
    return " ".join(name for name in (key, *named) if isinstance(name, str) and name)


def _notes(write: Write) -> list[str]:
    if write.status is Status.INCOMPLETE:
        is_unknown = write.effect is Effect.UNKNOWN
        return ["this release doesn't know the operation" if is_unknown else f"the record has no {write.missing}"]
    return sorted({task.note for task in write.tasks if task.note and task.status is not Status.NOTHING_TO_REVOKE})


def _time(moment: datetime) -> str:
    return moment.strftime("%Y-%m-%dT%H:%M:%SZ")
