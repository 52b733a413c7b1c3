"""A closed-loop load for measurements: each caller sends its next request as soon as it gets a response."""

import time
from collections.abc import Awaitable, Callable, Iterator

import trio

from keycluster import KeyClient
from keycluster.simulations.benchmarks.processes import Region, processor_seconds
from keycluster.simulations.benchmarks.ready_made import PLAINTEXT

CALLERS = 64
CALLS_A_ROUND = 10_000


async def new_key(node: Region) -> str:
    async with KeyClient.from_endpoints(node.endpoints_file) as client:
        return (await client.create_key()).key_metadata.key_id


async def calls_a_second(call: Callable[[], Awaitable[object]], count: int) -> float:
    left = iter(range(count))

    async def caller() -> None:
        for _ in left:
            await call()

    began = time.monotonic()
    async with trio.open_nursery() as nursery:
        for _ in range(CALLERS):
            nursery.start_soon(caller)
    return count / (time.monotonic() - began)


async def a_round(client: KeyClient, keys: Iterator[str], pid: int) -> tuple[float, float]:
    """Returns the Encrypt calls per second, and the node's CPU time per call."""
    used = processor_seconds(pid)
    rate = await calls_a_second(lambda: client.encrypt(key_id=next(keys), plaintext=PLAINTEXT), CALLS_A_ROUND)
    return rate, (processor_seconds(pid) - used) / CALLS_A_ROUND
