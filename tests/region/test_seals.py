"""A real node waits for its seals, says why, and stops on request. A real region seals another's node."""

import os
import socket
from dataclasses import replace

import psutil
import pytest

from keycluster import SyncKeyClient
from keycluster.node.seals.sealing import SealUnavailable
from tests.support.node.identity.seals import SECRETS, command_seal, sealed_node, secrets_in
from tests.support.region.sealed_machines import sealed_machines
from tests.support.waiting import wait_for

SECRET, PASSPHRASE = "0123456789abcdef" * 4, "correct horse battery staple"


def test_a_node_waits_for_any_of_its_seals(tmp_path, monkeypatch):
    with sealed_machines(tmp_path) as machines, socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(f"\0keycluster-seals-{os.getpid()}")
        systemd.settimeout(30)
        monkeypatch.setenv("NOTIFY_SOCKET", f"@keycluster-seals-{os.getpid()}")
        folder = machines.prepare("a")
        secret, pipe = folder / "secret", folder / "pipe"
        secret.write_text(SECRET)
        os.mkfifo(pipe)
        machines.set_seals("a", command_seal("tang", "test -e hang && echo $$ > pid && sleep 60; cat secret"))
        machines.init("a")

        secret.unlink()
        machines.start("a")
        reason = "sealed: seal tang: sh exited with status 1: cat: secret: No such file or directory"
        assert machines.until_ready_says("a", "503") == f"503 not ready: {reason}\n"
        assert machines.probe("a", "/health") == "200 alive\n"
        assert systemd.recv(1_000).decode() == f"STATUS={reason}"
        assert reason.removeprefix("sealed: ") in machines.log("a")
        secret.write_text(SECRET)
        machines.until_ready_says("a")
        assert machines.stop("a") == 0

        (folder / "hang").touch()
        machines.start("a")
        wait_for(lambda: (folder / "pid").exists() and (folder / "pid").read_text())
        assert machines.stop("a") == 0
        assert not psutil.pid_exists(int((folder / "pid").read_text()))
        (folder / "hang").unlink()

        secret.write_text(SECRET[::-1])
        machines.start("a")
        assert machines.end_of("a") == 1
        assert "the program printed the wrong secret" in machines.log("a")

        secret.write_text(SECRET)
        machines.add_seals("a", '[seal]\nkind = "passphrase"\npath = "pipe"\n', given=PASSPHRASE.encode())
        secret.unlink()
        machines.start("a")
        machines.until_ready_says("a", "the passphrase opens it too")
        pipe.write_text("not the right passphrase\n")
        machines.until_ready_says("a", "wrong passphrase")
        pipe.write_text(PASSPHRASE)
        machines.until_ready_says("a")
        assert "at startup, seal tang: sh exited" in str(machines.status()["a"]["warnings"])
        assert not any(text in machines.log("a") for text in (SECRET, SECRET[::-1], PASSPHRASE, "Traceback"))


def test_a_key_in_another_region_seals_a_node(tmp_path):
    with sealed_machines(tmp_path / "root") as root:
        root.prepare("r", region="root-1")
        root.init("r")
        root.start("r")
        root.until_ready_says("r")
        with SyncKeyClient.from_endpoints(root.endpoints) as client:
            key = client.create_key().key_metadata.arn
            config = sealed_node(tmp_path, f'[seal]\nkind = "kms"\nkey = "{key}"\nendpoints = "{root.endpoints}"\n')
            assert secrets_in(config) == SECRETS
            client.disable_key(key_id=key)
            with pytest.raises(SealUnavailable, match="the key is disabled"):
                secrets_in(config)
            unknown = replace(config.seal, key="alias/deleted", region="root-1")
            with pytest.raises(SealUnavailable, match="the key was deleted"):
                secrets_in(replace(config, seal=unknown))
        root.kill("r")
        with pytest.raises(SealUnavailable, match=r"region root-1 is unreachable|didn't finish"):
            secrets_in(replace(config, seal=replace(config.seal, timeout_seconds=3)))
