"""A node refuses an account's requests once they keep waiting for too long, and goes on serving as many as it can."""

from collections import Counter
from contextlib import AsyncExitStack

import pytest
import trio

from keycluster.cluster.wire.frames import Request, decode_failure, encode_requests
from keycluster.node.api.overload import BATCH_REQUESTS_MIN, REFUSALS_IN_A_ROW, ConnectionShedding, Overloads
from tests.support.node.api.region import Region


def refusals(overloads, times, *, waited=0.2, account="a"):
    return [overloads.refuses(account, came=now - waited, now=now) for now in times]


def tenths(start, end):
    return [number / 10 for number in range(start, end)]


def test_a_burst_or_a_pause_refuses_nothing():
    assert not any(refusals(Overloads(), tenths(0, 10) + tenths(16, 25)))
    assert not any(refusals(Overloads(), 100 * [30.0], waited=30))
    assert not any(refusals(Overloads(), tenths(0, 50), waited=0.09))


def test_a_lasting_overload_refuses_its_own_accounts_batches_until_none_is_late():
    overloads = Overloads()
    refusals(overloads, tenths(0, 10))
    assert all(refusals(overloads, tenths(10, 19)))
    assert refusals(overloads, [1.8], account="other") == [False]
    assert refusals(overloads, [1.8], waited=0.02) == [False]
    assert all(refusals(overloads, tenths(18, 38), waited=0.05)), "the backlog has yet to drain"
    assert not any(refusals(overloads, tenths(39, 60), waited=0.05)), "the overload has ended"
    assert refusals(overloads, [6.0]) == [False]


@pytest.mark.parametrize("timeout_ms", [400, 10_000])
def test_a_call_is_refused_only_in_the_first_quarter_of_its_timeout(timeout_ms):
    """Retries compete with new calls, so without this rule an unlucky call would be refused until it timed out."""
    shedding = ConnectionShedding()

    def refuses(*shares_left):
        batch = [Request(1, "Encrypt", int(timeout_ms * share), None, {}) for share in shares_left]
        return shedding.refuses(batch, is_overloaded=True)

    assert refuses(1, 1)
    assert refuses(1, 0.8)
    assert not refuses(1, 0.7)
    assert not refuses(0.7, 0.7)
    assert refuses(1, 1)


@pytest.mark.parametrize("size", [BATCH_REQUESTS_MIN - 1, BATCH_REQUESTS_MIN])
async def test_only_large_batches_are_refused_and_their_connections_go_on(mock_clock, size):
    region, codes, executed = Region(), Counter(), []
    route = region.dispatch.native_routes["GenerateRandom"]
    handler = route.handler

    def slow(*arguments):
        executed.append(mock_clock.jump(0.0009))
        return handler(*arguments)

    async def call_without_a_pause(client):
        in_a_row = 0
        for _ in range(12):
            batch = [client.request("GenerateRandom", {"NumberOfBytes": 1}) for _ in range(size)]
            await client.send(encode_requests(batch))
            for reply in (await client.replies(len(batch))).values():
                codes[decode_failure(reply.body).code if reply.failed else "served"] += 1
            in_a_row = in_a_row + 1 if reply.failed else 0
            assert in_a_row <= REFUSALS_IN_A_ROW

    route.handler = slow
    async with AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(region.connect(region.native_server)) for _ in range(40)]
        for client in clients:
            await client.log_in()
        async with trio.open_nursery() as nursery:
            for client in clients:
                nursery.start_soon(call_without_a_pause, client)
    assert ("ThrottlingException" in codes) is (size == BATCH_REQUESTS_MIN)
    assert codes["served"] == len(executed) > codes.total() / 4
    server, refused = region.native_server, codes["ThrottlingException"]
    assert codes["served"] + refused == codes.total()
    assert server.gate.refusals["ThrottlingException"] == refused
    assert server.counts.refused["GenerateRandom", "ThrottlingException"] == refused
