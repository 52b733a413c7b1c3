"""While a link catches up, the other region learns nothing about a key that was never offered to it."""

import pytest

from keycluster.cluster.schema.keys.records import load_key
from keycluster.node.kms.upkeep.multi_region import messages
from keycluster.node.kms.upkeep.multi_region.messages import Exchange, KeyList, KeyMessage, ListKeys
from tests.support.node.kms.linked_regions import EAST, WEST, link, operator_of, running_region


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_a_listed_key_is_only_fetched_if_the_other_region_knows_its_lineage(tmp_path):
    async with running_region(tmp_path / EAST, EAST) as east, running_region(tmp_path / WEST, WEST) as west:
        async with operator_of(east) as client:
            known, unknown = [(await client.create_key(multi_region=True)).key_metadata.key_id for _ in range(2)]
        view, requested = east.node("n0").member.consensus.view, set()
        await east.until(lambda: load_key(view, known) is not None)
        listed = KeyList(((unknown, bytes(16)), (known, load_key(view, known).multi_region.lineage)), "")

        async def respond(link, payload):
            request = messages.decode(payload)
            if isinstance(request, ListKeys):
                return messages.encode(listed)
            requested.update(one.key_id for one in request.keys)
            return messages.encode(Exchange(tuple(KeyMessage(one.account, one.key_id) for one in request.keys)))

        west.node("n0").request_server.links.respond = respond
        await link(east, west)
        assert requested == {known}
