"""Power cuts under the shipped code: real processes are recorded, and replayed on disks that lose unsynced data."""

import json
import shutil
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
import trio

from keycluster.cli.common.bootstrap import init_region
from keycluster.cluster.raft.messages import Entry, EntryKind, Membership
from keycluster.cluster.schema.commands import encode_command, region_caller, stamp
from keycluster.cluster.schema.iam.credentials import load_access_key
from keycluster.cluster.schema.keys.records import load_key
from keycluster.cluster.schema.region.members import UpdateMemberAddresses, load_members
from keycluster.cluster.schema.region.records import region_version
from keycluster.cluster.state_machine.apply import apply_entry
from keycluster.cluster.types import KeyId, LogIndex, NodeId
from keycluster.node.common.system.environment import real_environment
from keycluster.node.kms.config import NodeConfig, load_config
from keycluster.node.kms.upkeep.consensus.raft_driver import newest_stamp
from keycluster.node.kms.upkeep.data_directory import Stores, holds_node
from keycluster.node.kms.upkeep.membership.join_token import format_join_token
from keycluster.node.kms.upkeep.membership.joining import join_region
from keycluster.node.kms.upkeep.membership.recovery import look_at_survivor
from tests.support.node.kms.region_on_disk import ACCOUNT, RegionOnDisk
from tests.support.ports import free_port
from tests.support.region.dev_region import rounds
from tests.support.region.node_disk import NodeDisk
from tests.support.region.power_cuts.cuts import survive, syncs
from tests.support.region.power_cuts.recording import Recording
from tests.support.region.power_cuts.region import Promised, RecordedRegion
from tests.support.region.short_log import KEPT
from tests.support.region.steady_load import write_many
from tests.support.region.upgrade_region import Release
from tests.support.stored.stored_region import ARCHIVES, unpack

ENTRIES_BYTES_MAX = 1 << 30


@pytest.fixture
def memory() -> Iterator[Path]:
    """A directory in memory. Syncs are recorded, so they needn't be slow."""
    place = Path("/dev/shm")
    with tempfile.TemporaryDirectory(prefix="keycluster-cuts-", dir=place if place.is_dir() else None) as folder:
        yield Path(folder).resolve()


class NodeHost:
    """A node's machine. The node creates its own directories, far apart as in the runbook."""

    def __init__(self, folder: Path, node: str) -> None:
        self.folder = folder
        folder.mkdir()
        self.config_file = folder / "node.toml"
        self.endpoints = folder / "home" / "region.json"
        self.endpoints.parent.mkdir()
        peer, native, aws = (f"127.0.0.1:{free_port()}" for _ in range(3))
        self.config_file.write_text(
            f'region = "us-east-1"\nnode = "{node}"\naz = "{node[0]}"\nrole = "voter"\ndata = "lib/keycluster/data"\n'
            '[seal]\nkind = "key-file"\npath = "etc/keycluster/seal.key"\n'
            f'[peer]\nlisten = "{peer}"\n[native]\nlisten = "{native}"\n[aws]\nlisten = "{aws}"\n'
        )

    @property
    def config(self) -> NodeConfig:
        return load_config(self.config_file)

    @property
    def disk(self) -> NodeDisk:
        return NodeDisk(self.folder, self.config.data)


def apply_log(stores: Stores) -> None:
    """Applies the log, as the node does once a leader reports these entries as committed."""
    applied, last = stores.state.view.applied_index, stores.log.last_index
    if entries := stores.log.entries(LogIndex(applied + 1), LogIndex(last + 1), ENTRIES_BYTES_MAX):
        stores.state.apply(entries, apply_entry)
        stores.state.refresh()


async def run(recording: Recording, *words: object) -> None:
    """Runs a recorded `keycluster` command to completion."""
    command = [sys.executable, "-m", "keycluster", *map(str, words)]
    done = await trio.run_process(
        command, env=recording.environment, capture_stderr=True, capture_stdout=True, check=False
    )
    assert done.returncode == 0, done.stderr.decode()


async def found(host: NodeHost, recording: Recording) -> None:
    await run(recording, "region", "init", "--config", host.config_file, "--endpoints", host.endpoints)
    recording.promise("founded")


async def check_founded(host: NodeHost, promised: str | None) -> None:
    """Checks that a second `init` resumes, and that the endpoints file has the resulting region's access key."""
    environment = real_environment()
    if not host.endpoints.with_suffix(".ca.pem").exists():
        assert not promised, "the CA's certificate is gone"
        init_region(host.config, account=ACCOUNT, endpoints=host.endpoints, environment=environment)
    assert holds_node(host.config.data, environment.disk), "the node is gone"
    with host.disk.stores() as stores:
        apply_log(stores)
        assert load_access_key(stores.state.view, json.loads(host.endpoints.read_text())["access_key_id"])


@pytest.mark.timeout(900)
async def test_founding_a_region_survives_power_cuts(memory: Path, tmp_path: Path) -> None:
    """Covers cuts at any point during `init`, and after it has finished."""
    host = NodeHost(memory / "a1", "a1")
    recording = Recording(host.folder, record=tmp_path / "record")
    await found(host, recording)
    await survive(recording, partial(check_founded, host), cuts=rounds(300, 40), evidence=tmp_path / "left")


