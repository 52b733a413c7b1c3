"""Writes an account's suspension, with the rows that schedule its closure."""

from msgspec.structs import replace

from keycluster.cluster.schema.accounts.records import (
    AccountState,
    SuspensionRecord,
    SweepRecord,
    load_suspension,
    sweep_row,
)
from keycluster.cluster.schema.keys.records import DueKind, due_row
from keycluster.cluster.schema.records import EMPTY_ROW, Table, account_row, store
from keycluster.cluster.state_machine.region.custody import moment_of
from keycluster.cluster.state_machine.transition import Transition
from keycluster.cluster.types import AccountId, ClusterTime, KeyId


def schedule_closure(transition: Transition, account: AccountId, date: ClusterTime | None) -> None:
    """Suspends the account, and sets the date of its erasure. None cancels that, and leaves it suspended."""
    state = AccountState.SUSPENDED if date is None else AccountState.CLOSING
    put_suspension(transition, account, replace(current_suspension(transition, account), state=state, closes_at=date))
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


def current_suspension(transition: Transition, account: AccountId) -> SuspensionRecord:
    """Returns the stored suspension, or else one that begins now."""
    return load_suspension(transition.state, account) or SuspensionRecord(AccountState.SUSPENDED, moment_of(transition))


def begin_sweep(transition: Transition, account: AccountId, sweep: SweepRecord) -> None:
    store(transition.state, Table.ACCOUNT_SWEEPS, sweep_row(account, transition.index), sweep)
