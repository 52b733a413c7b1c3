"""No client can delay other clients, or the node's heartbeats, by more than a little."""

from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from itertools import pairwise
from typing import Any

import pytest
import trio
import trio.testing

from keycluster.cluster.types import AccountId
from keycluster.cluster.wire.errors import DependencyTimeoutException, ThrottlingException
from keycluster.cluster.wire.frames import Refused, Welcome, decode_failure, encode_requests
from keycluster.cluster.wire.operations import CreateKeyRequest, DescribeKeyRequest, GenerateRandomRequest
from keycluster.node.common.server_limits import DEFAULT_LIMITS, ServerLimits
from keycluster.node.kms.serving.api.fair_scheduler import TURN_SECONDS, FairScheduler
from keycluster.node.kms.serving.api.native import SENT_AT_ONCE
from tests.support.node.kms.serving.api.region import ACCESS_KEY, SECRET, Client, KeptByHand, ServingRegion
from tests.support.node.kms.serving.api.turn_meter import TurnMeter

OTHER_ACCESS_KEY = "AKIAOTHEREXAMPLE0001"
LIST_SECONDS = 0.0028  # A page of 1,000 keys, measured.
RANDOM_SECONDS = 0.00002
RANDOM = GenerateRandomRequest(number_of_bytes=1)


class Metered:
    """A region whose handlers take time by a meter's clock."""

    def __init__(self, limits: ServerLimits = DEFAULT_LIMITS) -> None:
        self.region = ServingRegion(limits=limits)
        self.region.add_access_key(OTHER_ACCESS_KEY, SECRET.encode(), account=AccountId("999988887777"))
        self.meter = TurnMeter()
        self.region.dispatch.scheduler = FairScheduler(now=self.meter.now)
        self.takes("ListKeys", LIST_SECONDS)
        self.takes("PutKeyPolicy", LIST_SECONDS)
        self.takes("GenerateRandom", RANDOM_SECONDS)

    def takes(self, operation: str, seconds: float) -> None:
        route = self.region.dispatch.native_routes[operation]
        handler = route.handler

        def timed(*arguments: Any) -> Any:
            self.meter.spend(seconds)
            return handler(*arguments)

        route.handler = timed


@asynccontextmanager
async def logged_in(region: ServingRegion, access_key_id: str) -> AsyncIterator[Client]:
    async with region.connect(region.native_server) as client:
        welcome = await client.log_in(access_key_id=access_key_id)
        assert isinstance(welcome, Welcome), welcome
        yield client


@pytest.mark.parametrize(
    ("operation", "request_of"), [("ListKeys", {"Limit": 1_000}), ("PutKeyPolicy", {"KeyId": "k", "Policy": "{}"})]
)
async def test_costly_requests_of_one_receive_are_spread_over_turns(operation: str, request_of: object) -> None:
    """Heartbeats run in between, even for the largest batch that a connection may send."""
    metered = Metered()
    async with logged_in(metered.region, ACCESS_KEY) as client:
        with metered.meter.running():
            await client.send(encode_requests([client.request(operation, request_of) for _ in range(256)]))
            await client.replies(256)
    assert sum(metered.meter.by_turn) >= 256 * LIST_SECONDS
    assert metered.meter.longest <= TURN_SECONDS + LIST_SECONDS


@pytest.mark.slow
async def test_many_busy_connections_are_spread_over_turns() -> None:
    """Each sends its largest batch, and all become ready in the same turn."""
    metered = Metered()
    receive_seconds = 256 * RANDOM_SECONDS
    async with AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(logged_in(metered.region, ACCESS_KEY)) for _ in range(40)]
        with metered.meter.running():
            async with trio.open_nursery() as nursery:
                for client in clients:
                    requests = [client.request("GenerateRandom", RANDOM) for _ in range(256)]
                    nursery.start_soon(client.send, encode_requests(requests))
            for client in clients:
                await client.replies(256)
    assert metered.meter.longest <= TURN_SECONDS + receive_seconds + 1e-9


async def test_other_account_is_served_while_one_floods() -> None:
    """Its request isn't behind the 256 that came before it."""
    metered = Metered()
    async with logged_in(metered.region, ACCESS_KEY) as flood, logged_in(metered.region, OTHER_ACCESS_KEY) as other:
        with metered.meter.running():
            await flood.send(encode_requests([flood.request("ListKeys", {}) for _ in range(256)]))
            began = metered.meter.now()
            assert not (await other.ask("GenerateRandom", RANDOM)).failed
            assert not (await other.ask("ListKeys", {})).failed
            assert metered.meter.now() - began < 50 * LIST_SECONDS  # One a turn: streams take some turns as well.
            await flood.replies(256)


