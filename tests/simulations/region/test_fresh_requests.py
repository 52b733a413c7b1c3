"""A new request is never rejected as too old, whatever has happened to the region."""

from collections.abc import Awaitable, Callable

import pytest
import trio

from keycluster.cluster.schema.commands import Command
from keycluster.cluster.state_machine import apply
from keycluster.cluster.state_machine.requests import check_age
from keycluster.cluster.types import RunningTime
from keycluster.cluster.wire import operations as wire
from keycluster.cluster.wire.errors import KmsError
from keycluster.simulations.region.clients import SimClient
from keycluster.simulations.region.node import SimNode
from keycluster.simulations.region.region import SimRegion
from keycluster.simulations.workload.step_context import Caller
from tests.support.simulations.region.clients import used, world_of
from tests.support.simulations.region.quiet_region import in_region

LONG_S = 120.0  # Four times as long as a command may be in flight.


def leader_of(region: SimRegion) -> SimNode:
    leader = region.leader()
    assert leader is not None
    return leader


async def idle(region: SimRegion) -> None:
    await trio.sleep(LONG_S)


async def nobody_leads(region: SimRegion) -> None:
    for node in region.nodes:
        for other in region.nodes:
            if other != node:
                region.network.links.cut(node, other)
    await trio.sleep(LONG_S)
    region.network.links.heal_all()


async def all_suspended(region: SimRegion) -> None:
    for node in region.nodes.values():
        node.pause()
    await trio.sleep(LONG_S)
    for node in region.nodes.values():
        node.resume()


async def leader_suspended(region: SimRegion) -> None:
    leader = leader_of(region)
    leader.pause()
    await trio.sleep(LONG_S)
    leader.resume()


async def follower_cut_off(region: SimRegion) -> None:
    leader = leader_of(region)
    late = next(node for node in region.nodes.values() if node is not leader)
    for other in region.nodes:
        if other != late.name:
            region.network.links.cut(late.name, other)
            region.network.links.cut(other, late.name)
    await trio.sleep(LONG_S)
    region.network.links.heal_all()


async def all_restarted(region: SimRegion) -> None:
    await trio.sleep(LONG_S)
    for node in region.nodes.values():
        node.crash()
    for node in region.nodes.values():
        await node.is_gone()
    await trio.sleep(LONG_S)
    for node in region.nodes.values():
        node.start()


TROUBLES = [leader_suspended, nobody_leads]
TROUBLES += [
    pytest.param(trouble, marks=pytest.mark.nightly)
    for trouble in (idle, all_suspended, follower_cut_off, all_restarted)
]


@pytest.mark.slow
@pytest.mark.parametrize("suffer", TROUBLES)
def test_first_request_afterwards_is_carried_out_at_every_node(
    suffer: Callable[[SimRegion], Awaitable[None]], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first attempt must succeed, because the client's retries would hide a rejection."""
    refused: list[RunningTime] = []

    def check(command: Command, now: RunningTime) -> None:
        try:
            check_age(command, now)
        except KmsError:
            refused.append(RunningTime(now - command.asked))
            raise

    monkeypatch.setattr(apply, "check_age", check)

    async def body(region: SimRegion) -> None:
        await suffer(region)
        await region.until(lambda: len(region.serving()) == len(region.nodes))

        async def use(caller: Caller) -> bool:
            for node in caller.client.nodes:
                await caller.client.ask(wire.CreateKeyRequest(), at=node, seconds=5)
            return True

        assert await used(SimClient("c0", world_of(region)), use)

    in_region(body)
    assert refused == []
