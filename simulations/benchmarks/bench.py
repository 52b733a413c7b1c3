"""`keycluster test bench`: measures a node's performance on this machine, as ratios to baselines from the same run.

A *bare server* has the same streams, frames and cryptography as a node, but no login, lease, lookup, limits or audit
gate. It and a real node run in separate processes and alternate under the same lightweight client, so that noise
affects both alike. Only ratios within one run are meaningful.
"""

import statistics
import tempfile
from collections.abc import Callable, Iterable, Iterator
from dataclasses import asdict, dataclass
from itertools import cycle
from pathlib import Path
from typing import Any

import trio

from keycluster import KeyClient
from keycluster.simulations.benchmarks import client_yardstick
from keycluster.simulations.benchmarks.audit_bench import call_rate, measure_audit
from keycluster.simulations.benchmarks.light import Load, connect, count_frame_replies, count_http_responses, drive
from keycluster.simulations.benchmarks.policy_bench import measure_policies
from keycluster.simulations.benchmarks.processes import BareServers, Region, bare_servers, region, resident_mib
from keycluster.simulations.benchmarks.ready_made import aws_unit, logged_in, native_unit, signing_key, today
from keycluster.simulations.benchmarks.store_bench import measure_store

Tell = Callable[[str], None]


@dataclass(frozen=True, slots=True)
class LoadShape:
    """A load pattern: the number of connections, of units in flight on each, and of requests per unit."""

    name: str
    connections: int
    in_flight: int
    per_unit: int = 1


SHAPES = (LoadShape("1x64", 1, 64), LoadShape("64x1", 64, 1), LoadShape("1x2, 64 a frame", 1, 2, per_unit=64))
FEW_KEYS = 100
AWS_SHAPE = LoadShape("16x1", 16, 1)


@dataclass(frozen=True, slots=True)
class Row:
    """Compares a measurement with its baseline: both median rates, and the median ratio of back-to-back runs."""

    what: str
    yardstick_per_s: float | None
    measured_per_s: float
    ratio: float | None
    aim: float | None


@dataclass(frozen=True, slots=True)
class BenchOptions:
    seconds: float = 2.0
    rounds: int = 3
    keys: int = 10_000


def run_bench(options: BenchOptions, tell: Tell) -> dict[str, Any]:
    """Runs all measurements and returns the data that --json prints. `tell` is called with the name of each
    measurement."""
    rows: list[Row] = []
    with tempfile.TemporaryDirectory(prefix="keycluster-bench-") as folder, region(Path(folder, "one"), nodes=1) as one:
        rows += _apis(one, options, tell)
        tell("KeyClient")
        rows.append(_client(options))
    with tempfile.TemporaryDirectory(prefix="keycluster-bench-") as folder, region(Path(folder, "r"), nodes=3) as three:
        few = trio.run(_with_keys, three, FEW_KEYS, options, tell)
        tell("CreateKey, three nodes")
        rows += trio.run(_create_keys, three, options)
        many = trio.run(_with_keys, three, options.keys, options, tell)
    audit = measure_audit(seconds=options.seconds, rounds=options.rounds, tell=tell)
    store = measure_store(seconds=options.seconds, rounds=options.rounds, tell=tell)
    policies = measure_policies(seconds=options.seconds, rounds=options.rounds, tell=tell, grants=options.keys)
    many_keys = {"few": few, "many": many}
    return {
        "rows": [asdict(row) for row in rows],
        "many_keys": many_keys,
        "audit": audit,
        "key_store": store,
        "policies": policies,
    }


def _apis(one: Region, options: BenchOptions, tell: Tell) -> Iterator[Row]:
    endpoints, node = one.endpoints(), one.first_node()
    access_key_id, secret = endpoints["access_key_id"], endpoints["secret_access_key"]
    key_id = trio.run(one.new_key)
    with bare_servers(signing_key=signing_key(secret, today())) as bare:
        for operation in ("Encrypt", "GenerateDataKey"):
            for shape in SHAPES:
                # "door" means API. These labels appear in --json output and must not change.
                tell(f"{operation}, native door, {shape.name}")
                load = _load(shape, native_unit(operation, key_id, requests=shape.per_unit), options)
                yield _compare(
                    f"{operation}, native door, {shape.name}",
                    lambda load=load: drive(load, [connect(bare.native, tls=True) for _ in range(load.connections)]),  # type: ignore[misc]
                    lambda load=load: drive(  # type: ignore[misc]
                        load, [logged_in(node["native"], access_key_id, secret) for _ in range(load.connections)]
                    ),
                    options,
                    aim=0.6 if shape.per_unit == 1 else None,
                )
        tell("Encrypt, AWS door")
        yield _aws(bare, one, key_id, options)


