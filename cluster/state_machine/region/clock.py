"""Tracks cluster time in `apply`, and guards against clock jumps (security.md, 6).

Each command is stamped with the median of the clocks and with running time (cluster_time.py). No stamp moves cluster
time or running time backwards. From version 4 on, *proven time* is the floor of cluster time (decisions/time.md).

Earlier versions have only the following guard.

The *excess* is the amount by which cluster time has run ahead of running time. An election adds a second or two, a
shutdown or suspension of the region adds its whole duration, and wrong clocks add their whole error. After wrong clocks
are corrected, cluster time stands still until the median has caught up, which removes their error again. The remainder
decays by one hour per 24 hours of running time.

When the excess passes an hour, destruction is put on hold: nothing is destroyed until the region has run for 24 more
hours, or an operator has confirmed that the time is right. Rotation continues, because it destroys nothing.
"""

from typing import Final

from msgspec.structs import replace

from keycluster.cluster import features
from keycluster.cluster.schema.keys.waiting_periods import wait_left_ns
from keycluster.cluster.schema.records import ONLY_ROW, StateReader, StateWriter, Table, store
from keycluster.cluster.schema.region.clock import ClockRecord, ConfirmTime, Tick, load_clock
from keycluster.cluster.schema.region.records import RegionRecord
from keycluster.cluster.state_machine.accounts.sweep import sweep_account
from keycluster.cluster.state_machine.iam import session_rows
from keycluster.cluster.state_machine.keys import grants
from keycluster.cluster.state_machine.region.archive import release_some
from keycluster.cluster.state_machine.region.time_correction import sweep
from keycluster.cluster.state_machine.requests import forget_some
from keycluster.cluster.state_machine.transition import Handlers, Transition
from keycluster.cluster.types import SECOND, ClusterTime, KeyId, RunningTime
from keycluster.cluster.wire import admin
from keycluster.cluster.wire.errors import ConflictException, KMSInvalidStateException

EXCESS_MAX_NS = 3600 * SECOND
HOLD_NS = 24 * 3600 * SECOND
FOR_EVER_NS = 2**62
FORGIVEN_PER_RUNNING = 24  # The excess decays by one hour per 24 hours of running time.
DRIFT_PER_RUNNING = 1_000  # Ahead of the clocks, proven time yields a thousandth, which is more than any clock drifts.


def tick(transition: Transition, body: Tick) -> None:
    after = forget_some(transition.state, transition.clock.forgot_until, transition.clock.running_ns)
    store(transition.state, Table.CLOCK, ONLY_ROW, replace(transition.clock, forgot_until=after))
    session_rows.clean_up(transition)
    grants.drop_left_grants(transition)
    sweep(transition)
    sweep_account(transition)
    release_some(transition)


def confirm_time(transition: Transition, body: ConfirmTime) -> admin.ConfirmTimeResponse:
    if transition.region.held_before:  # This could destroy keys whose deletion was cancelled after the backup.
        raise ConflictException("The region was restored: first confirm that (keycluster confirm-restore)")
    store(transition.state, Table.CLOCK, ONLY_ROW, confirmed(transition.clock))
    return admin.ConfirmTimeResponse()


def advance(clock: ClockRecord | None, *, time: ClusterTime, running_ns: int) -> ClockRecord:
    """The clock after an entry stamped with `time` and `running_ns`."""
    if clock is None:
        return ClockRecord(time=time, running_ns=RunningTime(running_ns))
    now, running = max(time, clock.time), max(running_ns, clock.running_ns)
    ran = running - clock.running_ns
    gained = now - clock.time - ran  # Negative while cluster time stands still: that reduces the excess.
    excess = max(0, clock.excess_ns - ran // FORGIVEN_PER_RUNNING + min(0, gained)) + max(0, gained)
    held_until = clock.held_until_running_ns
    if excess > EXCESS_MAX_NS:
        excess, held_until = 0, max(held_until, running + HOLD_NS)
    return replace(
        clock,
        time=ClusterTime(now),
        running_ns=RunningTime(running),
        excess_ns=excess,
        held_until_running_ns=held_until,
    )


def destruction_held(clock: ClockRecord) -> bool:
    """Whether destruction is on hold, after a jump in cluster time or a restore."""
    return clock.running_ns < clock.held_until_running_ns


def check_waited(transition: Transition, key_id: KeyId, date: ClusterTime) -> None:
    """Raises KMSInvalidStateException unless what is due at `date` may be destroyed."""
    if wait_left_ns(transition.state, transition.clock, key_id, date):
        raise KMSInvalidStateException("Time has leapt: nothing is destroyed until it is confirmed")


def held_until_confirmed(clock: ClockRecord) -> ClockRecord:
    """Returns the clock of a restored region: nothing is destroyed until an operator has confirmed the restore."""
    return replace(clock, excess_ns=0, held_until_running_ns=FOR_EVER_NS, backup_era=clock.era)


def held_for_a_day(clock: ClockRecord) -> ClockRecord:
    """Returns the clock after a restore is confirmed: destruction waits 24 running hours, so mistakes can be fixed."""
    return replace(clock, held_until_running_ns=clock.running_ns + HOLD_NS)


def confirmed(clock: ClockRecord) -> ClockRecord:
    """Returns the clock after an operator has confirmed the time: the hold on destruction is lifted."""
    return replace(clock, excess_ns=0, held_until_running_ns=0, proven=clock.median, set_back_ns=0)


def confirmation_destroys(
    state: StateReader, clock: ClockRecord, median: int, key_id: KeyId, date: ClusterTime
) -> bool:
    """Whether confirming clocks that show `median` would release what is due by them at `date`."""
    after = confirmed(replace(clock, median=median))
    return not clock.is_correctable or not wait_left_ns(state, after, key_id, date)


def advance_clock(
    state: StateWriter, region: RegionRecord | None, *, time: ClusterTime, running_ns: int
) -> ClockRecord:
    before = load_clock(state)
    if before is None or region is None or region.version < features.TIME_CORRECTION.since:
        clock = advance(before, time=time, running_ns=running_ns)
    else:
        clock = _advance_proven(before, region, median=time, running_ns=running_ns)
        if region.held_before and clock.era == clock.backup_era:  # Not in RestoreRegion, which may run in version 3.
            clock = clock.in_new_era(time, after_restore=True)
    store(state, Table.CLOCK, ONLY_ROW, clock)
    return clock


def _advance_proven(clock: ClockRecord, region: RegionRecord, *, median: ClusterTime, running_ns: int) -> ClockRecord:
    ran = max(0, running_ns - clock.running_ns)
    before = clock.proven_time(region.founded)
    proven = min(before + ran, max(median, before + ran - ran // DRIFT_PER_RUNNING))
    time = max(clock.time, median, proven)
    set_back = max(0, clock.set_back_ns - (time - clock.time - ran)) if clock.set_back_ns else 0
    return replace(
        clock, time=time, running_ns=clock.running_ns + ran, proven=proven, median=median, set_back_ns=set_back
    )


HANDLERS: Final[Handlers] = {ConfirmTime: confirm_time, Tick: tick}
