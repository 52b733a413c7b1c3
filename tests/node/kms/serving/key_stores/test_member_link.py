"""A node's link to a single HSM."""

import random
from dataclasses import replace
from pathlib import Path

import pytest
import trio

from keycluster.cluster.wire.hsm import GenerateRandom
from keycluster.node.common.hsm_protocol.link_client import LinkLost
from keycluster.node.kms.serving.key_stores.member_link import SILENCE_S_MAX, HsmAccess, LinkState, MemberLink
from tests.support.node.hsm.cluster_in_process import hsm_cluster
from tests.support.node.kms.serving.key_stores.relay import Relay

ROUNDS = 8  # trio wakes two tasks in either order.


@pytest.mark.slow
async def test_silent_link_that_ends_is_only_lost(tmp_path: Path) -> None:
    """The caller that awaits a response learns of the loss in the same step as the task that maintains the link."""
    async with hsm_cluster(tmp_path) as cluster, trio.open_nursery() as nursery:
        relay = Relay(cluster.members[0].address)
        member = replace(cluster.members[0], address=await nursery.start(relay.run))
        access = HsmAccess(member, cluster.tenant_ca, cluster.client, cluster.password)
        link = MemberLink(access, network=cluster.environment.network, jitter=random.Random(1), moved=lambda: None)
        nursery.start_soon(link.run)

        async def ask() -> None:
            with pytest.raises(LinkLost):
                await link.ask_all([GenerateRandom(1)], request_ids=[b""], deadline=trio.current_time() + 5)

        for _ in range(ROUNDS):
            await cluster.until(lambda: link.state is LinkState.READY and link._link is not None)
            relay.stall()
            async with trio.open_nursery() as asking:
                asking.start_soon(ask)
                await trio.sleep(SILENCE_S_MAX + 0.01)
                assert link._link is not None
                link._link.lose("it broke")
            relay.go_on()
        nursery.cancel_scope.cancel()
