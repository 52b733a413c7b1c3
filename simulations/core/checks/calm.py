"""Checks availability without faults: all members serve continuously, and calls succeed quickly."""

from typing import Final

from keycluster.cluster.types import MILLISECOND
from keycluster.simulations.checkers.history import OutcomeKind
from keycluster.simulations.core.checks.findings import demand
from keycluster.simulations.core.served import ServedWorld

SUCCESS: Final = "success"
CALM_NS: Final = 1_500 * MILLISECOND
LOOK_EVERY_NS: Final = 20 * MILLISECOND
SERVE_SHARE_MIN: Final = 0.99
"""The minimum share of members that serve, over all samples. Leases are renewed long before they expire."""
SOON_NS: Final = 400 * MILLISECOND


def require_success(world: ServedWorld) -> None:
    """Runs the clients for `CALM_NS`, and checks that members serve and calls succeed. Raises `Violation`."""
    world.callers.know_members = True
    begun, ends, looks, serving = len(world.callers.history.calls), world.t + CALM_NS, 0, 0
    while world.t < ends:
        world.run_for(LOOK_EVERY_NS)
        leader = world.leader()
        members = leader.member.core.committed_membership.members if leader is not None and leader.member else ()
        demand(bool(members), SUCCESS, "all is well, and nobody leads any more")
        looks += len(members)
        serving += sum(world.may_serve(node) for node in members)
    world.callers.know_members = False
    share = serving / looks
    demand(share >= SERVE_SHARE_MIN, SUCCESS, f"all is well, and members serve {share:.0%} of the time")
    for call in world.callers.history.calls[begun:]:
        if call.invoked_ns > ends - SOON_NS:
            break
        is_well = call.kind in (OutcomeKind.OK, OutcomeKind.REFUSED)
        took_ns = (call.returned_ns or ends) - call.invoked_ns
        demand(is_well and took_ns <= SOON_NS, SUCCESS, f"all is well, and this fails or takes long: {call.describe()}")
