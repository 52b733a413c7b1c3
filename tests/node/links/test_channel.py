"""Requests between linked regions of complete nodes."""

import pytest

from tests.support.node.linked_regions import EAST, WEST, linked_regions, until_described
from tests.support.node.region_in_process import ACCOUNT

pytestmark = pytest.mark.slow


async def test_material_reaches_the_linked_region(tmp_path):
    async def unwrap(link, payload):
        return link.region.encode() + link.unwrap(payload, account=ACCOUNT, binding=b"key")

    async with linked_regions(tmp_path) as (east, west):
        west.node("n0").request_server.links.respond = unwrap
        channel = east.node("n0").duties.links.open_channel(WEST)
        assert await channel.call(channel.link.wrap(b"!", account=ACCOUNT, binding=b"key")) == EAST.encode() + b"!"
        await channel.aclose()
        await until_described(east, lambda link: link.connected and link.state == "active")
