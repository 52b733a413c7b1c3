"""Measures what constant, ordinary use costs a region: memory, disk writes, and its buckets' bytes and requests.

The *reference company* has 10,000 keys, and makes 200 calls and one new role session a second in one account. A fifth
of its keys and calls are in a custom key store. It has three nodes, two HSM nodes with automatic backups, and MinIO.

It needs root, because a node and an HSM node each get a loop device.
"""

import json
import os
import subprocess
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import replace
from functools import partial
from itertools import accumulate
from pathlib import Path
from random import Random
from typing import Any

import boto3
import psutil
import pytest
import trio

from keycluster import KeyClient
from keycluster.client.credentials import Credentials
from keycluster.client.endpoints import read_endpoints
from keycluster.node.hsm.token.interface import TokenKind
from tests.support.identity_machine import trust_policy
from tests.support.integrations.minio import Minio, minio_server, use_variables
from tests.support.memory.probed import probed
from tests.support.policy_region import allow, policy
from tests.support.region.archived_region import ArchivedRegion
from tests.support.region.callers import ROOT
from tests.support.region.closed_loop import calls_a_second
from tests.support.region.hsm_site import TENANT, HsmSite
from tests.support.region.mixed_clients import CALL_ERRORS, error_code

SECONDS = int(os.environ.get("COMPANY_SECONDS", "0"))
KEYS = int(os.environ.get("KEYCLUSTER_KEYS", "10000"))
CALLS_A_SESSION, ACTIVE_S = 200, 10
"""Each session opens its own connection, and spreads its calls over this time."""
SESSION_S = 900
"""The shortest lifetime, so that sessions expire as fast as they begin during most of the run."""
HSM_SHARE = 0.2
BOTO3_EVERY = 20
"""One in this many sessions uses the AWS API. boto3 would need a core of its own for all."""
ACTIVE_SESSIONS_MAX = 100
NODES, BUCKETS = ("n1", "n2", "n3"), ("archive", "trail", "hsm-backups")
TABLE_ROWS, DAY_S = 12, 86_400
SESSION_REQUESTS_A_DAY_MAX = 30_000
"""A tenth of the requests that a segment for each session would cause."""

type Disks = dict[str, Callable[[], int]]

pytestmark = [
    pytest.mark.skipif(not SECONDS, reason="a measurement: COMPANY_SECONDS=3600"),
    pytest.mark.timeout(2 * SECONDS + 900),
]


@pytest.fixture
def minio(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Minio]:
    with minio_server(tmp_path, *BUCKETS) as server:
        use_variables(monkeypatch, server.variables)
        yield server


@contextmanager
def own_disk(directory: Path) -> Iterator[Callable[[], int]]:
    """Mounts an empty ext4 file system, and yields a function that returns the bytes written to its device.

    Linux's counter for a process is over three times too high: it charges a whole large folio for each synced block.
    """
    directory.mkdir(parents=True)
    image = directory.with_suffix(".ext4")
    image.touch()
    subprocess.run(["mkfs.ext4", "-q", "-E", "lazy_itable_init=0,lazy_journal_init=0", image, "16G"], check=True)
    subprocess.run(["mount", "-o", "loop", image, directory], check=True)
    try:
        (directory / "lost+found").rmdir()
        device = directory.stat().st_dev
        counters = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat")
        yield lambda: 512 * int(counters.read_text().split()[6])
    finally:
        subprocess.run(["umount", "--lazy", directory], check=True)
        image.unlink()


@pytest.fixture
def disks(tmp_path: Path) -> Iterator[Disks]:
    with own_disk(tmp_path / "region" / NODES[0]) as of_node, own_disk(tmp_path / "a") as of_hsm:
        yield {NODES[0]: of_node, "hsm-a": of_hsm}