async def test_answers_that_piled_up_are_encoded_a_few_at_a_time(mock_clock: trio.testing.MockClock) -> None:
    """Responses pile up while a client doesn't read or another node's lease runs, then all become ready."""
    spool = KeptByHand()
    region = ServingRegion(spool=spool)
    passed = [0]
    async with logged_in(region, ACCESS_KEY) as client:
        await client.send(encode_requests([client.request("ListKeys", {}) for _ in range(100)]))
        while passed[-1] < 100:
            await trio.testing.wait_all_tasks_blocked()  # Meanwhile all others are ready.
            passed.append(region.gate.passed)
            spool.sync()
        await client.replies(100)
    assert max(after - before for before, after in pairwise(passed)) == SENT_AT_ONCE


async def test_answers_that_nobody_reads_count_as_in_flight(mock_clock: trio.testing.MockClock) -> None:
    """An account's unread responses are bounded across all of its connections."""
    spool = KeptByHand()
    region = ServingRegion(limits=ServerLimits(requests_in_flight_max=200, connection_requests_max=100), spool=spool)
    async with logged_in(region, ACCESS_KEY) as client, logged_in(region, ACCESS_KEY) as other:
        for asking in (client, other):
            await asking.send(encode_requests([asking.request("ListKeys", {}) for _ in range(40)]))
            await trio.testing.wait_all_tasks_blocked()
        assert region.native_server.in_flight.count == 50
        while spool.waiting:
            spool.sync()
            await trio.testing.wait_all_tasks_blocked()
        assert region.native_server.in_flight.count == 0


async def test_read_whose_turn_comes_after_the_lease_ended_reads_nothing() -> None:
    """Rule L3: the lease is checked when the read is carried out, not when the request arrives."""
    metered = Metered()
    region = metered.region
    key = region.add_key()
    asked = region.waiting("DescribeKey", DescribeKeyRequest(key_id=key.key_id))
    answers = []

    async def ask() -> None:
        answers.append(await region.dispatch.perform(*asked))

    def spend() -> None:
        metered.meter.spend(1.0)

    await region.dispatch.scheduler.run("a", spend)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(ask)
        await trio.lowlevel.checkpoint()
        region.applied.serving = False
        region.state.reads.clear()
    assert isinstance(answers[0].error, DependencyTimeoutException)
    assert region.state.reads == []


async def test_account_cannot_fill_the_native_server() -> None:
    """Connections beyond its quota are refused, retryably, and others get in as before."""
    region = Metered(ServerLimits(connections_max=8)).region
    async with logged_in(region, ACCESS_KEY), logged_in(region, ACCESS_KEY) as second:
        async with region.connect(region.native_server) as third:
            refused = await third.log_in()
            assert isinstance(refused, Refused)
            assert (refused.code, refused.retryable) == ("ThrottlingException", True)
            assert await third.is_closed()
        async with logged_in(region, OTHER_ACCESS_KEY) as other:
            assert not (await other.ask("GenerateRandom", RANDOM)).failed
        assert not (await second.ask("GenerateRandom", RANDOM)).failed
    async with logged_in(region, ACCESS_KEY), logged_in(region, ACCESS_KEY):
        assert region.native_server.connections.count == 2


async def test_account_cannot_fill_what_may_be_in_flight() -> None:
    """Its writes that wait are bounded over all of its connections; another account's are carried out."""
    region = Metered(ServerLimits(requests_in_flight_max=12, connection_requests_max=2)).region
    region.applied.hold = trio.Event()
    async with AsyncExitStack() as stack:
        greedy = [await stack.enter_async_context(logged_in(region, ACCESS_KEY)) for _ in range(3)]
        modest = await stack.enter_async_context(logged_in(region, OTHER_ACCESS_KEY))
        failures = []
        for client in greedy:
            await client.send(encode_requests([client.request("CreateKey", CreateKeyRequest()) for _ in range(2)]))
            await trio.testing.wait_all_tasks_blocked()
        assert region.native_server.in_flight.count == 3
        await modest.send(encode_requests([modest.request("CreateKey", CreateKeyRequest())]))
        await trio.testing.wait_all_tasks_blocked()
        region.applied.hold.set()
        [reply] = (await modest.replies(1)).values()
        assert not reply.failed
        for client in greedy:
            replies = (await client.replies(2)).values()
            failures += [decode_failure(reply.body).code for reply in replies if reply.failed]
        assert failures == ["ThrottlingException"] * 3
    assert region.native_server.in_flight.count == 0


def test_one_account_may_hold_what_a_large_client_needs() -> None:
    """A region with one account: a thousand connections, and as many requests in flight."""
    assert _how_many(lambda region: region.native_server.connections.recognise(trio.CancelScope(), "a")) >= 1_000
    assert _how_many(lambda region: region.native_server.in_flight.enter("a")) >= 1_024


def _how_many(enter: Callable[[ServingRegion], None]) -> int:
    region = ServingRegion()
    for count in range(5_000):
        try:
            enter(region)
        except ThrottlingException:
            return count
    return 5_000
