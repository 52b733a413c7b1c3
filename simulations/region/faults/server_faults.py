"""Faults of individual request servers: their processes are paused and killed while their members keep running."""

import random
from typing import Final

import trio

from keycluster.cluster.types import SECOND
from keycluster.simulations.region.region import SimRegion

BETWEEN_S: Final = (0.05, 1.5)
KILL_CHANCE: Final = 0.15
PAUSES_S: Final = ((0.005, 0.25), (0.25, 1.2), (0.25, 1.2), (1.2, 5.0))
"""Ranges of pause durations: shorter than a commit waits, about one lease, and long enough for the process to be
killed."""


async def trouble_servers(region: SimRegion, rng: random.Random) -> None:
    """Pauses and kills request servers until cancelled. Pauses that have already begun still end on schedule."""
    while True:
        await trio.sleep(rng.uniform(*BETWEEN_S))
        running = [
            (node, child)
            for node in region.up()
            if node.life is not None
            for child in node.life.children.living
            if not child.process.paused
        ]
        if not running:
            continue
        node, child = rng.choice(running)
        if rng.random() < KILL_CHANCE:
            region.checks.note(node, "server is killed", child.pid)
            child.kill()
        else:
            for_ns = round(rng.uniform(*rng.choice(PAUSES_S)) * SECOND)
            region.checks.note(node, "server is paused", child.pid, for_ns)
            child.process.pause()
            region.wire.after(for_ns, child.process.resume)
