"""Concurrent commands share a batch, and no command waits long for others."""

import pytest
import trio

from keycluster.node.common.concurrency.actors import Mailbox
from keycluster.node.kms.upkeep.consensus.commit_delay import (
    CONCURRENT_MIN,
    DELAY_S_MAX,
    DELAY_S_PER_COMMAND,
    CommitDelay,
)


async def after_load(*, batch, in_flight=0):
    """Returns a queue and its `CommitDelay`, whose last batch had `batch` commands, with `in_flight` before them."""
    queue, earlier = Mailbox(capacity=1_000), iter([in_flight])
    delay = CommitDelay(queue, in_flight=lambda: next(earlier, 0))
    for number in range(batch):
        queue.tell(number)
    assert await timed(delay) == (list(range(batch)), 0)
    return queue, delay


async def timed(delay):
    began = trio.current_time()
    return await delay.next_batch(), pytest.approx(trio.current_time() - began)


async def trickle(queue, every_s):
    for number in range(1_000):
        queue.tell(number)
        await trio.sleep(every_s)


async def test_a_few_concurrent_commands_are_not_delayed(autojump_clock):
    queue, delay = await after_load(batch=CONCURRENT_MIN - 1)
    queue.tell("alone")
    assert await timed(delay) == (["alone"], 0)


async def test_a_batch_starts_as_soon_as_it_has_as_many_commands_as_were_in_flight(autojump_clock, nursery):
    queue, delay = await after_load(batch=2, in_flight=6)
    nursery.start_soon(trickle, queue, 0.0005)
    assert await timed(delay) == (list(range(8)), 7 * 0.0005)


async def test_new_commands_do_not_extend_the_delay(autojump_clock, nursery):
    queue, delay = await after_load(batch=500)
    nursery.start_soon(trickle, queue, 0.3 * DELAY_S_MAX)
    assert await timed(delay) == ([0, 1, 2, 3], DELAY_S_MAX)


async def test_only_the_first_command_after_a_burst_is_delayed(autojump_clock):
    queue, delay = await after_load(batch=CONCURRENT_MIN)
    queue.tell("first")
    assert await timed(delay) == (["first"], CONCURRENT_MIN * DELAY_S_PER_COMMAND)
    queue.tell("second")
    assert await timed(delay) == (["second"], 0)
