"""Measures Encrypt's latency from a process of its own, which shares no GIL with the test."""

import time
from concurrent.futures import Future, ProcessPoolExecutor
from pathlib import Path

import trio

from keycluster import KeyClient

RATE = 200


def start_probe(
    pool: ProcessPoolExecutor, endpoints: Path, node: str, seconds: float, *, stop_file: Path | None = None
) -> Future[float]:
    """Starts `RATE` calls a second at one node. The result is their p99, in seconds.

    The probe ends early when `stop_file` is created.
    """
    return pool.submit(trio.run, _probe, endpoints, node, seconds, stop_file)


async def _probe(endpoints: Path, node: str, seconds: float, stop_file: Path | None) -> float:
    latencies: list[float] = []
    async with KeyClient.from_endpoints(endpoints) as client:
        key, at_node = (await client.create_key()).key_metadata.key_id, client.at(node)

        async def call() -> None:
            begun = time.perf_counter()
            await at_node.encrypt(key_id=key, plaintext=b"x")
            latencies.append(time.perf_counter() - begun)

        async with trio.open_nursery() as nursery:
            start = trio.current_time()
            for number in range(int(seconds * RATE)):
                await trio.sleep_until(start + number / RATE)
                if stop_file is not None and stop_file.exists():
                    break
                nursery.start_soon(call)
    return sorted(latencies)[len(latencies) * 99 // 100]
