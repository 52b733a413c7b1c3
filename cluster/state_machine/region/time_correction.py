"""Sets cluster time back after fast clocks, and repairs the rows that they dated (decisions/time.md).

Sessions and tokens end with the command itself. Large tables are then swept by Ticks, a batch at a time. If the clocks
then make the correction up, they may have been slow, and another sweep moves deletion dates forward again.
"""

from collections.abc import Callable
from typing import Final

from msgspec.structs import replace

from keycluster.cluster import features
from keycluster.cluster.cluster_time import STANDSTILL_NS_MAX
from keycluster.cluster.schema.accounts.records import SuspensionRecord, load_suspension
from keycluster.cluster.schema.iam.credentials import AccessKeyRecord
from keycluster.cluster.schema.iam.sessions import is_revoked
from keycluster.cluster.schema.keys.last_use import KeyUseRecord
from keycluster.cluster.schema.keys.records import KeyRecord, key_row, load_key
from keycluster.cluster.schema.keys.waiting_periods import WaitingPeriod, load_period, parse_period_row, period_row
from keycluster.cluster.schema.limits import DAY, DELETION_WINDOW_DAYS_MAX
from keycluster.cluster.schema.records import (
    ONLY_ROW,
    StateReader,
    Table,
    account_of_row,
    decode_record,
    delete_rows,
    store,
)
from keycluster.cluster.schema.region.backups import load_last_backup
from keycluster.cluster.schema.region.clock import (
    ClockRecord,
    CorrectionRecord,
    CorrectTime,
    load_clock,
    load_correction,
)
from keycluster.cluster.schema.region.records import RegionRecord
from keycluster.cluster.schema.region.rotation import change_rotation, generation_row, load_generations
from keycluster.cluster.schema.thefts.records import load_theft
from keycluster.cluster.state_machine.accounts.suspension import put_suspension
from keycluster.cluster.state_machine.iam.session_rows import drop_session
from keycluster.cluster.state_machine.multi_region.replicas import UPDATING_NS
from keycluster.cluster.state_machine.multi_region.settle import with_shared
from keycluster.cluster.state_machine.thefts.declaration import put_theft
from keycluster.cluster.state_machine.transition import Handlers, Transition
from keycluster.cluster.types import AccountId, ClusterTime, KeyId, RunningTime
from keycluster.cluster.wire.errors import ConflictException

BATCH: Final = 32
_AFTER_CORRECTION: Final = (int(Table.KEYS), int(Table.ACCESS_KEYS), int(Table.KEY_USES))
"""`awaits_sweep` relies on the keys being first."""


def corrected_time(region: RegionRecord, clock: ClockRecord, clocks: int) -> ClusterTime | None:
    """Returns the time to go back to if a majority's clocks show at most `clocks`. None if no correction is due.

    An unconfirmed restore tells old credentials and writes from new ones by their dates, so time can't go back then.
    """
    time = ClusterTime(max(clocks, clock.median, clock.proven))
    return time if clock.is_correctable and not region.held_before and clock.time - time > STANDSTILL_NS_MAX else None


def correct_time(transition: Transition, body: CorrectTime) -> None:
    """Begins a new era. The audit record has the old era's last time, so a reader who starts in that era finds it."""
    state, clock = transition.state, transition.clock
    now = corrected_time(transition.region, clock, body.time)
    if now is None:
        raise ConflictException("Cluster time needs no correction")
    corrected = replace(clock, time=now, set_back_ns=clock.set_back_ns + clock.time - now)
    store(state, Table.CLOCK, ONLY_ROW, corrected.in_new_era(now, after_restore=False))
    tables = _AFTER_CORRECTION + ((int(Table.SUSPENSIONS),) if transition.version >= features.ACCOUNTS.since else ())
    correction = CorrectionRecord(
        transition.index, now, clock.time - now, tables, swept_set_back_ns=corrected.set_back_ns
    )
    store(state, Table.TIME_CORRECTION, ONLY_ROW, correction)
    delete_rows(state, Table.JOIN_TOKENS)
    if transition.region.material_uses_since > now:
        store(state, Table.REGION, ONLY_ROW, replace(transition.region, material_uses_since=now))
    for generation in load_generations(state):
        if generation.created > now:
            store(state, Table.GENERATIONS, generation_row(generation.number), replace(generation, created=now))
    if (theft := load_theft(state)) is not None:  # Otherwise new material would pass for older than the containment.
        dates = {name: min(getattr(theft, name), now) for name in ("declared", "shut_out", "locked_out", "contained")}
        put_theft(state, replace(theft, **dates))
    if transition.region.locked_out > now:  # Otherwise no identity token is new enough for an operator (rule T5).
        store(state, Table.REGION, ONLY_ROW, replace(transition.region, locked_out=now))
    backup = load_last_backup(state)
    if backup is not None and backup.taken > now:
        state.delete(Table.LAST_BACKUP, ONLY_ROW)  # Its age is unknown, so `status` asks for a new one.


def needs_sweep(state: StateReader) -> bool:
    return _next_sweep(state) is not None


def _next_sweep(state: StateReader) -> CorrectionRecord | None:
    """Returns the sweep in progress, or a new one if the clocks have made up a part of the correction."""
    correction = load_correction(state)
    if correction is None or correction.tables_left:
        return correction
    clock = load_clock(state)
    if clock is None or correction.swept_set_back_ns - clock.set_back_ns <= STANDSTILL_NS_MAX:
        return None
    return replace(correction, tables_left=(int(Table.WAITING_PERIODS),), swept_set_back_ns=clock.set_back_ns)


