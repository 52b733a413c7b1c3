"""A running node tests and changes its seals: the real monitor, socket and programs, without the rest of a node."""

import os
import socket
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import psutil
import pytest
import trio

from keycluster.node.common.seals import control, devices, monitor
from keycluster.node.common.seals.change import change_running, change_seal
from keycluster.node.common.seals.monitor import SealMonitor
from keycluster.node.common.seals.programs import PinRejected
from keycluster.node.common.seals.sealing import RESEALED_NAME, SealedFile, SealError
from keycluster.node.common.seals.server import SealServer
from keycluster.node.common.seals.source import new_seal, open_seal, opens, unenrolled
from keycluster.node.common.settings.seals import SealConfig, SealKind
from keycluster.node.kms.config import load_config, parse_config
from tests.support.node.common.seals import (
    BY_PASSPHRASE,
    DISK,
    ENTROPY,
    SECRETS,
    TEXT,
    command_seal,
    key_file_seal,
    sealed_node,
    secrets_in,
)
from tests.support.waiting import wait_for

A, B = map(key_file_seal, "ab")
SECRET, PASSPHRASE = "0123456789abcdef" * 4, b"correct horse battery staple"
in_thread = trio.to_thread.run_sync


class RunningNode:
    def __init__(self, folder, tables):
        config = sealed_node(folder, tables)
        self.path, self.data, self.stages, self.can_record = folder / "node.toml", config.data, [], True
        self.file = SealedFile(SECRETS, open_seal(config, disk=DISK), data=config.data, disk=DISK, entropy=ENTROPY)
        self.monitor = SealMonitor(config, self.path, DISK)

    async def record(self, change):
        self.stages.append(change.stage)
        return self.can_record

    def states(self):
        return [seal.state for seal in self.monitor.health.seals]

    def config(self, tables):
        return parse_config((TEXT % tables).encode(), folder=self.path.parent)

    async def change(self, tables, passphrase=PASSPHRASE):
        asks = {"ask_old": lambda: passphrase, "ask_new": lambda: passphrase, "renewed": None, "invoked_by": "alice"}
        change = partial(change_running, config_file=self.path, disk=DISK, entropy=ENTROPY, **asks)
        return await in_thread(change, load_config(self.path), self.config(tables).seal)

    def prepare(self, tables, **changes):
        fields = {
            "seal": new_seal(self.config(tables), disk=DISK, entropy=ENTROPY),
            "config": (TEXT % tables).encode(),
            "config_file": bytes(self.path.resolve()),
            "proof": control.access_proof(self.data, DISK),
        }
        return control.Prepare(**fields | changes, invoked_by="alice")

    async def call(self, request):
        with control.connect(self.data) as connection:
            return await in_thread(control.call, connection, request)


@asynccontextmanager
async def running(folder, tables):
    node = RunningNode(folder, tables)
    async with trio.open_nursery() as nursery:
        await nursery.start(node.monitor.run)
        await nursery.start(SealServer(node.monitor, node.file, entropy=ENTROPY, record=node.record).run)
        yield node
        nursery.cancel_scope.cancel()


async def test_seals_are_tested_regularly(tmp_path, monkeypatch):
    monkeypatch.setattr(monitor, "TEST_EVERY_S", 0.02)
    monkeypatch.setattr(monitor, "RETEST_EVERY_S", 0.01)
    async with running(tmp_path, A + B) as node:
        await in_thread(wait_for, lambda: node.states() == ["ok", "ok"])
        (tmp_path / "a.key").rename(tmp_path / "away")
        await in_thread(wait_for, lambda: node.states() == ["failed", "ok"])
        assert node.monitor.warning().startswith("seal a fails")
        node.path.write_text(TEXT % A)  # The next start wouldn't try b.
        await in_thread(wait_for, lambda: node.states() == ["failed"])
        assert "couldn't restart" in node.monitor.warning()
        node.path.write_text(TEXT % (A + B))
        (tmp_path / "away").rename(tmp_path / "a.key")
        await in_thread(wait_for, lambda: node.monitor.warning() is None)


