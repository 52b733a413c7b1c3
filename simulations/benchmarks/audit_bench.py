"""Measures the cost of auditing: a node that writes audit records and one that doesn't alternate under the same load.

Responses wait for a disk sync, so the same run also measures a plain 10 KB append and sync in the same directory.
"""

import os
import statistics
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Final

import trio

from keycluster import KeyClient
from keycluster.simulations.benchmarks.light import Load, connect, count_frame_replies, count_http_responses, drive
from keycluster.simulations.benchmarks.processes import Region, region
from keycluster.simulations.benchmarks.ready_made import aws_unit, logged_in, native_unit

APPENDED_BYTES: Final = 10_240
APPENDS: Final = 200
CALLS: Final = 64
TURNS: Final = 4
"""The number of times per round that the two nodes alternate. A shared CPU's speed varies by the second."""
WARM_UP_S: Final = 0.1
LEFT_BYTES: Final = 1 << 20
DELIVERED_S_MAX: Final = 60.0
PLAINTEXT: Final = b"x" * 1_024
UNRECORDED: Final = "keycluster.simulations.benchmarks.unrecorded"

Drive = Callable[[Region, str], float]


@dataclass(frozen=True, slots=True)
class AuditRow:
    """The median rates without and with auditing, and the median ratio of adjacent measurements."""

    what: str
    without_per_s: float
    with_per_s: float
    ratio: float
    aim: float


@dataclass(frozen=True, slots=True)
class AuditCost:
    rows: tuple[AuditRow, ...]
    sync_ms: float
    """The time for a plain 10 KB append and its sync."""
    calls_ms: float
    """The node's time for 64 calls through KeyClient. The targets assume a disk that syncs in less than a third of
    this."""
    answer_ms: float
    """The median latency at a fifth of the maximum rate."""
    answer_without_ms: float


def measure_audit(*, seconds: float, rounds: int, tell: Callable[[str], None]) -> dict[str, Any]:
    """Starts both nodes and runs the measurements."""
    with (
        tempfile.TemporaryDirectory(prefix="keycluster-bench-") as folder,
        region(Path(folder, "with"), nodes=1) as recorded,
        region(Path(folder, "without"), nodes=1, module=UNRECORDED) as free,
    ):
        keys = {one: trio.run(one.new_key) for one in (recorded, free)}
        rows = []
        for what, aim, measure in _loads(seconds / TURNS):
            tell(f"audit records, {what}")
            trio.run(_until_delivered, recorded)
            pairs = [(measure(free, keys[free]), measure(recorded, keys[recorded])) for _ in range(rounds * TURNS)]
            rows.append(
                AuditRow(
                    what,
                    statistics.median(without for without, _ in pairs),
                    statistics.median(kept for _, kept in pairs),
                    statistics.median(kept / without for without, kept in pairs),
                    aim,
                )
            )
        rate = rows[0].with_per_s
        tell("audit records, one call after the other")
        trio.run(_until_delivered, recorded)
        answers = [
            [trio.run(_answer_ms, one, keys[one], rate / 5, seconds / TURNS) for one in (free, recorded)]
            for _ in range(rounds * TURNS)
        ]
        cost = AuditCost(
            tuple(rows),
            sync_ms=_sync_ms(Path(folder)),
            calls_ms=CALLS / rate * 1_000,
            answer_ms=statistics.median(kept for _, kept in answers),
            answer_without_ms=statistics.median(without for without, _ in answers),
        )
    return asdict(cost)


def _loads(seconds: float) -> Iterator[tuple[str, float, Drive]]:
    def client(one: Region, key_id: str) -> float:
        return trio.run(_client_rate, one, key_id, seconds)

    def native(one: Region, key_id: str) -> float:
        endpoints, node = one.endpoints(), one.first_node()
        load = Load(
            native_unit("Encrypt", key_id),
            count_frame_replies,
            connections=64,
            in_flight=1,
            seconds=seconds,
            warm_up_seconds=WARM_UP_S,
        )
        access_key_id, secret = endpoints["access_key_id"], endpoints["secret_access_key"]
        return drive(load, [logged_in(node["native"], access_key_id, secret) for _ in range(load.connections)])

    def aws(one: Region, key_id: str) -> float:
        endpoints, address = one.endpoints(), str(one.first_node()["aws"]).removeprefix("http://")
        unit = aws_unit(address, key_id, endpoints["access_key_id"], endpoints["secret_access_key"])
        load = Load(unit, count_http_responses, connections=16, in_flight=1, seconds=seconds, warm_up_seconds=WARM_UP_S)
        return drive(load, [connect(address, tls=False) for _ in range(load.connections)])

    yield f"KeyClient, {CALLS} calls in flight", 0.55, client
    yield "native API, 64 connections", 0.7, native
    yield "AWS API, 16 connections", 0.75, aws


async def _until_delivered(one: Region) -> None:
    """Waits until the previous load's audit files are delivered. Another process packs them, which would slow the next
    load."""
    async with KeyClient.from_endpoints(one.endpoints_file) as client:
        with trio.move_on_after(DELIVERED_S_MAX):
            # The node is another process, so poll.
            while ((await client.node_status()).audit_bytes or 0) > LEFT_BYTES:  # noqa: ASYNC110
                await trio.sleep(0.2)


async def call_rate(call: Callable[[], Awaitable[object]], tasks: int, seconds: float) -> float:
    """Returns the calls per second that `tasks` concurrent loops complete."""
    count = 0

    async def again_and_again() -> None:
        nonlocal count
        while True:
            await call()
            count += 1

    began = trio.current_time()
    with trio.move_on_after(seconds):
        async with trio.open_nursery() as nursery:
            for _ in range(tasks):
                nursery.start_soon(again_and_again)
    return count / (trio.current_time() - began)


async def _client_rate(one: Region, key_id: str, seconds: float) -> float:
    async with KeyClient.from_endpoints(one.endpoints_file) as client:
        return await call_rate(lambda: client.encrypt(key_id=key_id, plaintext=PLAINTEXT), CALLS, seconds)


async def _answer_ms(one: Region, key_id: str, rate: float, seconds: float) -> float:
    """Returns the median latency of calls that start at `rate` per second."""
    times: list[float] = []
    async with KeyClient.from_endpoints(one.endpoints_file) as client, trio.open_nursery() as nursery:

        async def call() -> None:
            began = trio.current_time()
            await client.encrypt(key_id=key_id, plaintext=PLAINTEXT)
            times.append(trio.current_time() - began)

        begins = trio.current_time()
        for number in range(int(rate * seconds)):
            await trio.sleep_until(begins + number / rate)
            nursery.start_soon(call)
    return statistics.median(times) * 1_000


def _sync_ms(folder: Path) -> float:
    times = []
    descriptor = os.open(folder / "bare", os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
    try:
        for _ in range(APPENDS):
            began = time.perf_counter()
            os.write(descriptor, bytes(APPENDED_BYTES))
            os.fdatasync(descriptor)
            times.append(time.perf_counter() - began)
    finally:
        os.close(descriptor)
    return statistics.median(times) * 1_000
