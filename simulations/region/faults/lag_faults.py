"""Cuts one member off while a dedicated client probes it for the write that it misses (`workload/lagging_member.py`).

Cuts and clogs isolate members too, but clients then seldom ask that member about that key within the critical second.
Either the member's messages are only held, or its connections break and the others compact their logs, so that it must
catch up by a snapshot.
"""

import random
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from functools import partial

import trio

from keycluster.cluster.types import MILLISECOND
from keycluster.simulations.faults import Fault, FaultKind
from keycluster.simulations.region.faults.nemesis import Nemesis, Strike
from keycluster.simulations.region.faults.node_faults import NO_LOG_KEPT
from keycluster.simulations.region.node import SimNode
from keycluster.simulations.workload.lagging_member import LaggingMember, miss_a_change

OVERTAKEN_CHANCE = 0.4
OVERTAKEN_NS_MIN = 1_300 * MILLISECOND  # Longer than its lease, so that the others continue without it.
WHOLE_S_MAX = 12.0  # The time limit for the dedicated client.


def lag(nemesis: Nemesis, fault: Fault, rng: random.Random) -> str | None:
    leader = nemesis.region.leader()
    others = [node for node in nemesis.region.serving() if node is not leader]
    if leader is None or not leader.serves or not others or nemesis.one_off is None:
        return None
    node, is_overtaken = rng.choice(others), rng.random() < OVERTAKEN_CHANCE
    lives = leader.lives, node.lives

    def begin() -> bool:
        if not nemesis.may_strike or (leader.lives, node.lives) != lives or not (leader.serves and node.serves):
            return False
        (_overtake if is_overtaken else _clog)(nemesis, fault, node)
        return True

    step = partial(miss_a_change, behind=LaggingMember(node.name, leader.name, begin))
    nemesis.in_background(partial(_watch, partial(nemesis.one_off, f"w{fault.number}", step)))
    return f"{node.name} behind {leader.name}{', overtaken' if is_overtaken else ''}"


async def _watch(client: Callable[[], Awaitable[object]]) -> None:
    with trio.move_on_after(WHOLE_S_MAX):
        await client()


def _clog(nemesis: Nemesis, fault: Fault, node: SimNode) -> None:
    links = [(other, node.name) for other in _others(nemesis, node)]
    for link in links:
        nemesis.attack.clog(fault.number, link, partial(nemesis.took_effect, fault))

    def end() -> None:
        for link in links:
            nemesis.attack.unclog(fault.number, link)

    nemesis.lasts(fault, end)


def _overtake(nemesis: Nemesis, fault: Fault, node: SimNode) -> None:
    names = _others(nemesis, node)
    links = [link for other in names for link in ((other, node.name), (node.name, other))]
    nemesis.attack.cut(fault.number, links, partial(nemesis.took_effect, fault))
    for other in names:
        nemesis.attack.links.reset(node.name, other)
    running = [other.running for other in nemesis.region.up() if other is not node and other.running is not None]
    for one in running:
        one.member.driver.retention = NO_LOG_KEPT

    def end() -> None:
        nemesis.attack.heal(fault.number)
        for one in running:
            one.member.driver.retention = nemesis.region.retention

    nemesis.lasts(replace(fault, for_ns=max(fault.for_ns, OVERTAKEN_NS_MIN)), end)


def _others(nemesis: Nemesis, node: SimNode) -> Sequence[str]:
    return [other for other in nemesis.region.nodes if other != node.name]


LAG_STRIKES: dict[FaultKind, Strike] = {FaultKind.LAG: lag}
