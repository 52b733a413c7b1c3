"""Checks that the region recovers once the faults stop, as in `simulations/region/finish.py`.

In the liveness phase, a random majority of the voters is healed and the rest stay down. In the quiescence phase, all
nodes are back.
"""

import random
from collections.abc import Awaitable, Callable, Iterable
from typing import Final

import trio

from keycluster.simulations.torture.links import LinkName
from keycluster.simulations.torture.processes import NodeProcess
from keycluster.simulations.torture.region import TortureRegion
from keycluster.simulations.torture.status_poller import StatusPoller

LIVENESS_S_MAX: Final = 60.0
"""The time limit for recovery. Elections, leases and starts take seconds; the rest allows for a busy machine."""

Prove = Callable[[], Awaitable[bool]]
"""A function that attempts a test write and returns whether it succeeded."""


async def demand_liveness(
    region: TortureRegion, watch: StatusPoller, rng: random.Random, *, clients: Iterable[str], prove: Prove
) -> None:
    """Takes out all nodes but a random majority, which must serve again. Failures go into the region's report."""
    voters = watch.voters()
    kept = sorted(rng.sample(voters, len(voters) // 2 + 1))
    rest = [node for node in region.nodes.values() if node.name not in kept]
    cut: list[LinkName] = []
    for node in rest:
        cut += _lose(region, node, rng, clients)
    region.note("nemesis", "detail", "liveness", f"of {' '.join(voters)} only {' '.join(kept)}")
    if not await _come_back(watch, kept, prove):
        region.found("liveness", f"only {' '.join(kept)} are left, and {watch.describe()}")
    region.links.go_on(cut)
    for node in rest:
        node.resume()
        node.start()


async def quiesce(region: TortureRegion, watch: StatusPoller, *, prove: Prove) -> None:
    """Requires that all nodes serve and a write succeeds. Failures go into the region's report."""
    region.note("nemesis", "detail", "peace", "everybody returns")
    if not await _come_back(watch, list(region.nodes), prove):
        region.found("liveness", f"all is healed, and {watch.describe()}")


async def _come_back(watch: StatusPoller, names: list[str], prove: Prove) -> bool:
    with trio.move_on_after(LIVENESS_S_MAX):
        await watch.until(lambda: all(watch.serves(name) for name in names))
        return await prove()
    return False


def _lose(region: TortureRegion, node: NodeProcess, rng: random.Random, clients: Iterable[str]) -> list[LinkName]:
    """Takes a node out by killing, pausing or isolating it. Returns the links that were cut."""
    way = rng.choice(("crash", "cut", "pause"))
    if way == "crash":
        node.kill("lost for good")
    elif way == "pause":
        node.pause()
    else:
        others = [name for name in (*region.nodes, *clients) if name != node.name]
        links = [link for other in others for link in ((node.name, other), (other, node.name))]
        region.links.stop(links)
        return links
    return []