@pytest.mark.slow
async def test_passphrases_and_credentials_are_untested(tmp_path, monkeypatch):
    monkeypatch.setenv("CREDENTIALS_DIRECTORY", str(tmp_path))
    (tmp_path / "secret").write_text(SECRET)
    (tmp_path / "script").write_text(script := 'cat "$CREDENTIALS_DIRECTORY/secret"')
    tables = command_seal("direct", script) + command_seal("wrapped", "sh script") + '[[seal]]\nkind = "passphrase"\n'
    async with running(tmp_path, A) as node:
        assert await node.change(tables)
        assert node.states() == ["untested"] * 3
        assert node.monitor.warning() is None
        with pytest.raises(SealError, match="wrong passphrase"):
            await node.change(tables + A, b"a typo in the kept one")
        assert await node.change(BY_PASSPHRASE)
        with pytest.raises(SealError, match="same as the current one"):
            await node.change(BY_PASSPHRASE)
    assert opens(load_config(node.path), PASSPHRASE, disk=DISK)


@pytest.mark.slow
async def test_a_stopping_node_kills_a_hung_program(tmp_path):
    script = f"test -e hang && echo $$ > pid && sleep 600; echo {SECRET}"
    async with running(tmp_path, command_seal("a", script, 600)) as node, trio.open_nursery() as nursery:
        (tmp_path / "hang").touch()
        nursery.start_soon(node.monitor.refresh)
        pid = await in_thread(wait_for, lambda: DISK.read(tmp_path / "pid"))
        nursery.cancel_scope.cancel()
    wait_for(lambda: not psutil.pid_exists(int(pid)))


def test_a_rejected_pin_is_not_tried_again_even_if_the_disk_fails(tmp_path, monkeypatch):
    logins = []

    def reject(*call):
        logins.append(call)
        raise PinRejected

    monkeypatch.setattr(devices, "call_helper", reject)
    (tmp_path / "pin").write_text("wrong")
    owner = devices.SealOwner("region", "node", tmp_path / "missing", DISK)
    for _ in range(2):
        with pytest.raises(SealError, match="rejected the PIN"):
            devices.decrypt_secret(SealConfig(SealKind.PKCS11, pin_file=tmp_path / "pin"), owner, b"")
    assert len(logins) == 1


@pytest.mark.parametrize("is_configured", [False, True])
@pytest.mark.parametrize("dies", ["command", "node"])
async def test_an_interrupted_change_keeps_a_domain_key_that_arrived_meanwhile(tmp_path, dies, is_configured):
    generations = (*SECRETS.generations, (2, b"h" * 32))
    async with running(tmp_path, A) as node:
        with control.connect(node.data) as connection:
            await in_thread(control.call, connection, node.prepare(B))
            node.file.keep_generations(generations)
            if is_configured:
                node.path.write_text(TEXT % B)
        if dies == "command":
            await node.call(control.Retest())
            assert node.stages == ["requested", "completed" if is_configured else "abandoned"]
            node.file.rise_to(2)
    assert (node.data / RESEALED_NAME).exists() == (dies == "node")
    assert secrets_in(load_config(node.path)).generations == generations
    with pytest.raises(SealError):
        secrets_in(node.config(A if is_configured else B))


async def test_a_refused_change_leaves_no_file(tmp_path):
    by_region = TEXT % '[seal]\nkind = "kms"\nkey = "alias/a"\nregion = "other"\nendpoints = "other.json"\n'
    async with running(tmp_path, A) as node:
        before = control.access_proof(node.data, DISK)
        for request, reason in (
            (node.prepare(B, proof=bytes(32)), "run the command again"),
            (node.prepare(B, config_file=b"/other.toml"), "another configuration"),
            (node.prepare(B, config=by_region.encode()), "dependent on other regions"),
            (node.prepare(B, config=(TEXT % key_file_seal("c")).encode()), "in the running node seal c fails"),
            (node.prepare(B, config=bytes(control.MESSAGE_BYTES_MAX)), "doesn't understand"),
            (control.Settle(), "doesn't understand"),
        ):
            with pytest.raises(SealError, match=reason):
                await node.call(request)
        node.can_record = False
        with pytest.raises(SealError, match="audit record"):
            await node.change(B)
        assert not await node.change(A)
    assert control.access_proof(node.data, DISK) == before
    assert DISK.list(node.data) == ["node.sealed"]
    assert node.path.read_text() == TEXT % A