def awaits_sweep(state: StateReader, key_id: KeyId) -> bool:
    """Whether the key's row may still have import tokens that a correction has ended."""
    correction = load_correction(state)
    return correction is not None and Table.KEYS in correction.tables_left and key_row(key_id) > correction.after


def sweep(transition: Transition) -> None:
    """Repairs the next batch of rows, if a correction has left any."""
    correction = _next_sweep(transition.state)
    if correction is None:
        return
    table = Table(correction.tables_left[0])
    rows = transition.state.scan(table, after=correction.after or None, limit=BATCH)
    for row, stored in rows:
        _REPAIRS[table](transition, row, stored)
    if len(rows) == BATCH:
        correction = replace(correction, after=rows[-1][0])
    else:
        correction = replace(correction, tables_left=correction.tables_left[1:], after=b"")
    store(transition.state, Table.TIME_CORRECTION, ONLY_ROW, correction)


def _repair_key(transition: Transition, _row: bytes, stored: bytes) -> None:
    key = old = decode_record(stored, KeyRecord)
    if key.imported is not None and key.imported.secrets:
        key = replace(key, imported=replace(key.imported, secrets=()))
        change_rotation(transition.state, erased_at=transition.index)
    is_replica = key.multi_region is not None and not key.multi_region.is_primary
    if key.rotation_next is not None and key.rotation_period_days is not None and not is_replica:
        key = replace(key, rotation_next=min(key.rotation_next, transition.now + key.rotation_period_days * DAY))
    if key.multi_region is not None:
        key = with_shared(key, updating_until=min(key.multi_region.updating_until, transition.now + UPDATING_NS))
    if key != old:
        transition.put_key(key, replacing=old)
    for material in key.materials:
        if material.valid_to is not None:
            _repair_expiry(transition, key.key_id, material.valid_to)
    if key.deletion_at is not None:
        _repair_deletion(transition, key.key_id, key.deletion_at)


def _repair_expiry(transition: Transition, key_id: KeyId, date: ClusterTime) -> None:
    """The caller chose an expiry date, so it stays. Its period is longer than fast clocks made it seem."""
    period, end = load_period(transition.state, key_id, date), transition.clock.running_ns + date - transition.now
    if period is not None and period.running_end < end:
        store(transition.state, Table.WAITING_PERIODS, period_row(key_id, date), replace(period, running_end=end))


def _repair_deletion(transition: Transition, key_id: KeyId, date: ClusterTime) -> None:
    """Moves a deletion date back to the end of its period in running time. An unknown period counts as the longest."""
    state, running_ns = transition.state, transition.clock.running_ns
    longest = WaitingPeriod(RunningTime(running_ns + DELETION_WINDOW_DAYS_MAX * DAY), date)
    period = load_period(state, key_id, date) or longest
    earlier = ClusterTime(transition.now + max(0, period.running_end - running_ns))
    if date - earlier > STANDSTILL_NS_MAX:
        _move_deletion(transition, key_id, earlier, period)


def _repair_closure(transition: Transition, row: bytes, stored: bytes) -> None:
    if (date := decode_record(stored, SuspensionRecord).due) is not None:
        _repair_deletion(transition, KeyId(account_of_row(row)), date)


def _restore_deletion(transition: Transition, row: bytes, stored: bytes) -> None:
    """Moves a deletion date forward to the end of its period in running time, but not beyond the promised date."""
    key_id, date = parse_period_row(row)
    period, key = decode_record(stored, WaitingPeriod), load_key(transition.state, key_id)
    later = ClusterTime(min(period.promised, transition.now + period.running_end - transition.clock.running_ns))
    is_deletion = key is None or key.deletion_at == date  # The row may be for an expiry.
    if is_deletion and later - date > STANDSTILL_NS_MAX:
        _move_deletion(transition, key_id, later, period)


def _move_deletion(transition: Transition, key_id: KeyId, date: ClusterTime, period: WaitingPeriod) -> None:
    """`key_id` may be the id of an account that is being closed."""
    if (key := load_key(transition.state, key_id)) is not None:
        transition.change_key(key, deletion_at=date)
    elif (closure := load_suspension(transition.state, AccountId(key_id))) is not None:
        put_suspension(transition, AccountId(key_id), replace(closure, closes_at=date))
    else:
        return
    store(transition.state, Table.WAITING_PERIODS, period_row(key_id, date), period)


def _drop_ended_session(transition: Transition, _row: bytes, stored: bytes) -> None:
    access_key = decode_record(stored, AccessKeyRecord)
    if is_revoked(transition.state, access_key):
        drop_session(transition, access_key)


def _repair_last_use(transition: Transition, row: bytes, stored: bytes) -> None:
    use = decode_record(stored, KeyUseRecord)
    if use.time > transition.now:
        store(transition.state, Table.KEY_USES, row, replace(use, time=transition.now))


_REPAIRS: Final[dict[Table, Callable[[Transition, bytes, bytes], None]]] = {
    Table.KEYS: _repair_key,
    Table.ACCESS_KEYS: _drop_ended_session,
    Table.KEY_USES: _repair_last_use,
    Table.SUSPENSIONS: _repair_closure,
    Table.WAITING_PERIODS: _restore_deletion,
}

HANDLERS: Final[Handlers] = {CorrectTime: correct_time}
