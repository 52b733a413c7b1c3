"""Measures how an account that makes every kind of expensive call affects another. `ABUSE_SECONDS=120` runs it."""

import json
import os
import statistics
import subprocess
import sys
import time
from pathlib import Path

import psutil
import pytest
import trio

from keycluster import KeyClient
from keycluster.cluster.types import ClusterTime
from tests.support.paths import SUPPORT
from tests.support.region.dev_region import DevRegion
from tests.support.token_issuer import AUDIENCE, URL, TokenIssuer, key_set

SECONDS = float(os.environ.get("ABUSE_SECONDS", "0"))
IDLE_SECONDS = SECONDS / 6
PAUSE_S = 0.01
FACTOR_MAX = 3.0
GROWTH_BYTES_MAX = 128 << 20
"""The limit on a node's memory growth. It is below the sum of the minimum cache sizes in docs/reference/limits.md."""
ABUSER, VICTIM = "222222222222", "333333333333"

pytestmark = pytest.mark.skipif(not SECONDS, reason="a measurement: ABUSE_SECONDS=120")


async def latencies(client: KeyClient, nodes: list[str], key: str, seconds: float) -> list[float]:
    """Encrypts at each node in turn, and writes once a second. A failed call raises."""
    taken, end, next_write = [], trio.current_time() + seconds, 0.0
    while (began := trio.current_time()) < end:
        await client.at(nodes[len(taken) % len(nodes)]).encrypt(key_id=key, plaintext=b"x" * 1024)
        taken.append(trio.current_time() - began)
        if began > next_write:
            await client.enable_key(key_id=key)
            next_write = began + 1
        await trio.sleep(PAUSE_S)
    return taken


def summary(taken: list[float]) -> str:
    p50, p99 = statistics.median(taken), percentile_99(taken)
    return f"p50 {p50 * 1000:.1f} ms, p99 {p99 * 1000:.1f} ms, longest {max(taken) * 1000:.0f} ms, {len(taken)} calls"


def percentile_99(taken: list[float]) -> float:
    return statistics.quantiles(taken, n=100)[98]


def refusals(region: DevRegion) -> list[str]:
    """Returns the victim's audit records that have an error. Its client would hide errors by retrying."""
    found = region.command("audit", "query", str(region.folder), "--caller", VICTIM, "--refused", "--json")
    assert found.returncode == 0, found.stderr
    return [json.loads(line)["errorCode"] for line in found.stdout.splitlines()]


@pytest.mark.timeout(SECONDS + 2 * IDLE_SECONDS + 300)
async def test_another_account_is_served_as_usual(region: DevRegion, tmp_path: Path) -> None:
    """There is no election or rejected call, memory is bounded, and Encrypt's p99 at most triples."""
    files = {account: tmp_path / f"{account}.json" for account in (ABUSER, VICTIM)}
    for account, file in files.items():
        created = region.command(
            "access-key", "create", "--endpoints", str(region.endpoints_file), "--account", account, "--save", str(file)
        )
        assert created.returncode == 0, created.stderr
    issuer, token = TokenIssuer(), tmp_path / "token"
    token.write_text(issuer.token(issuer.claims(ClusterTime(time.time_ns()))))
    nodes = region.nodes()
    names = [node.id for node in nodes]
    async with (
        KeyClient.from_endpoints(region.endpoints_file) as operator,
        KeyClient.from_endpoints(files[VICTIM]) as client,
    ):
        await operator.register_issuer(url=URL, audiences=[AUDIENCE], keys=key_set(issuer))
        key = (await client.create_key()).key_metadata.key_id
        idle = await latencies(client, names, key, IDLE_SECONDS)
        term, memory = (await operator.node_status()).term, [node.memory_bytes for node in nodes]
        program = (
            SUPPORT / "region/abusive_program.py",
            files[ABUSER],
            token,
            f"arn:aws:iam::{VICTIM}:role/api",
        )
        with subprocess.Popen(
            [sys.executable, *program], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        ) as abuser:
            try:
                assert await trio.to_thread.run_sync(abuser.stdout.readline) == "calling\n"
                cpu = [sum(psutil.Process(node.pid).cpu_times()[:2]) for node in nodes]
                beside = await latencies(client, names, key, SECONDS)
                cpu = [
                    sum(psutil.Process(node.pid).cpu_times()[:2]) - was for node, was in zip(nodes, cpu, strict=True)
                ]
                growth = [node.memory_bytes - before for node, before in zip(nodes, memory, strict=True)]
                print("\nthe abuser's calls:", abuser.communicate(timeout=60)[0])
            finally:
                abuser.kill()
        idle += await latencies(client, names, key, IDLE_SECONDS)  # Again, because the machine's speed drifts.
        elections = (await operator.node_status()).term - term
    region.stop()  # Delivers all records.
    print(f"Encrypt when idle: {summary(idle)}\nEncrypt beside the abuser: {summary(beside)}")
    print(f"elections: {elections}; memory growth in MiB: {[grown >> 20 for grown in growth]}")
    print(f"share of a core used by each node: {[round(used / SECONDS, 2) for used in cpu]}")
    assert elections == 0
    assert refusals(region) == []
    assert max(growth) < GROWTH_BYTES_MAX
    assert percentile_99(beside) < FACTOR_MAX * percentile_99(idle)
