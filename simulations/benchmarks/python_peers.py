"""The part of `keycluster test bench --peers` that calls three nodes of Keycluster and of Vault from Python.

Values have 32 bytes. Vault is called at its active node, with `http.client` on a kept connection, which is faster than
its client library. All of its nodes have the fastest election timing that it allows.
"""

import asyncio
import base64
import http.client
import json
import os
import signal
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final

from keycluster import KeyClient, SyncKeyClient
from keycluster.client.errors import KeyclusterError
from keycluster.simulations.benchmarks.processes import REGION, Region, region
from keycluster.simulations.benchmarks.servers import ServerFailed
from keycluster.simulations.benchmarks.vault import Vault, vault_cluster

NODES: Final = 3
VALUE: Final = bytes(range(32))
VAULT_BATCH: Final = 250
WARM_UP_S: Final = 0.3
WATCH_S: Final = 5.0
"""The least time for which calls continue after a kill. A follower's outage may begin only when its lease ends."""
OUTAGE_S_MAX: Final = 60.0
RETRY_S: Final = 0.005

_Load = Callable[[float], float]
"""Runs for about the given seconds, and returns the values encrypted per second."""


@dataclass(frozen=True, slots=True)
class ClientComparison:
    """Values per second, and their ratio in the same round, as medians over all rounds."""

    load: str
    baseline: str
    per_s: float
    baseline_per_s: float
    ratio: float


@dataclass(frozen=True, slots=True)
class Outage:
    """The longest time without a successful Encrypt at a follower, after the leader was killed once."""

    server: str
    seconds: float


def compare_from_python(
    program: str, *, seconds: float, rounds: int, tell: Callable[[str], None]
) -> tuple[list[ClientComparison], list[Outage]]:
    """Raises `ServerFailed`."""
    tell("starting three nodes of each")
    with (
        tempfile.TemporaryDirectory(prefix="keycluster-bench-") as folder,
        region(Path(folder, "region"), nodes=NODES) as ours,
        vault_cluster(program, Path(folder, "vault"), nodes=NODES) as vaults,
    ):
        try:
            with SyncKeyClient.from_endpoints(ours.endpoints_file) as client:
                key = client.create_key().key_metadata.key_id
                vaults[0].post("transit/keys/key")
                with closing(_VaultClient(_active_first(vaults)[0])) as vault:
                    tell("from Python, one call after another")
                    one = partial(_repeat, partial(client.encrypt, key_id=key, plaintext=VALUE), 1)
                    rows = _compare(
                        "SyncKeyClient.encrypt", one, {"Vault": partial(_repeat, vault.encrypt, 1)}, seconds, rounds
                    )
                    tell("from Python, many values")
                    baselines: dict[str, _Load] = {
                        f"Vault, batches of {VAULT_BATCH}": partial(_repeat, vault.encrypt_batch, VAULT_BATCH),
                        "KeyClient.map": lambda seconds: asyncio.run(_map_async(ours, key, seconds)),
                    }
                    rows += _compare(
                        "SyncKeyClient.map", partial(_map_blocking, client, key), baselines, seconds, rounds
                    )
                tell("killing the leaders")
                return rows, [_our_outage(ours, client, key), _vault_outage(vaults)]
        except KeyclusterError as error:
            raise ServerFailed(f"a request to Keycluster failed: {error!r}") from None


def _compare(
    name: str, load: _Load, baselines: dict[str, _Load], seconds: float, rounds: int
) -> list[ClientComparison]:
    loads = (load, *baselines.values())
    for one in loads:
        one(WARM_UP_S)
    ours, *others = zip(*([one(seconds) for one in loads] for _ in range(rounds)), strict=True)
    return [
        ClientComparison(
            name,
            baseline,
            statistics.median(ours),
            statistics.median(theirs),
            statistics.median(first / second for first, second in zip(ours, theirs, strict=True)),
        )
        for baseline, theirs in zip(baselines, others, strict=True)
    ]


