"""What users may expect where no fault is at work: all calls succeed, and soon, and all nodes serve.

New clients are asked, as people would start them then: one that was away while its nodes were replaced knows no other.
"""

from collections.abc import Sequence
from typing import Final

import trio

from keycluster.cluster.types import MILLISECOND, SECOND
from keycluster.node.api.sigv4 import SKEW_MINUTES_MAX
from keycluster.simulations.checkers.history import Call, OutcomeKind
from keycluster.simulations.region.region import SimRegion
from keycluster.simulations.region.workload import CALM_CLIENTS, SimWorkload

CHECKER: Final = "success"
CALM_S: Final = 2.0
SERVE_SHARE_MIN: Final = 0.99
"""Of the nodes, at all looks together. A lease is renewed long before it ends."""
LOOK_EVERY_S: Final = 0.02
SOON_NS: Final = 300 * MILLISECOND
"""A change takes a few round trips and syncs, and the first call a log-in too: some ten milliseconds together."""


async def demand_success(region: SimRegion, work: SimWorkload) -> None:
    """Called when all is healed. Findings go to the region's checks."""
    looks = serving = 0

    async def look_at_nodes() -> None:
        nonlocal looks, serving
        while True:
            members = region.rows().keys()
            looks += len(members)
            serving += sum(node.serves for node in region.nodes.values() if node.name in members)
            await trio.sleep(LOOK_EVERY_S)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(look_at_nodes)
        calls = await work.go_on(seconds=CALM_S)
        nursery.cancel_scope.cancel()
    if serving < SERVE_SHARE_MIN * looks:
        region.checks.found(CHECKER, f"all is well, and nodes serve {serving / looks:.0%} of the time")
    known = _first_answers(calls)
    for call in calls:
        if call.began < known.get(call.client, 0):
            continue  # Its client was still logging in, or learning the region's time.
        is_answered = call.kind in (OutcomeKind.OK, OutcomeKind.REFUSED)
        if is_answered and (call.returned_ns or 0) - call.invoked_ns <= SOON_NS:
            continue
        if not (CALM_CLIENTS.get(call.client) and _times_differ(region)):
            trouble = "takes long" if is_answered else "fails"
            region.checks.found(CHECKER, f"all is well, and this call {trouble}: {call.describe()}")


def _times_differ(region: SimRegion) -> bool:
    """Whether a signature that one node takes is too old for another, so that a client of the AWS API has to learn the
    time again and again. After all clocks were ahead, each node's time stands at the latest that it has known."""
    running = [node.running for node in region.nodes.values() if node.running is not None]
    times = [time for node in running if (time := node.member.consensus.cluster_time()) is not None]
    return bool(times) and max(times) - min(times) > SKEW_MINUTES_MAX * 60 * SECOND


def _first_answers(calls: Sequence[Call]) -> dict[str, int]:
    """For each client the event at which it first got an answer."""
    first: dict[str, int] = {}
    for call in calls:
        if call.kind in (OutcomeKind.OK, OutcomeKind.REFUSED):
            first[call.client] = min(call.ended, first.get(call.client, call.ended))
    return first
