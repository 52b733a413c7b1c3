"""Repeats suspensions, closures and the guardrail's new statements after a restore (account rule A10).

Nothing here resumes an account, removes a statement, or brings a destruction forward.
"""

import json
from collections.abc import Callable
from itertools import count
from typing import Final

from msgspec.structs import replace

from keycluster.cluster.authorisation.guardrail import as_identity_policy, check_only_denies, read_new_guardrail
from keycluster.cluster.authorisation.resolve import ACCOUNT_PATTERN
from keycluster.cluster.policies.document import CURRENT
from keycluster.cluster.policies.language_versions import current_statements
from keycluster.cluster.schema.accounts.guardrail import load_guardrail
from keycluster.cluster.schema.accounts.lifecycle import NameAccount
from keycluster.cluster.schema.accounts.records import (
    AccountState,
    SuspensionRecord,
    SweepRecord,
    account_named,
    is_account,
    load_suspension,
)
from keycluster.cluster.schema.records import StateReader, Table, account_row, store
from keycluster.cluster.schema.region.operators import load_bindings
from keycluster.cluster.schema.region.quotas import load_account
from keycluster.cluster.schema.region.records import RegionRecord
from keycluster.cluster.schema.replay.revocations import ReplayRevocation, Revocation
from keycluster.cluster.state_machine.accounts.guardrail import put_guardrail
from keycluster.cluster.state_machine.accounts.lifecycle import name_account
from keycluster.cluster.state_machine.accounts.suspension import begin_sweep, put_suspension, schedule_closure
from keycluster.cluster.state_machine.region.custody import moment_of
from keycluster.cluster.state_machine.region.operators import remove_binding
from keycluster.cluster.state_machine.replay.dates import is_later, replayed_date
from keycluster.cluster.state_machine.replay.iam import Change
from keycluster.cluster.state_machine.transition import Transition, check_field
from keycluster.cluster.types import SECOND, AccountId, ClusterTime
from keycluster.cluster.wire.errors import LimitExceededException, ValidationException

PAUSE_S_MAX: Final = 10 * 366 * 86_400
"""Longer than any time between a backup and its restore. It keeps postponed dates within their range."""


def _account(body: ReplayRevocation) -> AccountId:
    check_field(ACCOUNT_PATTERN.fullmatch(body.target), "account")
    return AccountId(body.target)


def _suspend(state: StateReader, _region: RegionRecord, body: ReplayRevocation) -> Change | None:
    """The suspension keeps its original start, so that resuming moves deletion dates by all of its length (rule A4).

    An account that the backup lacks is suspended too: an operator may create it again, or a link may bring its keys.
    """
    account, start = _account(body), ClusterTime(body.time * SECOND)
    stored = load_suspension(state, account)
    if stored is not None and (stored.is_final or stored.since.time <= start + SECOND):  # Records have whole seconds.
        return None

    def suspend(transition: Transition) -> None:
        suspension = stored or SuspensionRecord(AccountState.SUSPENDED, moment_of(transition))
        since = replace(suspension.since, time=min(start, suspension.since.time))
        put_suspension(transition, account, replace(suspension, since=since))

    return Change(None, suspend, (account,))


def _close(state: StateReader, _region: RegionRecord, body: ReplayRevocation) -> Change | None:
    """An account that the backup lacks is registered, so that nobody gets its id or name again (rule A6)."""
    account, date, name = _account(body), ClusterTime(body.time * SECOND), body.value
    stored = load_suspension(state, account)
    closes_at = None if stored is None else stored.closes_at
    if (stored is not None and stored.is_final) or not is_later(date, closes_at):
        return None

    def close(transition: Transition) -> None:
        # CloseAccount needed the account's bindings gone, but the records of their removal may be lost or ignored.
        for binding in load_bindings(transition.state).values():
            if binding.account == account:
                remove_binding(transition, binding.name)
        record = load_account(transition.state, account)
        record = replace(record, created=record.created or transition.now)
        store(transition.state, Table.ACCOUNTS, account_row(account), record)
        if name and not record.name and account_named(transition.state, name) is None:
            name_account(transition, NameAccount(account, name))
        schedule_closure(transition, account, replayed_date(date, closes_at, transition.now))

    return Change(None, close, (account,))


