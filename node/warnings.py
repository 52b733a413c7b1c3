"""Operator warnings shown by `keycluster status`. Each function returns None if there is nothing to report."""

from keycluster.cluster.cluster_time import ClockVerdict
from keycluster.cluster.replica import Replica
from keycluster.cluster.schema.region.clock import load_clock
from keycluster.cluster.schema.region.records import load_region
from keycluster.cluster.state_machine.region.clock import destruction_held
from keycluster.cluster.store.state import StateView
from keycluster.cluster.types import SECOND, Instant
from keycluster.node.system.hardening import Hardening


def swap_warning(hardening: Hardening) -> str | None:
    if hardening.swap_excluded:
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
            "the region was restored: older access keys don't work and no key is deleted until an operator repeats "
            "the revocations made since the backup and confirms it (keycluster region confirm-restore)"
        )
    hours = (clock.held_until_running_ns - clock.running_ns) / (3600 * SECOND)
    return (
        "the region was restored, or its clocks jumped forward by over an hour: no key is deleted until it has run "
        f"for {hours:.1f} more hours, or an operator has checked the clocks (keycluster region confirm-time)"
    )
