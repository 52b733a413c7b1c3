"""Operator warnings shown by `keycluster status`. Each function returns None if there is nothing to report."""

from typing import Final

from keycluster.cluster.cluster_time import STANDSTILL_NS_MAX, ClockVerdict
from keycluster.cluster.consensus.apply_voting import SPLIT_WAIT_NS
from keycluster.cluster.consensus.replica import Replica
from keycluster.cluster.schema.accounts.records import is_paused
from keycluster.cluster.schema.keys.records import parse_due_row
from keycluster.cluster.schema.keys.waiting_periods import due_destructions, wait_left_ns
from keycluster.cluster.schema.limits import DAY
from keycluster.cluster.schema.region.clock import load_clock, load_correction
from keycluster.cluster.schema.region.records import load_region
from keycluster.cluster.schema.region.voids import command_name, load_quarantines
from keycluster.cluster.state_machine.region.clock import confirmation_destroys, destruction_held
from keycluster.cluster.store.state import StateView
from keycluster.cluster.types import SECOND, Instant, WallTime
from keycluster.node.common.system.hardening import Hardening

KEYS_NAMED: Final = 5
KEYS_CHECKED: Final = 100
CORRECTION_SHOWN_NS: Final = 3_600 * SECOND
UNPROVEN_NS_MAX: Final = DAY


def void_warning(view: StateView) -> str | None:
    quarantines = load_quarantines(view)
    if not quarantines:
        return None
    names = ", ".join(sorted(map(command_name, quarantines)))
    revokes = any(quarantine.may_revoke for quarantine in quarantines.values())
    advice = "; access that they should have revoked may still work, so revoke it another way" if revokes else ""
    return f"a bug made commands void in the last 24 hours ({names}): report the log's 'command failed' lines{advice}"


def paused_apply_warning(replica: Replica, now: Instant) -> str | None:
    vote = replica.voting.own
    if vote is None or replica.voting.paused_ns(now) <= SPLIT_WAIT_NS:
        return None
    return (
        f"writes wait, because no majority agrees on whether entry {vote.index} can be applied: "
        "start the missing voters, or run one release on all"
    )


def divergence_warning(replica: Replica) -> str | None:
    dispute = replica.divergence.dispute
    if dispute is None or not replica.divergence.is_suspect:
        return None
    return (
        f"this node doesn't serve, because its state at index {dispute.index} differs from that of {dispute.leader}: "
        "start the missing voters, so that a majority can decide which is damaged"
    )


def swap_warning(hardening: Hardening) -> str | None:
    if hardening.swap_excluded or not hardening.has_swap:
        return None
    return "memory may be written to swap: allow locking it (LimitMEMLOCK, CAP_IPC_LOCK), or swapoff"


def clock_warning(replica: Replica, now: Instant) -> str | None:
    verdict = replica.clock_verdict
    if verdict is ClockVerdict.GOOD:
        return None
    offset_s = (replica.clock_offset_ns(now) or 0) / SECOND
    consequence = ", so this node is not serving" if verdict is ClockVerdict.REFUSES else ""
    return (
        f"this machine's clock is off by {offset_s:+.0f} s from cluster time{consequence}: correct it (NTP). "
        "With only two voters up, cluster time follows the slower clock, so check the other machine's too"
    )


def deletions_held_warning(view: StateView) -> str | None:
    region, clock = load_region(view), load_clock(view)
    if clock is None or not destruction_held(clock):
        return None
    if region is not None and region.held_before:
        return (
            "the region was restored or rolled back: older access keys don't work and no key is deleted until an "
            "operator repeats the lost revocations and confirms it "
            "(keycluster region confirm-restore --trail PLACE --replay)"
        )
    hours = (clock.held_until_running_ns - clock.running_ns) / (3600 * SECOND)
    return (
        "the region was restored, or its clocks jumped forward by over an hour: no key is deleted until it has run "
        f"for {hours:.1f} more hours, or an operator has checked the clocks (keycluster region confirm-time)"
    )


def destruction_warning(view: StateView, median: WallTime | None) -> str | None:
    """Names the keys that wait for running time or a confirmation. The delays from elections don't count."""
    clock = load_clock(view)
    if clock is None or median is None:
        return None
    rows = (
        parse_due_row(row) for row in due_destructions(view, median, limit=KEYS_CHECKED) if not is_paused(view, row)
    )
    due = [(date, key_id) for date, key_id in rows if confirmation_destroys(view, clock, median, key_id, date)]
    if all(wait_left_ns(view, clock, key_id, date) <= STANDSTILL_NS_MAX for date, key_id in due):
        return None
    named = ", ".join(f"all of account {name}" if name.isdigit() else name for _, name in due[:KEYS_NAMED])
    named += " and more" if len(due) > KEYS_NAMED else ""
    return (
        f"after downtime or a clock jump, the destruction of these keys or their imported material waits: {named}. "
        "Confirming the time would destroy them (keycluster region confirm-time --dry-run)"
    )


def retention_warning(view: StateView) -> str | None:
    """Retention goes by proven time, which makes up downtime only when an operator confirms the time."""
    clock = load_clock(view)
    # During a hold, `deletions_held_warning` gives the advice: an unconfirmed restore would reject `confirm-time`.
    if clock is None or not clock.is_correctable or destruction_held(clock):
        return None
    if (unproven_ns := clock.median - clock.proven) <= UNPROVEN_NS_MAX:
        return None
    return (
        f"after downtime or a clock jump, any archive or audit directory keeps data {unproven_ns / DAY:,.1f} days "
        "longer than keep_days. If the clocks are right, confirm them (keycluster region confirm-time --dry-run)"
    )


def time_ahead_warning(view: StateView, median: WallTime | None) -> str | None:
    region, clock = load_region(view), load_clock(view)
    if region is None or clock is None or median is None or clock.time - median <= STANDSTILL_NS_MAX:
        return None
    if region.held_before:
        advice = "it is corrected once the restore is confirmed"
    elif clock.proven - median > STANDSTILL_NS_MAX:
        advice = "they seem slow, so correct them (NTP). Only if they are right, run keycluster region confirm-time"
    else:
        advice = "it is corrected once a majority of all voters' clocks agree"
    return f"cluster time is {(clock.time - median) // SECOND:,} s ahead of the voters' clocks: {advice}"


def correction_warning(view: StateView) -> str | None:
    """AWS's SDKs renew a session by its expiry date, which fast clocks have put far ahead, and not after an error."""
    correction, clock = load_correction(view), load_clock(view)
    if correction is None or clock is None or clock.time - correction.time > CORRECTION_SHOWN_NS:
        return None
    return (
        f"cluster time was set back by {correction.set_back_ns // SECOND:,} s, which ended all sessions and tokens: "
        "restart applications that get UnrecognizedClientException"
    )
