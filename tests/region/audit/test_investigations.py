"""Under every name by which a key's owner can know a caller, neither a search nor a report gives a false all-clear.

`KEYCLUSTER_SEED` chooses other chains.
"""

import os
import signal
import time
from random import Random
from typing import NamedTuple

import pytest
import trio

from keycluster.client.trail_search import search_trail
from keycluster.cluster.wire.errors import ValidationException
from keycluster.cluster.wire.trail import LookupEventsRequest
from keycluster.reports.access_reports import key_access
from tests.support.region.caller_chains import Chain, Tenants, random_steps
from tests.support.region.dev_region import dev_region, rounds
from tests.support.waiting import until

pytestmark = pytest.mark.nightly
SEED = int(os.environ.get("KEYCLUSTER_SEED", "1"))
CHAINS_A_ROUND = 5


class Call(NamedTuple):
    chain: Chain
    mark: str
    answered_at: float


async def search(tenants, name=None):
    request = LookupEventsRequest(key=tenants.key, operation="Decrypt", principal=name)
    return await search_trail(lambda _node: tenants.owner, request)


async def check_searches(tenants, call):
    for name in (*call.chain.names, *call.chain.unique_ids):
        result = await search(tenants, name)
        assert all(call.mark in event.cloud_trail_event for event in result.events), f"{name} finds another's call"
        assert not any(secret in event.cloud_trail_event for event in result.events for secret in call.chain.secrets)
        if not result.events and result.last.complete_until > call.answered_at:
            pytest.fail(f"{name} doesn't find the call of {call.chain}: {result.omissions} {result.completeness}")


async def check_reports(tenants, chain):
    for name in (*chain.names, *chain.unique_ids):
        try:
            report = await key_access(tenants.owner, tenants.key, action_names=["kms:Decrypt"], principal_filter=name)
        except ValidationException:
            assert name in chain.unique_ids
            continue
        # The owner can't list the sessions of a partner's role, so the report must name that account as not checked.
        is_unchecked = chain.account != tenants.account and any(chain.account in text for text in report.left_out)
        assert report.principals or report.paths or is_unchecked, f"{name} is cleared, in {chain}"


async def a_round(tenants, region, random, paused):
    nodes = [node.id for node in region.nodes()]
    chains = [await tenants.chain(random_steps(random), nodes) for _ in range(CHAINS_A_ROUND)]
    for role in (role for chain in chains for role in chain.roles if random.random() < 0.5):
        await tenants.distrust(role)
    calls = [Call(chain, await tenants.decrypt(chain, random.choice(nodes)), time.time()) for chain in chains[1:]]
    calls.append(Call(chains[0], await tenants.decrypt(chains[0], paused and paused.id), time.time()))

    async def names_paused_node():
        return (await search(tenants)).last.slowest_node == paused.id

    try:
        if paused:
            paused.signal(signal.SIGSTOP)
            await until(names_paused_node, every=1)
        for call in calls:
            await check_reports(tenants, call.chain)
            await check_searches(tenants, call)
    finally:
        if paused:
            paused.signal(signal.SIGCONT)
    return calls


async def investigate(region, random):
    async with Tenants(region, random) as tenants:
        await tenants.create_key()
        calls = []
        for number in range(rounds(12, 3)):
            calls += await a_round(tenants, region, random, random.choice(region.nodes()[1:]) if number % 2 else None)

        async def is_complete():
            return (await search(tenants)).last.complete_until > calls[-1].answered_at

        await until(is_complete, every=1)
        assert not (await search(tenants)).omissions
        for call in calls:
            await check_searches(tenants, call)


@pytest.mark.timeout(rounds(1_800, 400))
def test_a_caller_who_decrypted_is_found_and_never_cleared(tmp_path):
    with dev_region(tmp_path / "region") as region:
        trio.run(investigate, region, Random(SEED))