@pytest.mark.nightly
@pytest.mark.timeout(900)
async def test_founding_a_region_at_the_second_try_survives_a_power_cut(memory: Path, tmp_path: Path) -> None:
    """If `init` is killed between a write and its sync, the next `init` doesn't rely on the unsynced data."""
    host = NodeHost(memory / "a1", "a1")
    recording = Recording(host.folder, record=tmp_path / "record")
    await found(host, recording)
    steps = recording.steps()
    *moments, _ = syncs(steps)  # By the last sync everything is done, and `init` can't be run again.
    for at in moments:
        disk = recording.disk_at_start()
        for step in steps[:at]:
            disk.take(step)
        shutil.rmtree(host.folder)
        host.folder.mkdir()
        disk.put_back(host.folder)
        again = Recording(host.folder, record=tmp_path / f"killed-at-{at}", disk=disk)
        await found(host, again)
        await survive(again, partial(check_founded, host), cuts=1, evidence=tmp_path / f"left-{at}")


@pytest.mark.timeout(900)
async def test_joining_a_region_survives_power_cuts(memory: Path, tmp_path: Path) -> None:
    """Once the region has admitted the node, `join` with the same token resumes from any point."""
    region = RegionOnDisk(memory)
    host = NodeHost(memory / "b1", "b1")
    recording = Recording(host.folder, record=tmp_path / "record")
    token = region.issue_token(role=host.config.role, az=host.config.az)
    async with region.native_port() as address:
        (tmp_path / "token").write_text(format_join_token(replace(token, addresses=(address,))))
        await run(recording, "node", "join", "--config", host.config_file, "--token-file", tmp_path / "token")
    recording.promise("joined")

    async def check(promised):
        environment = real_environment()
        if not holds_node(host.config.data, environment.disk):
            assert not promised, "the node is gone"
            async with region.native_port() as address:
                await join_region(host.config, replace(token, addresses=(address,)), environment=environment)
        with host.disk.stores() as stores:
            assert stores.log.last_index == 0

    answered = "lib/keycluster/data/log"  # The first thing that a joining node creates from the response.
    await survive(recording, check, cuts=rounds(300, 20), since=answered, evidence=tmp_path / "left")
    region.close()


def move_others_away(stores: Stores, node: NodeId) -> None:
    """Changes the other members' stored addresses, because other tests' nodes may be listening there."""
    log, state = stores.log, stores.state
    time, running_ns = newest_stamp(state.view)
    entries = []
    for index, member in enumerate(load_members(state.view), start=log.last_index + 1):
        address = f"127.0.0.1:{free_port()}" if member.node != node else member.peer_address
        moved = UpdateMemberAddresses(member.node, address, member.native_address, member.aws_address)
        payload = stamp(encode_command(moved, region_caller(node)), time, running_ns)
        entries.append(Entry(log.hard_state.term, LogIndex(index), EntryKind.COMMAND, payload))
    log.write(entries=entries)
    apply_log(stores)


@pytest.mark.timeout(900)
async def test_recovering_a_region_survives_power_cuts(memory: Path, tmp_path: Path) -> None:
    """After a cut at any point of `recover`, the node is unchanged or is the only voter, and has all keys.

    The region was stored by the first release, so its version rises as well.
    """
    region = unpack(ARCHIVES["three-nodes-0.1.0"], memory)
    name = next(name for name in region.names if (memory / name / "seal.key").exists())
    disk, node, keys = NodeDisk.of(memory / name), NodeId(name), [key.key_id for key in region.manifest.keys]
    with disk.stores() as stores:
        move_others_away(stores, node)
        before = look_at_survivor(node, stores)
    recording = Recording(disk.data, record=tmp_path / "record")
    await run(recording, "region", "recover", "--config", region.config(name), "--yes", "--lose-later-writes")
    recording.promise("recovered")
    seen = set()

    async def check(promised):
        with disk.stores() as stores:
            view = stores.state.view
            is_recovered = view.membership == Membership(voters=(node,))
            assert is_recovered or not promised
            assert is_recovered or look_at_survivor(node, stores) == before
            assert all(load_key(view, KeyId(key)) for key in keys)
            assert disk.secrets().version >= region_version(view)
        seen.add(is_recovered)

    await survive(recording, check, cuts=rounds(300, 20), evidence=tmp_path / "left")
    assert seen == {True, False}


@pytest.mark.timeout(900)
async def test_running_nodes_survive_power_cuts(memory: Path, tmp_path: Path) -> None:
    """Each of two voters keeps all entries, acknowledged writes and votes, and its directory's version is never too
    low. The run includes checkpoints, compactions and a snapshot."""
    region = RecordedRegion(memory, records=tmp_path)
    try:
        region.start("a1", Release.TODAYS)
        await region.until_serves("a1")
        async with region.client() as client:
            await region.create_keys(client, 3)
            key = (await client.create_key()).key_metadata.key_id
            await write_many(client, key, 2 * KEPT)
            await region.create_keys(client, 3)
            await region.grow(client, "b1")
        async with region.client() as client:
            for leader in ("b1", "a1"):
                await region.create_keys(client, 3)
                await region.elect(leader)
            await write_many(client, key, 2 * KEPT)
            await region.create_keys(client, 3)
        region.stop("b1", "a1")
    finally:
        region.end()
    assert "raising the region's version" in region.runs["a1"][-1].text
    assert "snapshot installed" in region.runs["b1"][-1].text
    for name, recording in region.recordings.items():
        disk = region.disk(name)

        async def check(promised, disk=disk):
            with disk.stores() as stores:
                apply_log(stores)
                Promised(**promised or {}).assert_kept(stores)
                assert disk.secrets().version >= region_version(stores.state.view)

        await survive(recording, check, cuts=rounds(1_000, 30), evidence=tmp_path / f"left-{name}")
