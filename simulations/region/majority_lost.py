"""Disaster recovery at the end of some runs: all machines are lost under load, and only one disk survives.

`region recover` lets that disk's node continue alone. All acknowledged writes must be there, clients must be able
to continue, and each lost node that comes back after all must exit. As the manual instructs, the disk with the most
up-to-date log is chosen.
"""

import random
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Final

import trio

from keycluster.cluster.environment import Environment
from keycluster.cluster.types import LogIndex, Term
from keycluster.node.common.seals.sealing import NodeSecrets, SealedFile, open_secrets
from keycluster.node.common.seals.source import open_seal
from keycluster.node.kms.upkeep.data_directory import Stores, lock_data, open_stores
from keycluster.node.kms.upkeep.membership.recovery import go_on_alone, look_at_survivor
from keycluster.simulations.region.node import ExpectedExit, NodeState, SimNode
from keycluster.simulations.region.region import SimRegion
from keycluster.simulations.region.workload import SimWorkload

CHECKER: Final = "recovery"
CHANCE: Final = 0.3
LOAD_S: Final = 6.0
"""The total time that clients work: before the loss, during the outage, and with the survivor."""
LOST_AFTER_S: Final = 0.5, 1.5
WRITE_S_MAX: Final = 1.0
SERVES_S_MAX: Final = 3.0
TOLD_S_MAX: Final = 5.0


async def demand_recovery(region: SimRegion, work: SimWorkload, rng: random.Random) -> bool:
    """Runs the scenario with probability `CHANCE`, and returns whether it ran.

    It must be the last phase, after the region has recovered. Findings go to the region's checks.
    """
    members = region.rows()
    nodes = [node for node in region.up() if node.name in members]
    if len(region.known_voters()) < 2 or rng.random() >= CHANCE:  # A single voter needs no recovery.
        return False
    async with trio.open_nursery() as nursery:
        nursery.start_soon(partial(work.go_on, seconds=LOAD_S))
        await trio.sleep(rng.uniform(*LOST_AFTER_S))
        with trio.move_on_after(WRITE_S_MAX):
            await region.until(lambda: _is_amid_a_write(nodes))
        for node in nodes:
            region.frozen.add(node.name)
            node.crash("all are lost")
        ends = {node.name: _end_of(node) for node in nodes}
        survivor = rng.choice([node for node in nodes if ends[node.name] == max(ends.values())])
        await go_on(survivor)
        region.frozen.discard(survivor.name)
        region.start_now(survivor)
        with trio.move_on_after(SERVES_S_MAX) as waiting:
            await region.until(lambda: survivor.serves)
        if waiting.cancelled_caught:
            region.checks.found(CHECKER, f"{survivor.name} was told to go on alone, and doesn't serve")
        await _bring_back(region, [node for node in nodes if node is not survivor])
    return True


def _is_amid_a_write(nodes: list[SimNode]) -> bool:
    """Whether one node has applied an entry that another has at most in its log. This lasts a millisecond or two per
    write."""
    applied = {node.running.member.stores.state.view.applied_index for node in nodes if node.running is not None}
    return len(applied) > 1


async def _bring_back(region: SimRegion, forgotten: list[SimNode]) -> None:
    for node in forgotten:
        node.excuses.add(ExpectedExit.REMOVED)
        region.removed.add(node.name)
        region.frozen.discard(node.name)
        region.start_now(node)
    with trio.move_on_after(TOLD_S_MAX):
        await region.until(lambda: all(node.state is NodeState.BROKEN for node in forgotten))
    for node in forgotten:
        if node.state is not NodeState.BROKEN:
            region.checks.found(CHECKER, f"{node.name} was forgotten, and runs on")


def _end_of(node: SimNode) -> tuple[Term, LogIndex]:
    with opened(node) as (stores, *_):
        survivor = look_at_survivor(node.name, stores)
        return survivor.term, survivor.last_index


async def go_on(node: SimNode) -> None:
    """Performs the work of `keycluster region recover` on the node's machine, as after the user's confirmation."""
    with opened(node) as (stores, sealed_file, environment, _):
        await go_on_alone(node.config, stores, sealed_file, environment=environment)


@contextmanager
def opened(node: SimNode) -> Iterator[tuple[Stores, SealedFile, Environment, NodeSecrets]]:
    """Opens a stopped node's data directory as `keycluster region recover` does."""
    config, environment = node.config, node.environment("recovery")
    disk = environment.disk
    unlock = lock_data(config.data, disk)
    try:
        seal = open_seal(config, disk=disk)
        secrets = open_secrets(seal, region=config.region, node=config.node, data=config.data, disk=disk)
        stores = open_stores(config, secrets, environment=environment)
        try:
            sealed_file = SealedFile(secrets, seal, data=config.data, disk=disk, entropy=environment.entropy)
            yield stores, sealed_file, environment, secrets
        finally:
            stores.log.close()
            stores.state.close()
    finally:
        unlock()