class Company:
    def __init__(self, region: ArchivedRegion) -> None:
        self.region = region
        self.outcomes = Counter[str]()
        self._random, self._boto3 = Random(0), boto3.Session()
        self._keys: list[str] = []
        self._cumulative_weights: list[float] = []

    async def found(self) -> None:
        await self.region.found()
        await self.region.grow(NODES[1])
        # The real caches take hours to fill. The last node is a control: it has the leak tests' caches, which are full
        # at once, so any growth of it has another cause.
        with probed(has_small_caches=True):
            await self.region.grow(NODES[2])
        self.endpoints = read_endpoints(self.region.endpoints)
        async with self.region.client() as client:
            iam, trust = client.iam, trust_policy({"AWS": ROOT})
            self._role = (await iam.create_role(role_name="pod", assume_role_policy_document=trust)).role.arn
            await iam.put_role_policy(role_name="pod", policy_name="own", policy_document=policy(allow("kms:*")))
            await iam.create_user(user_name="agent")
            await iam.put_user_policy(user_name="agent", policy_name="own", policy_document=policy(allow("sts:*")))
            key = (await iam.create_access_key(user_name="agent")).access_key
        self._agent = Credentials(key.access_key_id, key.secret_access_key)

    async def create_keys(self, share: float, **fields: str) -> None:
        """Creates a share of the keys, which get the same share of the calls. Their use follows Zipf's law."""
        count = round(share * KEYS)

        async def create() -> None:
            self._keys.append((await client.create_key(**fields)).key_metadata.key_id)

        async with self.region.client() as client:
            await calls_a_second(create, count)
        weights = list(accumulate(1 / rank for rank in range(1, count + 1)))
        before = max(self._cumulative_weights, default=0)
        self._cumulative_weights += [before + share * weight / weights[-1] for weight in weights]

    def boto3(self, credentials: Credentials, token: str | None = None) -> Any:
        nodes = json.loads(self.region.endpoints.read_text())["regions"][self.endpoints.region]["nodes"]
        return self._boto3.client(
            "kms",
            region_name=self.endpoints.region,
            endpoint_url=self._random.choice(nodes)["aws"],
            aws_access_key_id=credentials.access_key_id,
            aws_secret_access_key=credentials.secret_access_key,
            aws_session_token=token,
        )

    async def run(self) -> None:
        """Starts a session each second. The sessions make calls only if there are keys."""
        active, began = trio.Semaphore(ACTIVE_SESSIONS_MAX), trio.current_time()

        async def session(number: int) -> None:
            try:
                await self._run_session(agent, number)
            except CALL_ERRORS as error:
                self.outcomes[error_code(error)] += 1
            finally:
                active.release()

        async with KeyClient(replace(self.endpoints, credentials=self._agent)) as agent, trio.open_nursery() as nursery:
            for number in range(SECONDS):
                await trio.sleep_until(began + number + self._random.random())
                await active.acquire()
                nursery.start_soon(session, number)

    async def _run_session(self, agent: KeyClient, number: int) -> None:
        role = {"role_arn": self._role, "role_session_name": f"pod-{number}", "duration_seconds": SESSION_S}
        issued = (await agent.sts.assume_role(**role)).credentials
        credentials = Credentials(issued.access_key_id, issued.secret_access_key)
        self.outcomes["sessions"] += 1
        if not self._keys:
            return
        if number % BOTO3_EVERY == 0:
            with closing(self.boto3(credentials, issued.session_token)) as kms:
                await self._make_calls(partial(trio.to_thread.run_sync, _boto3_round_trip, kms))
        else:
            endpoints = replace(self.endpoints, credentials=credentials)
            async with KeyClient(endpoints, az=self._random.choice(endpoints.nodes).az) as client:
                await self._make_calls(partial(_native_round_trip, client))

    async def _make_calls(self, round_trip: Callable[[str, dict[str, str]], Awaitable[None]]) -> None:
        keys = self._random.choices(self._keys, cum_weights=self._cumulative_weights, k=CALLS_A_SESSION // 2)
        began = trio.current_time()
        for number, key in enumerate(keys):
            await trio.sleep_until(began + ACTIVE_S * number / len(keys))
            await round_trip(key, {"row": self._random.randbytes(8).hex()})
            self.outcomes["calls"] += 2


async def _native_round_trip(client: KeyClient, key: str, context: dict[str, str]) -> None:
    generated = await client.generate_data_key(key_id=key, key_spec="AES_256", encryption_context=context)
    decrypted = await client.decrypt(ciphertext_blob=generated.ciphertext_blob, encryption_context=context)
    is_same = decrypted.plaintext == generated.plaintext
    assert is_same


def _boto3_round_trip(kms: Any, key: str, context: dict[str, str]) -> None:
    generated = kms.generate_data_key(KeyId=key, KeySpec="AES_256", EncryptionContext=context)
    kms.decrypt(CiphertextBlob=generated["CiphertextBlob"], EncryptionContext=context)


def read_counters(minio: Minio, disks: Disks, processes: dict[str, psutil.Process]) -> dict[str, float]:
    counters: dict[str, float] = {}
    for bucket in BUCKETS:
        sizes = minio.sizes(bucket)
        counters[f"{bucket}: requests"] = minio.requests(bucket)
        counters[f"{bucket}: objects"], counters[f"{bucket}: MB"] = len(sizes), sum(sizes.values()) / 1e6
    for name, process in processes.items():  # The counter includes the helper processes that have exited.
        counters[f"{name}: CPU seconds"] = sum(process.cpu_times()[:4])
    return counters | {f"{name}: MB written": written() / 1e6 for name, written in disks.items()}


async def print_memory(processes: dict[str, psutil.Process], outcomes: Counter[str]) -> None:
    print(f"\nMiB resident\n{'minute':>7}{'calls':>9}", *(f"{name:>7}" for name in (*processes, "helper")))
    began = trio.current_time()
    for row in range(TABLE_ROWS + 1):
        helper = 0  # The largest of the short-lived helper processes since the last row.
        while trio.current_time() < began + row * SECONDS / TABLE_ROWS:
            with suppress(psutil.NoSuchProcess):
                helper = max([helper, *(one.memory_info().rss for one in processes[NODES[0]].children())])
            await trio.sleep(1)
        sizes = *(process.memory_info().rss for process in processes.values()), helper
        minute = (trio.current_time() - began) / 60
        print(f"{minute:>7.0f}{outcomes['calls']:>9,}", *(f"{size / 2**20:>7.1f}" for size in sizes), flush=True)


async def measure(company: Company, minio: Minio, disks: Disks, hsms: dict[str, int]) -> dict[str, float]:
    """Runs the load, and returns each counter's growth a day. That leaves out the first quarter, as a warm-up."""
    pids = {name: company.region.pid(name) for name in NODES} | hsms
    processes = {name: psutil.Process(pid) for name, pid in pids.items()}
    async with trio.open_nursery() as nursery:
        nursery.start_soon(company.run)
        nursery.start_soon(print_memory, processes, company.outcomes)
        await trio.sleep(SECONDS / 4)
        before, began = read_counters(minio, disks, processes), time.monotonic()
    after, days = read_counters(minio, disks, processes), (time.monotonic() - began) / DAY_S
    daily = {name: (after[name] - before[name]) / days for name in after}
    print(dict(company.outcomes), "\na day:", *(f"\n{name:<24}{value:>12,.0f}" for name, value in daily.items()))
    return daily


def new_region(directory: Path) -> ArchivedRegion:
    return ArchivedRegion(directory / "region", "s3://archive/kms", settings='[audit]\nobjects = "s3://trail/kms"\n')


async def test_the_whole_load(tmp_path: Path, minio: Minio, disks: Disks) -> None:
    (tmp_path / "passphrase").write_text("a long passphrase")
    with probed(has_small_caches=False) as probes, new_region(tmp_path) as region, ExitStack() as stack:
        company, site = Company(region), HsmSite(tmp_path, TokenKind.SOFTWARE, stack)
        await company.found()
        _, store = site.create_store(region.endpoints, company.boto3(company.endpoints.credentials))
        await company.create_keys(1 - HSM_SHARE)
        await company.create_keys(HSM_SHARE, origin="AWS_CLOUDHSM", custom_key_store_id=store)
        site.run(f"backup new-key --shares 2/3 --shares-to shares {TENANT}")
        site.run(f"backup enable s3://hsm-backups/hsm {TENANT}")
        await measure(company, minio, disks, {f"hsm-{name}": process.pid for name, process in site.nodes.items()})
        for name, size in probes.ask("caches")[f"node.{region.pid(NODES[0])}"].items():
            print(f"{NODES[0]}, {name}: {size / 2**20:.1f} MiB")
        print(f"an HSM backup: {max(minio.sizes('hsm-backups').values()) / 1e6:.1f} MB")
        region.run("backup", "create", "region.backup")
        print(f"a snapshot: {(region.folder / 'region.backup').stat().st_size / 1e6:.1f} MB")
    assert company.outcomes["calls"] >= 0.99 * SECONDS * CALLS_A_SESSION


async def test_sessions_alone(tmp_path: Path, minio: Minio, disks: Disks) -> None:
    with new_region(tmp_path) as region:
        company = Company(region)
        await company.found()
        daily = await measure(company, minio, disks, {})
    assert company.outcomes["sessions"] >= 0.99 * SECONDS
    assert 0 < daily["archive: requests"] <= SESSION_REQUESTS_A_DAY_MAX
