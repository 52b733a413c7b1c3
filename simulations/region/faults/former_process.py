"""Crashes a node with forwarded writes in flight, so that their outcomes reach the restarted process.

The leader withholds outcomes while another member that may serve hasn't applied the writes (rule L5). This fault
therefore cuts that member off for a while, and a dedicated client sends writes to the node just before and after its
crash. Both processes are young, so if they numbered forwarded requests the same way, one caller would get another's
response.
"""

import random
from dataclasses import replace
from functools import partial
from typing import Final

import trio

from keycluster.cluster.types import MILLISECOND
from keycluster.cluster.wire import operations as wire
from keycluster.simulations.faults import Fault, FaultKind
from keycluster.simulations.region.faults.nemesis import Nemesis, Strike
from keycluster.simulations.region.faults.node_faults import crash
from keycluster.simulations.region.node import SimNode
from keycluster.simulations.workload.step_context import StepContext

CHANCE: Final = 0.25  # Chance that a crash takes this form.
CALLS: Final = 3
CLOG_NS_MIN: Final = 1_200 * MILLISECOND  # Longer than a lease, for which outcomes are withheld.
SERVES_S_MAX: Final = 2.0
FORWARDS_S_MAX: Final = 0.3
LOOK_S: Final = 1.0
CHANGE_S: Final = 4.0
WHOLE_S_MAX: Final = 12.0  # The time limit for the dedicated client.


def crash_of_some_kind(nemesis: Nemesis, fault: Fault, rng: random.Random) -> str | None:
    """Injects either a plain crash or the scenario in this module's docstring. The choice uses its own random
    generator, so that it doesn't change a plain crash's draws."""
    own = random.Random(f"former process/{fault.seed}")
    done = _crash_twice(nemesis, fault, own) if own.random() < CHANCE else None
    return crash(nemesis, fault, rng) if done is None else done


def _crash_twice(nemesis: Nemesis, fault: Fault, rng: random.Random) -> str | None:
    leader = nemesis.region.leader()
    others = [node for node in nemesis.region.serving() if node is not leader]
    if leader is None or len(others) < 2 or nemesis.one_off is None:
        return None
    node, deaf = rng.sample(others, 2)
    _restart(nemesis, node)
    client = partial(nemesis.one_off, f"f{fault.number}", partial(_ask, nemesis, fault, node, deaf))

    async def watch() -> None:
        with trio.move_on_after(WHOLE_S_MAX):
            await client()

    nemesis.in_background(watch)
    return f"{node.name}, and again with changes under way, of which {deaf.name} doesn't hear"


def _restart(nemesis: Nemesis, node: SimNode) -> None:
    node.crash()
    nemesis.start_after(node, 0)


async def _ask(nemesis: Nemesis, fault: Fault, node: SimNode, deaf: SimNode, step: StepContext) -> None:
    with trio.move_on_after(SERVES_S_MAX):
        await nemesis.region.until(lambda: node.serves)
    if node.name not in step.caller.client.nodes:
        return  # The node is being removed.
    await step.ask(wire.ListKeysRequest(), at=node.name, seconds=LOOK_S)  # Opens a connection.
    if not nemesis.may_strike or not node.serves:
        return
    _clog(nemesis, fault, deaf)
    async with trio.open_nursery() as nursery:
        for number in range(CALLS):
            making = wire.CreateKeyRequest(description=f"asked of {node.name} as it crashes, {number}")
            nursery.start_soon(partial(step.ask, making, at=node.name, seconds=CHANGE_S))
        with trio.move_on_after(FORWARDS_S_MAX):
            await nemesis.region.until(lambda: _forwards(node))
        if nemesis.may_strike and _forwards(node):
            nemesis.wire.after(0, _restart, nemesis, node)


def _forwards(node: SimNode) -> bool:
    return node.running is not None and node.running.member.consensus.statistics().forwarded >= CALLS


def _clog(nemesis: Nemesis, fault: Fault, deaf: SimNode) -> None:
    links = [(other, deaf.name) for other in nemesis.region.nodes if other != deaf.name]
    for link in links:
        nemesis.attack.clog(fault.number, link, partial(nemesis.took_effect, fault))

    def end() -> None:
        for link in links:
            nemesis.attack.unclog(fault.number, link)

    nemesis.lasts(replace(fault, for_ns=max(fault.for_ns, CLOG_NS_MIN)), end)


FORMER_PROCESS_STRIKES: dict[FaultKind, Strike] = {FaultKind.CRASH: crash_of_some_kind}
