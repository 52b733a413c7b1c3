"""Two simulated regions on one network, and their operators' actions."""

from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from typing import Final

import trio

from keycluster.client.credentials import Credentials
from keycluster.client.endpoints import Endpoints, NodeAddress, split_address
from keycluster.client.key_client import KeyClient
from keycluster.cluster.schema.limits import DAY
from keycluster.cluster.wire.errors import KmsError
from keycluster.simulations.region.clients import client_environment
from keycluster.simulations.region.faults.link_faults import LinkName
from keycluster.simulations.region.region import ACCESS_KEY, ACCOUNT, FIRST_SITE, TOO_LATE, SimRegion, Site
from keycluster.simulations.sides import links_between
from keycluster.simulations.workload.api_client import ApiClient, NativeApiClient

SITES: Final = (FIRST_SITE, Site("eu-west-1", "e", 1))
POLL_S: Final = 0.1


class RegionPair:
    """Two regions, which `link` links."""

    def __init__(self, regions: Sequence[SimRegion]) -> None:
        self.regions = regions
        self.wire, self.network = regions[0].wire, regions[0].network

    def other(self, region: SimRegion) -> SimRegion:
        return self.regions[1 - self.regions.index(region)]

    def links_from(self, region: SimRegion) -> list[LinkName]:
        """Returns the network links from this region's nodes to the other's."""
        return links_between(list(region.nodes), list(self.other(region).nodes))

    def all_links(self) -> list[LinkName]:
        return [link for region in self.regions for link in self.links_from(region)]

    async def link(self) -> None:
        """Links the regions as their operators would, and returns once the link is active in both."""
        offers = {
            region: await region.operate(
                "OfferRegionLink", peer_region=self.other(region).site.region, accounts=(ACCOUNT,)
            )
            for region in self.regions
        }
        for region in self.regions:
            other = self.other(region)
            offer, fingerprint = offers[other].offer, offers[other].fingerprint
            await region.operate(
                "AcceptRegionLink", peer_region=other.site.region, offer=offer, fingerprint=fingerprint
            )
        await self.until_in_sync()

    async def until_in_sync(self) -> None:
        """Returns once both regions report an active link without lag."""
        for region in self.regions:
            while True:
                [link] = (await region.operate("ListRegionLinks")).links
                if link.state == "active" and not link.lag_seconds:
                    break
                await trio.sleep(POLL_S)

    async def let_days_pass(self, days: int) -> None:
        """Advances all wall clocks. Each operator confirms the new time, since nothing would be deleted otherwise."""
        self.wire.leapt_ns += days * DAY
        for region in self.regions:
            then = min(node.clock.wall() for node in region.nodes.values()) - DAY
            while _cluster_time(region) < then:  # noqa: ASYNC110  # No event signals this, so poll.
                await trio.sleep(POLL_S)
            with suppress(KmsError, *TOO_LATE):
                await region.operate("ConfirmTime")

    @asynccontextmanager
    async def open_clients(self, seed: str) -> AsyncIterator[Mapping[str, ApiClient]]:
        """Opens a client in each region. The result has them by region name."""
        async with AsyncExitStack() as stack:
            yield {
                region.site.region: NativeApiClient(await stack.enter_async_context(self._client(region, seed)))
                for region in self.regions
            }

    def _client(self, region: SimRegion, seed: str) -> KeyClient:
        name = client_name(region)
        addresses = tuple(
            NodeAddress(node.name, node.config.az, *split_address(node.config.native.advertised))
            for node in region.nodes.values()
        )
        credentials = Credentials(ACCESS_KEY.access_key_id, ACCESS_KEY.secret)
        environment = client_environment(self.network.of(name), client_ca=region.client_ca, seed=f"{seed}/{name}")
        return KeyClient(Endpoints(region.site.region, addresses, credentials, ca_file=""), environment=environment)


def client_name(region: SimRegion) -> str:
    """Returns the name of the machine on which the region's client runs."""
    return f"client-{region.site.node_letter}"


def _cluster_time(region: SimRegion) -> int:
    """Returns the earliest cluster time of the serving nodes, or 0 if none serves."""
    times = [running.member.consensus.cluster_time() for node in region.serving() if (running := node.running)]
    return min((time or 0 for time in times), default=0)
