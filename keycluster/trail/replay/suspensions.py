"""Follows each account's suspensions since the backup, so that the replay moves deletion dates as the lost region did.

A suspension stops the waiting periods of the account's keys (account rule A4). So one that is repeated needs its
original start, and one that a resumption has superseded must still postpone the deletions by its length.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from math import ceil

from keycluster.cluster.schema.replay.revocations import BY_CLOSURE, Revocation
from keycluster.trail.replay.renames import Entry
from keycluster.trail.replay.steps import Step


@dataclass(slots=True)
class _History:
    """One account, according to the audit records read so far. Times are Unix seconds."""

    name: str | None = None
    since: int | None = None
    """The start of the present suspension. Any record counts, because an earlier start destroys nothing."""
    stays_suspended: bool = False
    """Whether a closure's suspension is repeated. It lasts until an operator resumes the restored account."""
    paused_s: int = 0
    """The length of the suspensions that have ended."""


def follow_suspensions(entries: Iterable[Entry]) -> Iterator[Entry]:
    """Yields the audited writes, with their accounts' steps completed. `entries` must be in time order."""
    histories: defaultdict[str, _History] = defaultdict(_History)
    for entry in entries:
        record = entry.record
        if record.event.operation in ("CreateAccount", "NameAccount") and _counts(entry):
            account, name = (record.response | record.parameters).get("account"), record.parameters.get("name")
            if isinstance(account, str) and isinstance(name, str):
                histories[account].name = name
        yield entry._replace(steps=tuple(new for step in entry.steps for new in _follow(entry, step, histories)))


def _counts(entry: Entry) -> bool:
    return entry.is_trusted and not entry.is_ignored


def _follow(entry: Entry, step: Step, histories: defaultdict[str, _History]) -> list[Step]:
    if step.kind is Revocation.CLOSE_ACCOUNT:
        return [step._replace(value=step.value or histories[step.target].name)]
    if step.kind is Revocation.POSTPONE_DELETIONS and _counts(entry):  # From the replay after an earlier restore.
        history = histories[step.target]
        history.paused_s = max(history.paused_s, step.time or 0)
        return [step._replace(time=history.paused_s)]
    if step.kind is not Revocation.SUSPEND_ACCOUNT:
        return [step]
    history = histories[step.target]
    if step.is_undo:
        return [step, *_resumption(entry, step, history)]
    history.since = min((time for time in (history.since, step.time) if time is not None), default=None)
    history.stays_suspended |= step.name == BY_CLOSURE and _counts(entry)
    return [step._replace(time=history.since)]


def _resumption(entry: Entry, undo: Step, history: _History) -> list[Step]:
    """Returns the further steps of one account's resumption."""
    if entry.is_after_restore:
        # The restored region has moved the dates itself, and another run of the replay must not suspend it again.
        if _counts(entry):
            history.since, history.stays_suspended = None, False
        return [undo._replace(name=BY_CLOSURE)]
    # If the suspension began before the backup, the restored account still has it.
    if history.since is None or history.stays_suspended:
        return []
    paused_s = history.paused_s + max(0, ceil(entry.record.event.write_time.timestamp()) - history.since)
    if _counts(entry):
        history.since, history.paused_s = None, paused_s
    return [Step(Revocation.POSTPONE_DELETIONS, undo.target, time=paused_s)]
