"""Nodes with two processes each: both serve, neither serves stale state, and the second never outlives its member."""

import gzip
import json
import os
import random
import signal
import socket
import subprocess
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, closing, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

import apsw
import psutil
import pytest
import trio
import trio.testing

from keycluster import KeyClient
from keycluster.client.key_client import RegionOperations
from keycluster.cluster.schema.keys.records import key_row
from keycluster.cluster.schema.records import Table
from keycluster.cluster.store.database import PAGE_BYTES, WAL_PAGES_LARGE
from keycluster.simulations.benchmarks.ready_made import LogInRefused, logged_in
from tests.support import waiting
from tests.support.region.dev_region import REGION, DevRegion, dev_region, rounds
from tests.support.region.hosts import WAIT_S_MAX, Hosts
from tests.support.region.team import try_encrypt

pytestmark = [pytest.mark.nightly, pytest.mark.product_timing]

LEASE_S = 1.0
PAUSED_EVERY = 10


@pytest.fixture(scope="module")
def region(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DevRegion]:
    with dev_region(tmp_path_factory.mktemp("region") / "region", "--processes", "2") as running:
        yield running


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[Hosts]:
    """One node, `a1`, that isn't started yet. An account may have four connections to it."""
    hosts = Hosts(tmp_path)
    hosts.configure("a1", az="a", connections_max=16, processes=2)
    with (tmp_path / "a1" / "node.toml").open("a") as config:
        config.write("[audit]\ndeliver_seconds = 1\n")
    hosts.init("a1")
    yield hosts
    hosts.end()


@dataclass
class Server:
    """A request server, and a client that is connected to it."""

    node: str
    number: int
    pid: int
    client: KeyClient

    @property
    def at(self) -> RegionOperations:
        return self.client.at(self.node)


until = partial(waiting.until, seconds_max=WAIT_S_MAX, every=0.05)


async def is_idle_and_ready(at: RegionOperations) -> bool:
    """Whether the node serves and has no connection but the one for this request."""
    status = await at.node_status()
    servers = status.request_servers
    return status.serving and [(one.state, one.connections) for one in servers] in (
        [("ready", 1), ("ready", 0)],
        [("ready", 0), ("ready", 1)],
    )


@asynccontextmanager
async def servers_of(endpoints: Path, *nodes: str) -> AsyncIterator[list[Server]]:
    """Yields both servers of each node. A node's second connection goes to the process that has none."""
    async with AsyncExitStack() as stack:
        first = await stack.enter_async_context(KeyClient.from_endpoints(endpoints))
        for node in nodes:
            await until(partial(is_idle_and_ready, first.at(node)))
        second = await stack.enter_async_context(KeyClient.from_endpoints(endpoints))
        found = []
        for node in nodes:
            for client in (first, second):
                status = await client.at(node).node_status()
                pid = status.request_servers[status.answered_by - 1].pid
                found.append(Server(node, status.answered_by, pid, client))
        found.sort(key=lambda server: (server.node, server.number))
        assert [server.number for server in found] == [1, 2] * len(nodes)
        yield found


def all_servers(region: DevRegion):
    return servers_of(region.endpoints_file, *(node.id for node in region.nodes()))


@contextmanager
def paused(pid: int) -> Iterator[None]:
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGCONT)


def is_gone(pid: int) -> bool:
    try:
        return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


