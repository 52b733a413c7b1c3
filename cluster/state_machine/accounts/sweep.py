"""Brings an account's keys up to date after it was resumed or closed. Ticks do that, a batch at a time.

No key of the account is deleted while it has a sweep. Several sweeps of one account run in the order of the log.
"""

from typing import Final

from msgspec.structs import replace

from keycluster.cluster.schema.accounts.records import SweepRecord, is_closed, keys_of
from keycluster.cluster.schema.keys.records import KeyRecord
from keycluster.cluster.schema.keys.waiting_periods import load_period, period_row
from keycluster.cluster.schema.records import StateReader, Table, account_of_row, decode_record, store
from keycluster.cluster.state_machine.multi_region.settle import with_shared
from keycluster.cluster.state_machine.transition import Transition
from keycluster.cluster.types import ClusterTime, RunningTime

BATCH: Final = 32


def has_account_sweep(state: StateReader) -> bool:
    return bool(state.scan(Table.ACCOUNT_SWEEPS, limit=1))


def sweep_account(transition: Transition) -> None:
    state = transition.state
    for row, stored in state.scan(Table.ACCOUNT_SWEEPS, limit=1):
        account, sweep = account_of_row(row), decode_record(stored, SweepRecord)
        keys, is_closing = keys_of(state, account, after=sweep.after, limit=BATCH), is_closed(state, account)
        for key in keys:
            _repair(transition, key, sweep, is_closing=is_closing)
        if len(keys) == BATCH:
            store(state, Table.ACCOUNT_SWEEPS, row, replace(sweep, after=keys[-1].key_id))
        else:
            state.delete(Table.ACCOUNT_SWEEPS, row)


def _repair(transition: Transition, old: KeyRecord, sweep: SweepRecord, *, is_closing: bool) -> None:
    # Rule M9: without the announcement, the primary's region would take the erased replica for a lost one.
    key = old if old.multi_region is None else with_shared(old, is_closing=is_closing)
    date = key.deletion_at
    period = None if date is None else load_period(transition.state, key.key_id, date)
    began_later = period is not None and (period.running_start or 0) > sweep.resumed
    if date is None or began_later or not sweep.pause_ns:
        if key != old:
            transition.put_key(key, replacing=old)
        return
    # Rule A4. Otherwise the key would be deleted on resumption, before its account had had the time to cancel that.
    date = ClusterTime(date + sweep.pause_ns)
    transition.put_key(replace(key, deletion_at=date), replacing=old)
    if period is None:
        transition.state.delete(Table.WAITING_PERIODS, period_row(key.key_id, date))  # It is still unknown.
    else:
        running_end = RunningTime(period.running_end + sweep.running_pause_ns)
        period = replace(period, running_end=running_end, promised=ClusterTime(period.promised + sweep.pause_ns))
        store(transition.state, Table.WAITING_PERIODS, period_row(key.key_id, date), period)
