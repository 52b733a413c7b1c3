"""Measures the archive's cost to a serving node, and the time and memory of a restore, with MinIO on this machine."""

import json
import os
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from statistics import median

import pytest

from keycluster.client.endpoints import read_endpoints
from keycluster.simulations.benchmarks.light import Load, count_frame_replies, drive
from keycluster.simulations.benchmarks.processes import processor_seconds
from keycluster.simulations.benchmarks.ready_made import PLAINTEXT, logged_in, native_unit
from tests.support.integrations.minio import minio_server, use_variables
from tests.support.processes import THIS_CHECKOUT
from tests.support.region.archived_region import FIRST, ArchivedRegion, until_archived
from tests.support.region.closed_loop import CALLERS, calls_a_second

pytestmark = [
    pytest.mark.skipif(not os.environ.get("KEYCLUSTER_MEASURE"), reason="a measurement: KEYCLUSTER_MEASURE=1"),
    pytest.mark.timeout(900),
    pytest.mark.usefixtures("minio"),
]
PLACE = "s3://backups/archive"
ROUNDS = int(os.environ.get("KEYCLUSTER_ROUNDS", "12"))
ENCRYPT_ROUNDS, ENCRYPT_S = 4 * ROUNDS, 0.35
KEYS_A_ROUND = 2_500
"""Enough for several segments, which the leader writes once a second."""
WRITES = int(os.environ.get("KEYCLUSTER_WRITES", "100000"))
TIME_NOISE, MEMORY_NOISE = 1.5, 1.25
PEAK_MEMORY = (
    "import resource, subprocess, sys; subprocess.run(sys.argv[1:], check=True); "
    "print(resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss)"
)
"""Runs a command from a small process, because a child's peak RSS starts at its parent's."""

Round = Callable[[ArchivedRegion], Awaitable[tuple[float, float]]]
"""Returns the calls per second, and the node's CPU time per call."""


@pytest.fixture
def minio(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    with minio_server(tmp_path, "backups") as server:
        use_variables(monkeypatch, server.variables)
        yield


async def compare(name: str, a_round: Round, count: int, without: ArchivedRegion, archived: ArchivedRegion) -> float:
    """Returns the median ratio of the rates. The regions take turns at going first."""
    taken: dict[ArchivedRegion, list[tuple[float, float]]] = {without: [], archived: []}
    for number in range(count):
        for region in (without, archived) if number % 2 else (archived, without):
            taken[region].append(await a_round(region))
    pairs = list(zip(taken[without], taken[archived], strict=True))
    rate, used = (median(on[figure] / off[figure] for off, on in pairs) for figure in (0, 1))
    off, on = (median(one[0] for one in rounds) for rounds in taken.values())
    print(f"\n{name}: {on:,.0f} a second with the archive and {off:,.0f} without; ", end="")
    print(f"{rate:.3f} of the rate, {used:.3f} of the node's CPU time per call", end="")
    return rate


async def test_the_archive_hardly_slows_a_node(tmp_path: Path) -> None:
    """Each region has one single-process node. The load has 64 calls in flight at the native API."""
    keys = {}

    async def encrypt(region: ArchivedRegion) -> tuple[float, float]:
        endpoints = read_endpoints(region.endpoints)
        address, secrets = f"{endpoints.nodes[0].host}:{endpoints.nodes[0].port}", endpoints.credentials
        sockets = [logged_in(address, secrets.access_key_id, secrets.secret_access_key) for _ in range(CALLERS)]
        unit, used = native_unit("Encrypt", keys[region]), processor_seconds(region.pid(FIRST))
        rate = drive(Load(unit, count_frame_replies, in_flight=1, seconds=ENCRYPT_S, warm_up_seconds=0), sockets)
        used = processor_seconds(region.pid(FIRST)) - used
        for one in sockets:
            one.close()
        return rate, used / ENCRYPT_S / rate

    async def create_key(region: ArchivedRegion) -> tuple[float, float]:
        async with region.client() as client:
            used = processor_seconds(region.pid(FIRST))
            rate = await calls_a_second(client.create_key, KEYS_A_ROUND)
            if region.place is not None:  # Otherwise the last segment would slow the other region's round.
                await until_archived(client)
            return rate, (processor_seconds(region.pid(FIRST)) - used) / KEYS_A_ROUND

    with ArchivedRegion(tmp_path / "without", None) as without, ArchivedRegion(tmp_path / "with", PLACE) as archived:
        for region in (without, archived):
            await region.found()
            async with region.client() as client:
                keys[region] = (await client.create_key()).key_metadata.key_id
                await client.encrypt(key_id=keys[region], plaintext=PLAINTEXT)
        encrypts = await compare("Encrypt", encrypt, ENCRYPT_ROUNDS, without, archived)
        creations = await compare("CreateKey", create_key, ROUNDS, without, archived)
    assert encrypts >= 0.97
    assert creations >= 0.9


def measure_restore(region: ArchivedRegion, name: str) -> tuple[float, float, int]:
    """Returns the seconds and the peak RSS in MiB of `region restore`, and the log index that it reached."""
    region.prepare(name)
    words = ("region", "restore", PLACE, *region.config(name), "--endpoints", f"{name}.json", *region.shares, "--json")
    began = time.monotonic()
    printed = subprocess.check_output([sys.executable, "-c", PEAK_MEMORY, *THIS_CHECKOUT, *words], cwd=region.folder)
    seconds = time.monotonic() - began
    result, _, peak_kib = printed.strip().rpartition(b"\n")
    return seconds, int(peak_kib) / 1024, json.loads(result)["LastIndex"]


async def test_a_restore_takes_linear_time_and_flat_memory(tmp_path: Path) -> None:
    """Each write is a CreateKey at a real node. A restore without any gives the fixed part of the time."""
    figures, written, snapshots = [], 0, set()
    with ArchivedRegion(tmp_path / "region", PLACE) as region:
        await region.found()
        region.run("account", "quota", "123456789012", "--keys", str(WRITES))
        for writes in (0, WRITES // 10, WRITES):
            async with region.client() as client:
                await calls_a_second(client.create_key, writes - written)
                archive, written = (await until_archived(client)).backups.archive, writes
            snapshots.add(archive.last_snapshot)
            seconds, peak_mib, index = measure_restore(region, f"after-{writes}")
            print(f"\n{writes:,} writes after the snapshot: {seconds:.1f} s, peak RSS {peak_mib:.0f} MiB", end="")
            assert index >= writes
            figures.append((seconds, peak_mib))
    assert len(snapshots) == 1
    (fixed_s, _), (few_s, few_mib), (many_s, many_mib) = figures
    assert many_s - fixed_s <= TIME_NOISE * 10 * (few_s - fixed_s)
    assert many_mib <= MEMORY_NOISE * few_mib
