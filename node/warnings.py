"""Operator warnings shown by `keycluster status`. Each function returns None if there is nothing to report."""

from keycluster.cluster.cluster_time import ClockVerdict
from keycluster.cluster.replica import Replica
from keycluster.cluster.schema.records import load_clock, load_region
from keycluster.cluster.state_machine.timekeeping import destruction_held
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
    consequence = ", and so it does not serve" if verdict is ClockVerdict.REFUSES else ""
    return (
        f"this machine's clock is off by {offset_s:+.0f} s against the region's{consequence}: correct it (NTP). "
        "With a voter down the slower of two clocks is the region's, so look at the other machine's too"
    )


def deletions_held_warning(view: StateView) -> str | None:
    region, clock = load_region(view), load_clock(view)
    if clock is None or not destruction_held(clock):
        return None
    if region is not None and region.held_before:
        return (
            "the region was restored: older access keys don't work and no key is deleted before an operator has "
            "withdrawn what was withdrawn since the backup, and said so (keycluster confirm-restore)"
        )
    hours = (clock.held_until_running_ns - clock.running_ns) / (3600 * SECOND)
    return (
        "the region was restored, or its time went over an hour ahead of how long it ran: no key is deleted before it "
        "has run for "
        f"{hours:.1f} hours more, or an operator has looked at the clocks (keycluster confirm-time)"
    )