def _cancel_closure(state: StateReader, _region: RegionRecord, body: ReplayRevocation) -> Change | None:
    """This revokes nothing, but the restored region would otherwise erase the account."""
    account = _account(body)
    stored = load_suspension(state, account)
    if stored is None or stored.closes_at is None:
        return None
    if stored.is_final:
        raise ValidationException(f"The closure of account {account} can't be cancelled, because its erasure has begun")
    return Change(None, lambda transition: schedule_closure(transition, account, None), (account,))


def replayed_pause_ns(state: StateReader, region: RegionRecord, account: AccountId) -> int:
    """Returns the time by which this restore's replay has postponed the account's key deletions."""
    record = load_account(state, account)
    return record.replayed_pause_ns if record.replayed_backup == region.backup_time else 0


def _postpone_deletions(state: StateReader, region: RegionRecord, body: ReplayRevocation) -> Change | None:
    """Moves the account's deletion dates, as the resumptions did that the backup lacks (rule A4)."""
    account, pause_ns = _account(body), body.time * SECOND
    check_field(body.time <= PAUSE_S_MAX, "time")
    missing_ns = pause_ns - replayed_pause_ns(state, region, account)
    if missing_ns <= 0 or not is_account(state, account):
        return None

    def postpone(transition: Transition) -> None:
        record = replace(load_account(state, account), replayed_backup=region.backup_time, replayed_pause_ns=pause_ns)
        store(transition.state, Table.ACCOUNTS, account_row(account), record)
        # The restored region's running time has none of the suspensions, so the periods' ends in it stay.
        begin_sweep(transition, account, SweepRecord(missing_ns, 0, transition.clock.running_ns))

    return Change(None, postpone, (account,))


def _extend_guardrail(state: StateReader, region: RegionRecord, body: ReplayRevocation) -> Change | None:
    if not body.value:
        raise ValidationException(f"{body.kind} needs a policy as its Value")
    check_only_denies(read_new_guardrail(body.value, region.version))
    stored = load_guardrail(state, region)
    text = body.value if stored is None else _combined(*map(as_identity_policy, (stored.policy, body.value)))
    if text is None:
        return None
    try:
        read_new_guardrail(text, region.version)
    except LimitExceededException as error:
        raise LimitExceededException(
            f"The backup's guardrail and this one don't fit into one policy: set the guardrail yourself, and replay "
            f"again. {error.message}"
        ) from None
    return Change(None, lambda transition: put_guardrail(transition, text))


def _combined(stored: str, later: str) -> str | None:
    """Returns a policy with the statements of both, or None if `stored` has them all. A Sid has no effect on that."""
    statements = current_statements(stored)
    known = {json.dumps(one | {"Sid": ""}, sort_keys=True) for one in statements}
    added = [one for one in current_statements(later) if json.dumps(one | {"Sid": ""}, sort_keys=True) not in known]
    if not added:
        return None
    taken = {one.get("Sid") for one in statements}
    for statement in added:
        if (sid := statement.get("Sid")) and sid in taken:
            statement["Sid"] = next(new for number in count(1) if (new := f"{sid}Replayed{number}") not in taken)
        taken.add(statement.get("Sid"))
    return json.dumps({"Version": CURRENT, "Statement": statements + added}, separators=(",", ":"), ensure_ascii=False)


ACCOUNT_FINDERS: Final[dict[Revocation, Callable[[StateReader, RegionRecord, ReplayRevocation], Change | None]]] = {
    Revocation.SUSPEND_ACCOUNT: _suspend,
    Revocation.CLOSE_ACCOUNT: _close,
    Revocation.CANCEL_CLOSURE: _cancel_closure,
    Revocation.POSTPONE_DELETIONS: _postpone_deletions,
    Revocation.EXTEND_GUARDRAIL: _extend_guardrail,
}
