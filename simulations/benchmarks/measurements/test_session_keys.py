"""Measures what 100,000 destroyed session keys leave behind in two HSM nodes, which run in this process.

A client would take an hour to create and destroy them. So a member signs, stores and replicates their tombstones in
batches, at 50 a second of virtual time.
"""

import gc
import os
import sys
import time
from pathlib import Path
from statistics import median

import pytest
import trio
from msgspec import msgpack

from keycluster.cluster.wire.hsm import KEY_NAME_BYTES
from keycluster.cluster.wire.hsm_attributes import Extra
from keycluster.cluster.wire.hsm_facts import SESSION_KEY_TOMBSTONE, FactKind
from keycluster.cluster.wire.hsm_officer import Health, ReadHealth
from keycluster.hsm import Attributes, KeyType, Usage
from keycluster.node.hsm.state.session_tombstones import SWEEP_S
from keycluster.officer.backup_client import fetch_backup
from tests.support.node.hsm.applications import application_cluster
from tests.support.node.hsm.custody import set_recovery_key
from tests.support.virtual_time import run_in_virtual_time

pytestmark = pytest.mark.skipif(not os.environ.get("KEYCLUSTER_MEASURE"), reason="a measurement: KEYCLUSTER_MEASURE=1")
SESSION = Attributes("", b"", msgpack.encode(Extra(is_session_key=True)))
BATCH, POLLS = 50, 100


async def destroy_keys(member, count):
    for _ in range(count // BATCH):
        names = (os.urandom(KEY_NAME_BYTES) for _ in range(BATCH))
        await member.sharing.learn(
            [member.sharing.sign(FactKind.OBJECT_DELETED, one, SESSION_KEY_TOMBSTONE) for one in names]
        )
        await trio.sleep(1)
    await trio.sleep(3 * SWEEP_S)


async def measure(hsm, user):
    """Each poll follows a change, so that no cache answers it."""
    polls = []
    async with hsm.link(0) as link:
        for _ in range(POLLS):
            await user.delete((await user.generate_key(KeyType.AES_256, Usage.ENCRYPT, SESSION)).name)
            began = time.process_time()
            await link.ask(ReadHealth(), Health)
            polls.append(time.process_time() - began)
    backup = (await fetch_backup(hsm.officer)).content
    pages = int(Path("/proc/self/statm").read_text().split()[1])
    gc.collect()
    return {
        "MiB": pages / 256,
        "live blocks": sys.getallocatedblocks(),
        "bytes of backup": len(backup),
        "ms for a health poll": 1_000 * median(polls),
    }


@pytest.fixture(autouse=True)
def _longer_run(monkeypatch):
    monkeypatch.setattr("tests.support.virtual_time.DEADLINE_S", 3_600)


@pytest.mark.trio(run=run_in_virtual_time)
@pytest.mark.timeout(900)
async def test_session_keys_leave_nothing_behind(tmp_path):
    async with application_cluster(tmp_path) as cluster:
        hsm, user, figures = cluster.hsm, await cluster.user("web"), []
        await set_recovery_key(hsm.officer, hsm)
        for count in (1_000, 99_000):
            await destroy_keys(hsm.running[0], count)
            figures.append(await measure(hsm, user))
            print(f"\nafter {count:,} more: {figures[-1]}", flush=True)
    assert [name for name, after in figures[1].items() if after > 1.2 * figures[0][name]] == []
