"""A request at the AWS API outlasts a change of leader, and a node that stays without a lease refuses at once."""

import pytest
import trio

from keycluster.cluster.types import Instant
from keycluster.node.common.server_limits import ServerLimits
from keycluster.node.kms.serving.api.dispatch import NOT_SERVING_TEXT
from keycluster.node.kms.serving.api.lease_wait import LEASE_WAIT_SECONDS, POLL_SECONDS, LeaseWait
from tests.support.node.kms.serving.api.aws_clients import Response, connected, http, sign
from tests.support.node.kms.serving.api.region import ServingRegion
from tests.support.simulations.region.quiet_region import in_region

ELECTION_SECONDS = 0.6
DATA_AND_READ = pytest.mark.parametrize(
    ("operation", "body"), [("GenerateRandom", {"NumberOfBytes": 1}), ("ListKeys", {})]
)


@pytest.fixture
def region() -> ServingRegion:
    region = ServingRegion()
    region.applied.serving = False
    return region


async def timed(region: ServingRegion, operation: str = "ListKeys", body: dict | None = None) -> tuple[Response, float]:
    began = trio.current_time()
    async with connected(region) as client:
        response = await client.post(operation, body or {})
        return response, trio.current_time() - began


async def elect(region: ServingRegion, meanwhile=lambda: None) -> None:
    await trio.sleep(ELECTION_SECONDS)
    meanwhile()
    region.applied.serving = True
    region.applied.last_lease_expiry += 1


@DATA_AND_READ
async def test_request_is_served_after_each_election(
    region: ServingRegion, autojump_clock, nursery, operation: str, body: dict
) -> None:
    for _ in range(2):
        region.applied.serving = False
        nursery.start_soon(elect, region)
        response, seconds = await timed(region, operation, body)
        assert response.status == 200
        assert seconds == pytest.approx(ELECTION_SECONDS, abs=2 * POLL_SECONDS)
        await trio.sleep(LEASE_WAIT_SECONDS)


@DATA_AND_READ
async def test_access_key_that_was_revoked_meanwhile_is_refused(
    region, autojump_clock, nursery, operation: str, body: dict
) -> None:
    nursery.start_soon(elect, region, lambda: region.change_access_key(active=False))
    response, _ = await timed(region, operation, body)
    assert response.code == "UnrecognizedClientException"


@DATA_AND_READ
async def test_node_that_stays_without_a_lease_refuses_at_once(
    region: ServingRegion, autojump_clock, operation: str, body: dict
) -> None:
    for expected in (LEASE_WAIT_SECONDS, 0):
        response, seconds = await timed(region, operation, body)
        assert (response.status, response.json["message"]) == (500, NOT_SERVING_TEXT)
        assert seconds == pytest.approx(expected, abs=2 * POLL_SECONDS)


async def test_requests_wait_again_after_a_lease_that_none_of_them_saw(
    region: ServingRegion, autojump_clock, nursery
) -> None:
    assert (await timed(region))[0].status == 500
    region.applied.last_lease_expiry += 1
    nursery.start_soon(elect, region)
    assert (await timed(region))[0].status == 200


@pytest.mark.slow
def test_every_process_waits_once_after_each_lease_although_no_request_saw_it() -> None:
    async def body(region) -> None:
        survivor, *others = region.nodes.values()
        await region.until(lambda: len(survivor.servers) == 2)
        await trio.sleep(1)
        for _ in range(2):
            for node in others:
                node.pause()
            await region.until(lambda: not survivor.serves)
            assert [server.aws.waits_for_lease() for server in survivor.servers] == [True, True]
            await trio.sleep(LEASE_WAIT_SECONDS)
            assert [server.aws.waits_for_lease() for server in survivor.servers] == [False, False]
            for node in others:
                node.resume()
            await region.until(lambda: survivor.serves)
            await trio.sleep(0.1)

    in_region(body, processes=2)


