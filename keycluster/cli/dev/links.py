"""Links the regions of `keycluster dev` with each other, by the same calls that operators use."""

from collections.abc import Collection, Mapping, Sequence
from contextlib import AsyncExitStack
from itertools import permutations
from typing import Final

import trio

from keycluster import KeyClient, errors
from keycluster.cli.common.output import CommandFailed
from keycluster.cluster.schema.multi_region.links import LinkState

LINK_S_MAX: Final = 60.0
POLL_S: Final = 0.02


async def link_regions(clients: Mapping[str, KeyClient], *, new: Collection[str], account: str) -> None:
    """Links each `new` region with all others for `account`, and waits until those links are active. Idempotent.

    `clients` has an unopened operator's client for each region. Raises CommandFailed.
    """
    pairs = [(here, there) for here, there in permutations(clients, 2) if here in new or there in new]
    failure = f"their links aren't active within {LINK_S_MAX:.0f} s"
    async with AsyncExitStack() as stack:
        for client in clients.values():
            await stack.enter_async_context(client)
        with trio.move_on_after(LINK_S_MAX):
            try:
                await _link(clients, pairs, account)
            except (errors.KmsError, errors.KeyClientError) as error:
                failure = str(error)
            else:
                return
    raise CommandFailed(f"the regions can't be linked: {failure}")


async def _link(clients: Mapping[str, KeyClient], pairs: Sequence[tuple[str, str]], account: str) -> None:
    offers = {}
    for here, there in pairs:
        region_id = (await clients[there].node_status()).region_id
        links = (await clients[here].list_region_links()).links
        # If the user has deleted a region's directory, a new region has taken its name.
        if any(link.peer_region == there and link.peer_region_id not in (None, region_id) for link in links):
            await clients[here].remove_region_link(peer_region=there)
        offers[here, there] = await clients[here].offer_region_link(peer_region=there, accounts=(account,))
    for here, there in pairs:
        theirs = offers[there, here]
        await clients[here].accept_region_link(peer_region=there, offer=theirs.offer, fingerprint=theirs.fingerprint)
    for here, there in pairs:
        while not await _is_active(clients[here], there):  # Another process has the state.
            await trio.sleep(POLL_S)


async def _is_active(client: KeyClient, region: str) -> bool:
    links = (await client.list_region_links()).links
    return any(link.peer_region == region and link.state == LinkState.ACTIVE for link in links)