async def test_a_configuration_that_cant_be_reached_fails_the_seals_and_not_the_node(tmp_path):
    async with running(tmp_path, A) as node:
        node.monitor.config_file = tmp_path / ("x" * 300)  # Like a closed directory, also for root.
        await node.monitor.refresh()
        assert node.states() == ["failed"]
        assert "File name too long" in node.monitor.warning()


@pytest.mark.needs_host
@pytest.mark.skipif(os.geteuid() != 0, reason="needs a second user")
async def test_another_user_gets_no_response(tmp_path: Path):
    async with running(tmp_path, A) as node:
        with control.connect(node.data) as own, socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as other:
            async with node.monitor.lock:  # The monitor's threads would change their user too.
                os.seteuid(65534)
                try:
                    other.connect(own.getpeername())
                finally:
                    os.seteuid(0)
            await in_thread(control.call, own, control.Retest())
            with pytest.raises(SealError, match="didn't respond"):
                await in_thread(control.call, other, control.Retest())


async def test_a_start_keeps_the_file_with_the_configured_seals(tmp_path):
    async with running(tmp_path, A) as node:
        node.file.begin_change(node.prepare(A + B).seal)
    assert secrets_in(node.config(A)) == SECRETS
    assert not unenrolled(node.config(A), DISK)


async def test_a_change_that_the_node_abandons_restores_the_configuration(tmp_path):
    async with running(tmp_path, A) as node:
        node.monitor.configured = partial(in_thread, lambda: node.config(A).seal)  # As with a file's bind mount.
        with pytest.raises(SealError, match="unchanged"):
            await node.change(B)
    assert node.path.read_text() == TEXT % A


@pytest.mark.slow
async def test_a_seal_fails_without_its_credential_or_pipe(tmp_path, monkeypatch):
    (tmp_path / "secret").write_text(SECRET)
    os.mkfifo(tmp_path / "pipe")
    async with running(tmp_path, A) as node:
        monkeypatch.setenv("CREDENTIALS_DIRECTORY", str(tmp_path))
        request = node.prepare(command_seal("creds", 'cat "${CREDENTIALS_DIRECTORY:?}/secret"'))
        monkeypatch.delenv("CREDENTIALS_DIRECTORY")
        with pytest.raises(SealError, match="must have loaded the credential"):
            await node.call(request)
        assert await node.change(BY_PASSPHRASE + 'path = "pipe"\n')
        (tmp_path / "pipe").unlink()
        await node.monitor.refresh()
        assert node.states() == ["failed"]


@pytest.fixture
def on_disk():
    """Replaces `tmp_path`, which is in memory on Debian 13."""
    with TemporaryDirectory(dir="/var/tmp") as name:
        yield Path(name)


@pytest.mark.slow
@pytest.mark.parametrize("old", [A, command_seal("a", "cat a.key")], ids=["simple", "slots"])
@pytest.mark.parametrize("is_source_updated", [False, True])
async def test_a_configuration_in_memory_keeps_the_old_seal_until_the_next_start(on_disk, old, is_source_updated):
    with TemporaryDirectory(dir="/dev/shm") as name:
        runtime = Path(name)
        (runtime / "data").symlink_to(on_disk)
        (runtime / "a.key").write_text(SECRET[:32])
        async with running(runtime, old) as node:
            (runtime / "a.key").rename(runtime / "away")
            with pytest.raises(SealError, match="would be lost"):
                await node.change(B)
            (runtime / "b.key").write_bytes(os.urandom(32))
            assert await node.change(B)
            with pytest.raises(SealError, match="all seals stay enrolled"):
                await node.change(B)
        if not is_source_updated:
            (runtime / "away").rename(runtime / "a.key")
            (runtime / "b.key").unlink()
            node.path.write_text(TEXT % old)
        config = load_config(node.path)
        assert change_seal(
            config, config.seal, config_file=node.path, ask_old=bytes, ask_new=bytes, disk=DISK, entropy=ENTROPY
        )
        assert secrets_in(config) == SECRETS
        assert not unenrolled(config, DISK)


async def test_a_key_file_in_memory_is_untested(on_disk):
    with TemporaryDirectory(dir="/dev/shm") as name:
        (key := Path(name) / "b.key").write_bytes(os.urandom(32))
        key.chmod(0o600)
        async with running(on_disk, A) as node:
            assert await node.change(B.replace("b.key", str(key)))
            assert node.states() == ["untested"]
            assert f"{key} is in memory, so stop the node before" in node.monitor.warning()