def _aws(bare: BareServers, one: Region, key_id: str, options: BenchOptions) -> Row:
    endpoints = one.endpoints()
    address = str(one.first_node()["aws"]).removeprefix("http://")

    def drive_at(target: str) -> float:
        unit = aws_unit(target, key_id, endpoints["access_key_id"], endpoints["secret_access_key"])
        load = _load(AWS_SHAPE, unit, options, http=True)
        return drive(load, [connect(target, tls=False) for _ in range(load.connections)])

    return _compare(
        f"Encrypt, AWS door, {AWS_SHAPE.name}",
        lambda: drive_at(bare.aws),
        lambda: drive_at(address),
        options,
        aim=0.5,
    )


def _load(shape: LoadShape, unit: bytes, options: BenchOptions, *, http: bool = False) -> Load:
    return Load(
        unit=unit,
        count=count_http_responses if http else count_frame_replies,
        requests_per_unit=shape.per_unit,
        connections=shape.connections,
        in_flight=shape.in_flight,
        seconds=options.seconds,
    )


def _compare(
    what: str,
    yardstick: Callable[[], float],
    measured: Callable[[], float],
    options: BenchOptions,
    *,
    aim: float | None,
) -> Row:
    pairs = [(yardstick(), measured()) for _ in range(options.rounds)]
    return Row(
        what,
        statistics.median(first for first, _ in pairs),
        statistics.median(second for _, second in pairs),
        statistics.median(second / first for first, second in pairs),
        aim,
    )


def _client(options: BenchOptions) -> Row:
    async def measure() -> client_yardstick.Yardstick:
        return await client_yardstick.measure(tasks=64, seconds=options.seconds, rounds=options.rounds)

    result = trio.run(measure)
    return Row(
        "KeyClient, 64 tasks, on the bare server",
        statistics.median(result.plain_client),
        statistics.median(result.key_client),
        result.ratio,
        0.6,
    )


async def _create_keys(three: Region, options: BenchOptions) -> list[Row]:
    rows = []
    async with KeyClient.from_endpoints(three.endpoints_file) as client:
        for tasks in (1, 64):
            rate = await call_rate(client.create_key, tasks, options.seconds * 2)
            rows.append(Row(f"CreateKey, three nodes, {tasks} at once", None, rate, None, None))
    return rows


async def _with_keys(three: Region, wanted: int, options: BenchOptions, tell: Tell) -> dict[str, Any]:
    """Measures memory, restart time and rates with `wanted` keys."""
    async with KeyClient.from_endpoints(three.endpoints_file) as client:
        keys = await grow_to(client, wanted, tell)
    tell(f"restart with {len(keys):,} keys")
    await trio.to_thread.run_sync(three.stop)
    restart_s = await trio.to_thread.run_sync(three.start)
    async with KeyClient.from_endpoints(three.endpoints_file) as client:
        await use_each(client, keys)
        chosen = cycle(keys)
        describe = await call_rate(lambda: client.describe_key(key_id=next(chosen)), 64, options.seconds)
        encrypt = await call_rate(
            lambda: client.encrypt(key_id=next(chosen), plaintext=b"x" * 1024), 64, options.seconds
        )
    return {
        "keys": len(keys),
        "resident_mib": round(resident_mib(three.first_node()["pid"]), 1),
        "restart_s": round(restart_s, 2),
        "describe_per_s": round(describe),
        "encrypt_per_s": round(encrypt),
    }


async def grow_to(client: KeyClient, wanted: int, tell: Tell) -> list[str]:
    keys = await _list(client)
    tell(f"{max(0, wanted - len(keys)):,} more keys")
    missing = iter(range(wanted - len(keys)))

    async def create() -> None:
        for _ in missing:
            await client.create_key(timeout=60)

    async with trio.open_nursery() as nursery:
        for _ in range(64):
            nursery.start_soon(create)
    return await _list(client)


async def use_each(client: KeyClient, keys: Iterable[str]) -> None:
    """Encrypts once with each key to warm the cache of the client's node."""
    left = iter(keys)

    async def use() -> None:
        for key in left:
            await client.encrypt(key_id=key, plaintext=b"x")

    async with trio.open_nursery() as nursery:
        for _ in range(64):
            nursery.start_soon(use)


async def _list(client: KeyClient) -> list[str]:
    return [str(entry.key_id) async for page in client.paginate(client.list_keys, limit=1000) for entry in page.keys]