@pytest.mark.timeout(900)
async def test_a_disabled_key_works_at_no_request_server(region: DevRegion) -> None:
    """Every tenth round pauses one process, which may be a member's, so that a call is waiting when it resumes."""
    count, rng = rounds(1000, 30), random.Random(24)
    disabled, enabled = Counter[str](), Counter[str]()
    async with all_servers(region) as servers:
        key = (await servers[0].client.create_key()).key_metadata.key_id
        pauses = [server for _ in range(count // PAUSED_EVERY) for server in rng.sample(servers[1::2], 1)]
        pauses[2::3] = [rng.choice(servers[::2]) for _ in pauses[2::3]]
        for number in range(count):
            sleeper = pauses[number // PAUSED_EVERY] if number % PAUSED_EVERY == 0 else None
            writer = rng.choice([server for server in servers if sleeper is None or server.node != sleeper.node])
            async with trio.open_nursery() as nursery:
                with ExitStack() as pause:
                    if sleeper is not None:
                        pause.enter_context(paused(sleeper.pid))
                    await writer.at.disable_key(key_id=key)
                    for server in servers:
                        nursery.start_soon(try_encrypt, server.client, server.node, key, disabled)
                    if sleeper is not None:
                        await trio.testing.wait_all_tasks_blocked()
            await writer.at.enable_key(key_id=key)
            async with trio.open_nursery() as nursery:
                for server in servers:
                    nursery.start_soon(try_encrypt, server.client, server.node, key, enabled)
        for server in servers:
            assert (await server.at.node_status()).answered_by == server.number
    print(f"\n{count} rounds at 6 servers, {len(pauses)} pauses: disabled {dict(disabled)}, enabled {dict(enabled)}")
    assert disabled == {"DisabledException": 6 * count}
    assert enabled == {"success": 6 * count}


async def test_all_follow_new_domain_keys_and_certificates(region: DevRegion) -> None:
    async with all_servers(region) as servers:
        operator = servers[1].at
        key = (await operator.create_key()).key_metadata.key_id
        old = (await operator.encrypt(key_id=key, plaintext=b"old")).ciphertext_blob
        await operator.rotate_domain_key()

        async def is_sealed_anew() -> bool:
            rotation = await operator.describe_rotation()
            return len(rotation.domain_keys) == 2 and rotation.resealed_percent == 100

        await until(is_sealed_anew)
        for server in servers:
            made = (await server.at.create_key()).key_metadata.key_id
            new = (await server.at.encrypt(key_id=made, plaintext=b"new")).ciphertext_blob
            opened = [(await operator.decrypt(ciphertext_blob=blob)).plaintext for blob in (old, new)]
            assert opened == [b"old", b"new"]
        content, address = region.read(), region.node(servers[0].node).native

        def certificates() -> set[bytes]:
            with ExitStack() as stack:
                log_in = (address, content["access_key_id"], content["secret_access_key"])
                return {stack.enter_context(logged_in(*log_in)).getpeercert(binary_form=True) for _ in range(4)}

        async def all_show_another() -> bool:
            with suppress(LogInRefused, OSError):  # It was renewed during the handshake.
                return not certificates() & before
            return False

        before = certificates()
        await operator.renew_authorities(new_keys=True)
        await until(all_show_another)
        assert len(certificates()) == 1
        assert all(one.restarts == 0 for one in (await operator.node_status()).request_servers)


async def test_the_wal_starts_anew_under_the_views_of_other_processes(region: DevRegion) -> None:
    """Writes two to three times the WAL's target size. The file's size proves nothing, because it stays as large as it
    grew when a paused process last blocked it."""
    async with all_servers(region) as servers:
        at = servers[1].at
        key = (await at.create_key()).key_metadata.key_id
        wal, salts = region.node_folder(servers[1].node) / "data/state/state.db-wal", set()
        size_max = max(wal.stat().st_size, 1.2 * WAL_PAGES_LARGE * PAGE_BYTES)
        for number in range(WAL_PAGES_LARGE // 3):
            await at.update_key_description(key_id=key, description=str(number))
            with wal.open("rb") as file:
                # The salts in its header, which SQLite changes at each restart of the WAL.
                salts.add(file.read(24)[16:])
            assert wal.stat().st_size <= size_max
    assert len(salts) > 1


async def test_metrics_and_status_count_all_processes(region: DevRegion) -> None:
    node = region.nodes()[0]

    def metric(name: str) -> float:
        with build_opener(ProxyHandler({})).open(node.metrics, timeout=5) as answer:
            lines = answer.read().decode().splitlines()
        return next((float(line.split()[-1]) for line in lines if line.startswith(f"keycluster_{name} ")), 0)

    async def is_counted() -> bool:
        return metric('requests_total{api="native",code="",operation="GenerateRandom"}') == 10

    async with servers_of(region.endpoints_file, node.id) as servers:
        for server in servers * 5:
            await server.at.generate_random(number_of_bytes=1)
        await until(is_counted)
        assert metric('request_servers{state="ready"}') == metric('connections{api="native"}') == 2
    shown = json.loads(region.operate("status", "--json").stdout)["regions"][REGION]["nodes"][0]["request_servers"]
    assert [(one["number"], one["pid"]) for one in shown] == [(1, node.pid), (2, servers[1].pid)]
    table = region.operate("status").stdout.splitlines()
    heading, first_row = next(pair for pair in pairwise(table) if pair[0].startswith("REGION"))
    assert first_row[heading.index("PROCESSES") :].startswith("2  ")


async def test_a_node_joins_at_another_process(region: DevRegion) -> None:
    """An idle connection to each node's first process sends the next one to the second."""
    async with all_servers(region):
        pass
    with ExitStack() as stack:
        for node in region.nodes():
            host, port = node.native.split(":")
            stack.enter_context(socket.create_connection((host, int(port))))
        joined = region.admit_node("n4", "us-east-1a", "learner")
    region.forget_node("n4")
    assert joined.returncode == 0, joined.stderr


def delivered(hosts: Hosts, operation: str) -> Counter[str]:
    """Returns the number of delivered records for each incarnation."""
    files = (hosts.folder / "a1/data/objects").glob("AWSLogs/*/CloudTrail/**/*.json.gz")
    records = [record for file in files for record in json.loads(gzip.decompress(file.read_bytes()))["Records"]]
    return Counter(
        one["additionalEventData"]["keycluster"]["incarnation"] for one in records if one["eventName"] == operation
    )


def connection(hosts: Hosts) -> socket.socket:
    content = json.loads(hosts.endpoints.read_text())
    address = content["regions"]["on-prem-1"]["nodes"][0]["native"]
    return logged_in(address, content["access_key_id"], content["secret_access_key"])


def assert_three_more_may_connect(hosts: Hosts) -> None:
    """The account may have four connections and the operators' reserve one, including those of `servers_of`."""
    with connection(hosts), connection(hosts), connection(hosts), pytest.raises(LogInRefused, match="Throttl"):
        connection(hosts)


async def test_one_that_hangs_is_replaced_and_its_records_are_delivered(hosts: Hosts) -> None:
    hosts.start("a1")
    hosts.until_serves("a1", "voter")
    async with servers_of(hosts.endpoints, "a1") as (first, second):
        for server, count in ((first, 3), (second, 5)):
            for _ in range(count):
                await server.at.generate_random(number_of_bytes=1)
        with connection(hosts), connection(hosts), paused(second.pid):
            began = time.monotonic()
            for _ in range(5):
                await first.at.create_key()
            assert time.monotonic() - began < LEASE_S
            async with KeyClient.from_endpoints(hosts.endpoints) as newcomer:
                status = await newcomer.node_status()
            assert (status.answered_by, status.request_servers[1].state) == (1, "late")

            async def is_replaced() -> bool:
                now = (await first.at.node_status()).request_servers[1]
                return (now.state, now.restarts) == ("ready", 1)

            await until(is_replaced)
        assert is_gone(second.pid)
    async with servers_of(hosts.endpoints, "a1") as (_, third):
        for _ in range(7):
            await third.at.generate_random(number_of_bytes=1)

        async def are_delivered() -> bool:
            return sorted(delivered(hosts, "GenerateRandom").values()) == [3, 5, 7]

        await until(are_delivered)
        assert_three_more_may_connect(hosts)  # The killed process's connections no longer count.
    assert hosts.stop("a1") == 0
    assert is_gone(third.pid)
    assert hosts.log("a1").count("a request server hangs, and is killed") == 1


async def test_none_outlives_its_member_and_limits_count_over_all(hosts: Hosts) -> None:
    """That includes a paused process, which would otherwise resume with its lease."""
    hosts.start("a1")
    hosts.until_serves("a1", "voter")
    async with servers_of(hosts.endpoints, "a1") as (_, second):
        assert_three_more_may_connect(hosts)
        with paused(second.pid):
            hosts.kill("a1")
            hosts.start("a1")
            hosts.until_serves("a1", "voter")
            assert is_gone(second.pid)


async def test_a_damaged_row_that_only_another_process_reads_stops_the_node(hosts: Hosts) -> None:
    hosts.start("a1")
    hosts.until_serves("a1", "voter")
    async with servers_of(hosts.endpoints, "a1") as (first, second):
        key = (await first.at.create_key()).key_metadata.key_id
        with closing(apsw.Connection(str(hosts.folder / "a1/data/state/state.db"))) as state:
            state.set_busy_timeout(5_000)
            state.execute("UPDATE rows SET record = zeroblob(99) WHERE tab = ? AND key = ?", (Table.KEYS, key_row(key)))
        # Not CreateKey: looking up the new id, the member itself would verify the neighbouring, damaged row.
        await first.at.iam.create_user(user_name="a-later-commit")
        seen = Counter[str]()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(try_encrypt, second.client, "a1", key, seen)
            assert await trio.to_thread.run_sync(hosts.end_of, "a1") == 1
            nursery.cancel_scope.cancel()
    assert not seen["success"]
    assert "state.db is damaged: a row of table" in hosts.log("a1").splitlines()[-1]
    assert "Traceback" not in hosts.log("a1")
    assert is_gone(second.pid)


def test_a_process_of_another_release_does_not_serve() -> None:
    command = [sys.executable, "-m", "keycluster.child", "request-server", "0.0.1", "info", "text", "{}"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=WAIT_S_MAX, check=False)
    assert done.returncode == 1
    assert done.stderr == "keycluster: the node runs 0.0.1, and another release is installed: restart it\n"
