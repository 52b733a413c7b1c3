"""Applies the commands that suspend, resume and close accounts."""

from typing import Final

from msgspec.structs import replace

from keycluster.cluster.schema.accounts.lifecycle import CloseAccount, ResumeAccounts, SuspendAccount
from keycluster.cluster.schema.accounts.records import (
    AccountState,
    SuspensionRecord,
    SweepRecord,
    load_suspension,
    sweep_row,
)
from keycluster.cluster.schema.keys.records import DueKind, due_row
from keycluster.cluster.schema.limits import check_deletion_window
from keycluster.cluster.schema.records import EMPTY_ROW, Table, account_row, store
from keycluster.cluster.state_machine.accounts.register import check_known, check_not_closed
from keycluster.cluster.state_machine.keys.descriptions import days_from, unix_seconds
from keycluster.cluster.state_machine.region.custody import moment_of
from keycluster.cluster.state_machine.transition import Handlers, Transition, check_field
from keycluster.cluster.types import AccountId, ClusterTime, KeyId
from keycluster.cluster.wire import admin
from keycluster.cluster.wire.errors import ConflictException


def suspend_account(transition: Transition, body: SuspendAccount) -> None:
    check_known(transition.state, body.account)
    put_suspension(transition, body.account, _suspension(transition, body.account))
    transition.concerned.add(body.account)


def resume_accounts(transition: Transition, body: ResumeAccounts) -> None:
    check_field(1 <= len(body.accounts) <= admin.RESUMED_ACCOUNTS_MAX, "list of accounts")
    now = moment_of(transition)
    for account in body.accounts:
        check_known(transition.state, account)
        suspension = load_suspension(transition.state, account)
        if suspension is None:
            continue
        if suspension.is_final:
            raise ConflictException(f"Account {account} can't be resumed, because its erasure has begun")
        put_suspension(transition, account, None)
        ran = now.running_ns - suspension.since.running_ns
        begin_sweep(transition, account, SweepRecord(max(ran, now.time - suspension.since.time), ran, now.running_ns))
        transition.concerned.add(account)


def close_account(transition: Transition, body: CloseAccount) -> admin.CloseAccountResponse:
    """The proposer has checked that no primary has replicas. One that has got some since outlives the closure."""
    check_deletion_window(body.window_days)
    check_known(transition.state, body.account)
    check_not_closed(transition.state, body.account)
    date = days_from(transition.now, body.window_days)
    schedule_closure(transition, body.account, date)
    transition.concerned.add(body.account)
    return admin.CloseAccountResponse(account=body.account, closes_at=unix_seconds(date))


def schedule_closure(transition: Transition, account: AccountId, date: ClusterTime | None) -> None:
    """Suspends the account, and sets the date of its erasure. None cancels that, and leaves it suspended."""
    state = AccountState.SUSPENDED if date is None else AccountState.CLOSING
    put_suspension(transition, account, replace(_suspension(transition, account), state=state, closes_at=date))
    begin_sweep(transition, account, SweepRecord())


def put_suspension(transition: Transition, account: AccountId, new: SuspensionRecord | None) -> None:
    """Writes or deletes the row. A closure's date has the same rows as a key's, under the account's id (rule A5)."""
    state, old = transition.state, load_suspension(transition.state, account)
    if new == old:
        return
    before, after = ({one.due} if one is not None and one.due else set() for one in (old, new))
    for date in before - after:
        state.delete(Table.DUE, due_row(DueKind.CLOSURE, date, KeyId(account)))
    for date in after - before:
        state.put(Table.DUE, due_row(DueKind.CLOSURE, date, KeyId(account)), EMPTY_ROW)
    transition.track_periods(KeyId(account), before, after)
    if new is None:
        state.delete(Table.SUSPENSIONS, account_row(account))
    else:
        store(state, Table.SUSPENSIONS, account_row(account), new)


def _suspension(transition: Transition, account: AccountId) -> SuspensionRecord:
    return load_suspension(transition.state, account) or SuspensionRecord(AccountState.SUSPENDED, moment_of(transition))


def begin_sweep(transition: Transition, account: AccountId, sweep: SweepRecord) -> None:
    store(transition.state, Table.ACCOUNT_SWEEPS, sweep_row(account, transition.index), sweep)


HANDLERS: Final[Handlers] = {
    SuspendAccount: suspend_account,
    ResumeAccounts: resume_accounts,
    CloseAccount: close_account,
}
