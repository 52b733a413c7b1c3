"""Three real nodes under load, with a bug planted in CreateGroup's handler."""

import gzip
import json
import re
import shutil
import sys
import urllib.request
from contextlib import ExitStack, asynccontextmanager

import pytest
import trio

from keycluster import KeyClient
from keycluster.cluster.schema.records import Table
from keycluster.cluster.state_machine.apply import apply_entry
from keycluster.cluster.wire.errors import KMSInternalException
from keycluster.node.common.daemon.exit_status import BUG
from tests.support.ports import free_address
from tests.support.region import buggy_handler
from tests.support.region.hosts import WAIT_S_MAX
from tests.support.region.node_disk import NodeDisk
from tests.support.waiting import until, wait_for

NAMES = ("a1", "b1", "c1")
BUGGY = (sys.executable, buggy_handler.__file__, "CreateGroup")
TRIGGERS = 100
DECRYPTS = re.compile(r'keycluster_requests_total.*operation="Decrypt"')

pytestmark = [pytest.mark.nightly, pytest.mark.product_timing]


def start_region(hosts, *, buggy):
    """Starts three voters, and returns the last one's metrics address."""
    for name in NAMES:
        hosts.configure(name, az=name, processes=2)
        with (hosts.folder / name / "node.toml").open("a") as config:
            config.write(f'[metrics]\nlisten = "{(metrics := free_address())}"\n')
        if name == NAMES[0]:
            hosts.init(name)
        else:
            hosts.run(
                "node",
                "join",
                *hosts.config(name),
                given=hosts.run("node", "create-token", "--az", name).encode() + b"\n",
            )
            hosts.list_node(name)
        hosts.start(name, **({"program": BUGGY} if name in buggy else {}))
        hosts.until_serves(name, "voter")
    return metrics


def scrape(address):
    with urllib.request.urlopen(f"http://{address}/metrics", timeout=WAIT_S_MAX) as response:
        return response.read().decode()


@asynccontextmanager
async def load(client, names):
    """Decrypts and writes at each of the nodes, without failover. Any failed call fails the test."""
    key = (await client.create_key()).key_metadata.key_id
    blob = (await client.encrypt(key_id=key, plaintext=b"secret")).ciphertext_blob
    decrypts, writes = dict.fromkeys(names, 0), dict.fromkeys(names, 0)

    async def decrypt(name):
        while True:
            assert (await client.at(name).decrypt(ciphertext_blob=blob)).plaintext == b"secret"
            decrypts[name] += 1

    async def write(name):
        while True:
            await client.at(name).create_key()
            writes[name] += 1

    async with trio.open_nursery() as nursery:
        for name in names:
            for task in (decrypt, decrypt, write):
                nursery.start_soon(task, name)
        yield
        before = dict(writes)
        await until(lambda: all(writes[name] > before[name] and decrypts[name] for name in names))
        nursery.cancel_scope.cancel()
    print(f"decrypts {decrypts}, other writes {writes}")


def check_equal_states(hosts):
    for name in NAMES:
        hosts.kill(name)
    with ExitStack() as stack:
        disks = [NodeDisk.of(hosts.folder / name).copy_to(hosts.folder / name / "copy") for name in NAMES]
        stores = [stack.enter_context(disk.stores()) for disk in disks]
        newest = max(stores, key=lambda store: store.state.view.applied_index)
        end = newest.state.view.applied_index + 1
        for store in stores:  # The nodes that stopped last may have applied some more maintenance.
            if (first := store.state.view.applied_index + 1) < end:
                store.state.apply(newest.log.entries(first, end, 1 << 30), apply_entry)
                store.state.refresh()
        rows = [[store.state.view.scan(table, limit=1_000_000) for table in Table] for store in stores]
        assert rows[0] == rows[1] == rows[2]
        print(f"equal states at index {end - 1}: {sum(map(len, rows[0]))} rows")


async def test_a_bug_on_all_nodes_fails_only_its_requests(hosts):
    metrics = start_region(hosts, buggy=NAMES)
    hosts.stop("c1")
    disk = NodeDisk.of(hosts.folder / "c1")
    old = disk.copy_to(hosts.folder / "old")
    hosts.start("c1", program=BUGGY)
    hosts.until_serves("c1", "voter")
    async with KeyClient.from_endpoints(hosts.endpoints, timeout=WAIT_S_MAX) as client:
        async with load(client, NAMES):
            for number in range(TRIGGERS):
                with pytest.raises(KMSInternalException, match="while the write was applied"):
                    await client.at(NAMES[number % 3]).iam.create_group(group_name=f"g{number}")

        async def are_audited():
            for name in NAMES:
                await client.at(name).deliver_audit_records()
            return len(failed_calls(hosts)) == TRIGGERS

        await until(are_audited, seconds_max=WAIT_S_MAX, every=0.5)
    series = f'keycluster_void_commands{{command="iam:CreateGroup",revokes="false"}} {TRIGGERS}'
    wait_for(lambda: series in scrape(metrics), seconds_max=WAIT_S_MAX)
    codes = {line.split('code="')[1].split('"')[0] for line in scrape(metrics).splitlines() if DECRYPTS.match(line)}
    assert codes == {""}, "the client had to retry a Decrypt"
    for name in NAMES:
        lines = hosts.log(name).splitlines()
        assert sum("command is void" in line and "CreateGroup" in line for line in lines) == TRIGGERS

    # With its state from before the first failure, and without the bug, c1 replays all void commands.
    assert hosts.stop("c1") == 0
    shutil.rmtree(disk.state.parent)
    shutil.copytree(old.state.parent, disk.state.parent)
    hosts.start("c1")
    hosts.until_serves("c1", "voter")
    assert hosts.log("c1").count("command is void") == 2 * TRIGGERS
    async with KeyClient.from_endpoints(hosts.endpoints, timeout=WAIT_S_MAX) as client:
        assert not (await client.at("c1").iam.list_groups()).groups
    check_equal_states(hosts)


def failed_calls(hosts):
    records = (json.loads(gzip.decompress(path.read_bytes())) for path in hosts.folder.glob("?1/**/*.json.gz"))
    events = (event for file in records for event in file.get("Records", ()))
    return [event for event in events if event["eventName"] == "CreateGroup" and "errorCode" in event]


async def test_a_bug_on_one_follower_stops_only_that_node(hosts):
    start_region(hosts, buggy=["c1"])
    async with KeyClient.from_endpoints(hosts.endpoints, timeout=WAIT_S_MAX) as client, load(client, NAMES[:2]):
        await client.at("a1").iam.create_group(group_name="g")
        assert await trio.to_thread.run_sync(hosts.end_of, "c1") == BUG
    assert "can't apply iam:CreateGroup" in hosts.log("c1")
    assert "Traceback" not in hosts.log("c1")
    hosts.start("c1")
    hosts.until_serves("c1", "voter")
    check_equal_states(hosts)
