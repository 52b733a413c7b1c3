"""Measures what 100,000 destroyed session keys leave behind in an HSM node."""

import os
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import median

import pytest
import trio
from msgspec import msgpack

from keycluster.cluster.wire.hsm_attributes import Extra
from keycluster.cluster.wire.hsm_officer import Health, ReadHealth
from keycluster.hsm import Attributes, HsmClient, KeyType, Usage, read_credentials
from keycluster.node.hsm.officer.backup_client import fetch_backup
from keycluster.node.hsm.state.session_tombstones import SWEEP_S
from tests.support.node.hsm.applications import PASSWORD
from tests.support.node.hsm.custody import set_recovery_key
from tests.support.node.hsm.member_processes import member_processes

pytestmark = pytest.mark.skipif(not os.environ.get("KEYCLUSTER_MEASURE"), reason="a measurement: KEYCLUSTER_MEASURE=1")
SESSION = Attributes("", b"", msgpack.encode(Extra(is_session_key=True)))
THREADS, POLLS = 8, 100


def churn(client, count):
    def one(_):
        client.delete(client.generate_key(KeyType.AES_256, Usage.ENCRYPT, SESSION).name)

    with ThreadPoolExecutor(THREADS) as threads:
        list(threads.map(one, range(count)))


async def measure(members, client):
    """Each poll follows a change, so that no cache answers it."""
    cluster, polls = members.cluster.hsm, []
    await trio.sleep(3 * SWEEP_S)
    async with cluster.link(0) as link:
        for _ in range(POLLS):
            churn(client, 1)
            began = time.perf_counter()
            await link.ask(ReadHealth(), Health)
            polls.append(time.perf_counter() - began)
    pages = int(Path(f"/proc/{members.running[0].pid}/statm").read_text().split()[1])
    backup = (await fetch_backup(cluster.officer)).content
    return {"MiB": pages / 256, "bytes of backup": len(backup), "ms for a health poll": 1_000 * median(polls)}


@pytest.mark.timeout(3_600)
def test_session_keys_leave_nothing_behind(tmp_path):
    with (
        member_processes(tmp_path) as members,
        HsmClient(read_credentials(members.cluster.credentials("alice"))) as client,
    ):
        client.log_in("alice", PASSWORD)
        trio.run(set_recovery_key, members.cluster.hsm.officer, members.cluster.hsm)
        figures = []
        for count in (1_000, 99_000):
            began = time.perf_counter()
            churn(client, count)
            rate = count / (time.perf_counter() - began)
            figures.append(trio.run(measure, members, client))
            print(f"\n{count:,} keys, {rate:.0f} a second: {figures[-1]}", flush=True)
    assert [name for name, after in figures[1].items() if after > 1.2 * figures[0][name]] == []