def _items(seconds: float) -> Iterator[dict[str, bytes]]:
    """Yields at least one item, and more until the time is over."""
    end = time.perf_counter() + seconds
    yield {"plaintext": VALUE}
    while time.perf_counter() < end:
        yield {"plaintext": VALUE}


def _repeat(call: Callable[[], object], values_per_call: int, seconds: float) -> float:
    began, count = time.perf_counter(), 0
    for _ in _items(seconds):
        call()
        count += values_per_call
    return count / (time.perf_counter() - began)


def _map_blocking(client: SyncKeyClient, key: str, seconds: float) -> float:
    began, count = time.perf_counter(), 0
    for result in client.map(client.encrypt, _items(seconds), key_id=key):
        if isinstance(result, Exception):
            raise result
        count += 1
    return count / (time.perf_counter() - began)


async def _map_async(ours: Region, key: str, seconds: float) -> float:
    async with KeyClient.from_endpoints(ours.endpoints_file) as client:
        began, count = time.perf_counter(), 0
        async for result in client.map(client.encrypt, _items(seconds), key_id=key):
            if isinstance(result, Exception):
                raise result
            count += 1
        return count / (time.perf_counter() - began)


class _VaultClient:
    def __init__(self, vault: Vault) -> None:
        self._vault = vault
        self._connection = http.client.HTTPSConnection(vault.address, context=vault.tls, timeout=OUTAGE_S_MAX)

    def close(self) -> None:
        self._connection.close()

    def encrypt(self) -> str:
        return str(self._post({"plaintext": base64.b64encode(VALUE).decode()})["ciphertext"])

    def encrypt_batch(self) -> list[str]:
        batch = [{"plaintext": base64.b64encode(VALUE).decode()} for _ in range(VAULT_BATCH)]
        return [result["ciphertext"] for result in self._post({"batch_input": batch})["batch_results"]]

    def _post(self, body: object) -> Any:
        try:
            self._connection.request(
                "POST", "/v1/transit/encrypt/key", json.dumps(body), {"X-Vault-Token": self._vault.token}
            )
            response = self._connection.getresponse()
            content = response.read()
        except (OSError, http.client.HTTPException) as error:
            self._connection.close()
            raise ServerFailed(f"a request to Vault failed: {error!r}") from None
        if response.status != http.client.OK:
            raise ServerFailed(f"a request to Vault failed with HTTP {response.status}")
        return json.loads(content)["data"]


def _active_first(vaults: Sequence[Vault]) -> list[Vault]:
    return sorted(vaults, key=lambda vault: not vault.get("sys/leader").get("is_self"))


def _our_outage(ours: Region, client: SyncKeyClient, key: str) -> Outage:
    name = client.node_status().leader
    leader, follower, *_ = sorted(ours.endpoints()["regions"][REGION]["nodes"], key=lambda node: node["id"] != name)
    if leader["id"] != name:
        raise ServerFailed("Keycluster has no leader")
    return _outage("Keycluster", leader["pid"], partial(client.at(follower["id"]).encrypt, key_id=key, plaintext=VALUE))


def _vault_outage(vaults: Sequence[Vault]) -> Outage:
    leader, follower, *_ = _active_first(vaults)
    with closing(_VaultClient(follower)) as client:
        return _outage(leader.name, leader.pids[0], client.encrypt)


def _outage(server: str, leader_pid: int, encrypt: Callable[[], object]) -> Outage:
    encrypt()
    os.kill(leader_pid, signal.SIGKILL)
    killed_at = served_at = time.perf_counter()
    longest = 0.0
    while served_at < killed_at + WATCH_S:
        if time.perf_counter() > served_at + OUTAGE_S_MAX:
            raise ServerFailed(f"{server} doesn't recover from the loss of its leader")
        try:
            encrypt()
        except KeyclusterError, ServerFailed:
            time.sleep(RETRY_S)
        else:
            now = time.perf_counter()
            longest, served_at = max(longest, now - served_at), now
    return Outage(server, longest)
