"""Runs simulated clients against a simulated region."""

from collections.abc import Awaitable, Callable

from keycluster.client.credentials import Credentials
from keycluster.node.kms.config import NodeConfig
from keycluster.simulations.region.clients import ClientWorld, SimClient
from keycluster.simulations.region.region import ACCESS_KEY, REGION, SimRegion
from keycluster.simulations.workload.step_context import Caller


def nodes_of(region: SimRegion) -> dict[str, NodeConfig]:
    return {str(name): node.config for name, node in region.nodes.items()}


def world_of(region: SimRegion, seed: str = "s") -> ClientWorld:
    return ClientWorld(
        network=region.network,
        wire=region.wire,
        client_ca=region.client_ca,
        credentials=Credentials(ACCESS_KEY.access_key_id, ACCESS_KEY.secret),
        region=REGION,
        nodes=lambda: nodes_of(region),
        seed=seed,
    )


async def used(client: SimClient, use: Callable[[Caller], Awaitable[object]]) -> object:
    """Runs `use` in one lifetime of the client, and returns its result."""
    given: list[object] = []

    async def main(caller: Caller) -> None:
        given.append(await use(caller))

    await client.live(main)
    return given[0] if given else None