async def test_pipelined_requests_are_refused_at_once(region: ServingRegion, autojump_clock) -> None:
    async with connected(region) as client:
        began = trio.current_time()
        await client.raw.send(2 * http(sign("ListKeys")))
        assert (await client.response()).status == 500
        assert trio.current_time() - began < POLL_SECONDS


async def test_request_is_authenticated_after_the_wait(region: ServingRegion, autojump_clock, nursery) -> None:
    """A former leader doesn't know cluster time, and a stale state may lack the access key."""
    time, region.applied.time = region.applied.time, None
    region.change_access_key(active=False)

    def catch_up() -> None:
        region.applied.time = time
        region.change_access_key(active=True)

    nursery.start_soon(elect, region, catch_up)
    assert (await timed(region))[0].status == 200


async def test_node_that_is_stopping_responds_at_once(region: ServingRegion, autojump_clock, nursery) -> None:
    async def stop() -> None:
        await trio.sleep(0.1)
        await region.aws_server.drain(0)

    nursery.start_soon(stop)
    response, seconds = await timed(region)
    assert response.status == 500
    assert seconds == pytest.approx(0.1, abs=2 * POLL_SECONDS)


@pytest.mark.parametrize(("bytes_max", "status"), [(10_000, 200), (1_000, 500)])
async def test_waiting_requests_count_as_buffered(autojump_clock, nursery, bytes_max: int, status: int) -> None:
    region = ServingRegion(limits=ServerLimits(unauthenticated_buffer_bytes_max=bytes_max))
    region.applied.serving = False
    nursery.start_soon(elect, region)
    async with connected(region) as client:
        assert (await client.post("ListKeys", b"{}" + 900 * b" ")).status == status
        assert region.aws_server.buffer_budget.unauthenticated_count == 0


async def test_connection_that_is_evicted_as_the_wait_ends_leaves_nothing_buffered(autojump_clock) -> None:
    region = ServingRegion(limits=ServerLimits(unauthenticated_max=1))
    region.applied.serving = False
    request = http(sign("ListKeys"))

    async def end_after_the_eviction() -> None:
        with trio.CancelScope(shield=True):
            await trio.sleep(1)

    region.aws_server.lease_wait.wait = end_after_the_eviction
    async with connected(region) as client:
        await client.raw.send(request + request[:50])
        await trio.sleep(0.5)
        assert region.aws_server.buffer_budget.count > 0
        async with connected(region):
            await trio.sleep(1)
    assert region.aws_server.buffer_budget.count == 0


async def test_only_one_of_the_waiting_requests_polls(autojump_clock) -> None:
    polls = []
    shared = LeaseWait(lambda: bool(polls.append(trio.current_time())))
    async with trio.open_nursery() as nursery:
        for _ in range(100):
            assert shared.has_time_left(Instant(0))
            nursery.start_soon(shared.wait)
    assert 100 < len(polls) < 500 + 2 * LEASE_WAIT_SECONDS / POLL_SECONDS


async def test_all_requests_go_on_together_even_if_the_polling_one_was_cancelled(autojump_clock, nursery) -> None:
    leases, released = [], []
    shared = LeaseWait(lambda: bool(leases))

    async def request(patience: float) -> None:
        with trio.move_on_after(patience):
            await shared.wait()
            released.append(trio.current_time())

    async def busy_loop() -> None:
        while len(released) < 50:
            await trio.lowlevel.checkpoint()
            autojump_clock.jump(0.001)

    assert shared.has_time_left(Instant(0))
    for patience in (0.1, *50 * [10]):
        nursery.start_soon(request, patience)
        await trio.sleep(0.001)
    await trio.sleep(ELECTION_SECONDS)
    leases.append(1)
    await busy_loop()
    assert max(released) < 0.051 + ELECTION_SECONDS + 2 * POLL_SECONDS


async def test_connection_is_not_closed_as_idle_while_its_request_waits(
    region: ServingRegion, autojump_clock, nursery
) -> None:
    async with connected(region) as client:
        await trio.sleep(ServerLimits().log_in_seconds - 0.1)
        nursery.start_soon(elect, region)
        assert (await client.post("ListKeys")).status == 200
