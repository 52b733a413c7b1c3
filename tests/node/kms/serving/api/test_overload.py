"""A node refuses an account's requests once they keep waiting for too long, and goes on serving as many as it can."""

from collections import Counter
from contextlib import AsyncExitStack

import pytest
import trio

from keycluster.cluster.wire.frames import DEADLINE_MS_MAX, Request, decode_failure, encode_requests
from keycluster.node.kms.serving.api.overload import (
    BATCH_REQUESTS_MIN,
    REFUSALS_IN_A_ROW,
    MissedDeadlines,
    Overloads,
    can_retry,
)
from tests.support.node.kms.serving.api.region import ServingRegion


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


@pytest.mark.parametrize(
    ("deadlines_ms", "waited", "expected"),
    [([10_000, DEADLINE_MS_MAX], 0.5, True), ([10_000, 2_900], 0.0, False), ([3_400], 0.5, False)],
)
def test_every_call_of_a_batch_needs_time_for_a_retry(deadlines_ms, waited, expected):
    batch = [Request(1, "Encrypt", deadline_ms, None, {}) for deadline_ms in deadlines_ms]
    assert can_retry(batch, waited=waited) is expected


@pytest.mark.parametrize(
    ("size", "deadline_ms", "are_refused"),
    [(BATCH_REQUESTS_MIN, 10_000, True), (BATCH_REQUESTS_MIN - 1, 10_000, False), (BATCH_REQUESTS_MIN, 3_000, False)],
)
async def test_only_large_batches_with_time_to_retry_are_refused(mock_clock, size, deadline_ms, are_refused):
    region, codes, executed = ServingRegion(), Counter(), []
    route = region.dispatch.native_routes["GenerateRandom"]
    handler = route.handler

    def slow(*arguments):
        executed.append(mock_clock.jump(0.0009))
        return handler(*arguments)

    async def call_without_a_pause(client):
        in_a_row = 0
        for _ in range(12):
            batch = [
                client.request("GenerateRandom", {"NumberOfBytes": 1}, deadline_ms=deadline_ms) for _ in range(size)
            ]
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
    assert ("ThrottlingException" in codes) is are_refused
    assert codes["served"] == len(executed) > codes.total() / 4
    server, refused = region.native_server, codes["ThrottlingException"]
    assert codes["served"] + refused == codes.total()
    assert server.gate.refusals["ThrottlingException"] == refused
    assert server.counts.refused["GenerateRandom", "ThrottlingException"] == refused


async def test_requests_whose_deadlines_have_passed_are_refused(mock_clock):
    region, executed = ServingRegion(), []
    route = region.dispatch.native_routes["GenerateRandom"]
    handler = route.handler
    route.handler = lambda *arguments: executed.append(mock_clock.jump(0.06)) or handler(*arguments)
    async with region.connect(region.native_server) as client:
        await client.log_in()
        deadlines_ms = [*12 * [500], 10_000]
        batch = [client.request("GenerateRandom", {"NumberOfBytes": 1}, deadline_ms=ms) for ms in deadlines_ms]
        await client.send(encode_requests(batch))
        replies = await client.replies(len(batch))
    codes = [decode_failure(replies[one.id].body).code if replies[one.id].failed else "served" for one in batch]
    assert codes == [*9 * ["served"], *3 * ["ThrottlingException"], "served"]
    assert len(executed) == 10


def test_requests_may_wait_for_their_whole_deadline_unless_one_has_just_missed_it():
    missed = MissedDeadlines()
    assert missed.deadline_ms_needed(came=0, now=1) == 1_000
    missed.note_refusal(999, came=0, now=1)
    assert missed.deadline_ms_needed(came=19, now=20) == 1_998
    missed.note_refusal(1_500, came=19, now=20)
    assert missed.deadline_ms_needed(came=21, now=22) == 1_000


def test_missed_deadline_does_not_shorten_much_longer_ones():
    missed = MissedDeadlines()
    missed.note_refusal(200, came=0, now=0.25)
    assert missed.deadline_ms_needed(came=1, now=1.125) == 250
    assert missed.deadline_ms_needed(came=1, now=1.75) == 750
