"""A real node waits for its seals, says why, and stops on request. A real region seals another's node."""

import gzip
import json
import os
import re
import socket
from dataclasses import replace

import psutil
import pytest

from keycluster import SyncKeyClient
from keycluster.node.common.seals.sealing import SEALED_NAME, SealUnavailable
from keycluster.node.common.seals.slots import slots_of
from tests.support.node.common.seals import (
    SECRETS,
    command_seal,
    key_file_seal,
    sealed_node,
    secrets_in,
    slow_name_server,
)
from tests.support.region.sealed_hosts import sealed_hosts
from tests.support.trail.barrier import wait_for_trail
from tests.support.waiting import wait_for

SECRET, PASSPHRASE = "0123456789abcdef" * 4, "correct horse battery staple"


def test_a_node_waits_for_any_of_its_seals(tmp_path, monkeypatch):
    with sealed_hosts(tmp_path) as hosts, socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(f"\0keycluster-seals-{os.getpid()}")
        systemd.settimeout(30)
        monkeypatch.setenv("NOTIFY_SOCKET", f"@keycluster-seals-{os.getpid()}")
        folder = hosts.prepare("a")
        secret, pipe = folder / "secret", folder / "pipe"
        secret.write_text(SECRET)
        os.mkfifo(pipe)
        hosts.set_seals("a", command_seal("tang", "test -e hang && echo $$ > pid && sleep 60; cat secret"))
        hosts.init("a")

        secret.unlink()
        hosts.start("a")
        reason = "sealed: seal tang: sh exited with status 1: cat: secret: No such file or directory"
        assert hosts.until_ready_says("a", "503") == f"503 not ready: {reason}\n"
        assert hosts.probe("a", "/health") == "200 alive\n"
        assert systemd.recv(1_000).decode() == f"STATUS={reason}"
        assert reason.removeprefix("sealed: ") in hosts.log("a")
        secret.write_text(SECRET)
        hosts.until_ready_says("a")
        assert hosts.stop("a") == 0

        (folder / "hang").touch()
        hosts.start("a")
        wait_for(lambda: (folder / "pid").exists() and (folder / "pid").read_text())
        assert hosts.stop("a") == 0
        assert not psutil.pid_exists(int((folder / "pid").read_text()))
        (folder / "hang").unlink()

        secret.write_text(SECRET[::-1])
        hosts.start("a")
        assert hosts.end_of("a") == 1
        assert "the program printed the wrong secret" in hosts.log("a")

        secret.write_text(SECRET)
        hosts.add_seals("a", '[seal]\nkind = "passphrase"\npath = "pipe"\n', given=PASSPHRASE.encode())
        secret.unlink()
        hosts.start("a")
        hosts.until_ready_says("a", "the passphrase opens it too")
        pipe.write_text("not the right passphrase\n")
        hosts.until_ready_says("a", "wrong passphrase")
        pipe.write_text(PASSPHRASE)
        hosts.until_ready_says("a")
        hosts.until(lambda nodes: "seal tang fails: sh exited" in str(nodes["a"]["warnings"]))
        assert not any(text in hosts.log("a") for text in (SECRET, SECRET[::-1], PASSPHRASE, "Traceback"))


@pytest.mark.nightly
def test_a_key_in_another_region_seals_a_node(tmp_path):
    with sealed_hosts(tmp_path / "root") as root:
        root.prepare("r", region="root-1")
        root.init("r")
        root.start("r")
        root.until_ready_says("r")
        with SyncKeyClient.from_endpoints(root.endpoints) as client:
            key = client.create_key().key_metadata.arn
            config = sealed_node(tmp_path, f'[seal]\nkind = "kms"\nkey = "{key}"\nendpoints = "{root.endpoints}"\n')
            assert secrets_in(config) == SECRETS
            client.create_alias(alias_name="alias/seal", target_key_id=key)
            (tmp_path / "alias").mkdir()
            table = f'[seal]\nkind = "kms"\nkey = "alias/seal"\nregion = "root-1"\nendpoints = "{root.endpoints}"\n'
            by_alias = sealed_node(tmp_path / "alias", table)
            client.update_alias(alias_name="alias/seal", target_key_id=client.create_key().key_metadata.arn)
            assert secrets_in(by_alias) == SECRETS
            (tmp_path / "spare.toml").write_text(key_file_seal("spare"))
            [enrolled] = slots_of((by_alias.data / SEALED_NAME).read_bytes())
            root.run("seal", "change", "--config", "../alias/node.toml", "--add", "../spare.toml")
            assert slots_of((by_alias.data / SEALED_NAME).read_bytes())[0].encrypted_key == enrolled.encrypted_key
            client.disable_key(key_id=key)
            with pytest.raises(SealUnavailable, match="the key is disabled"):
                secrets_in(config)
            unknown = replace(config.seal, key="alias/deleted", region="root-1")
            with pytest.raises(SealUnavailable, match="the key was deleted"):
                secrets_in(replace(config, seal=unknown))
        root.kill("r")
        with pytest.raises(SealUnavailable, match=r"region root-1 is unreachable|didn't finish"):
            secrets_in(replace(config, seal=replace(config.seal, timeout_seconds=3)))


def test_a_running_node_reports_its_dead_seal_and_gets_a_new_one(tmp_path):
    with sealed_hosts(tmp_path) as hosts:
        folder = hosts.prepare("a")
        hosts.init("a")
        hosts.start("a")
        hosts.until_ready_says("a")
        (folder / "seal.key").unlink()
        hosts.run("seal", "test", *hosts.config("a"), status=1)
        assert "THE REGION COULD NOT RESTART: no seal works on a" in hosts.run("status")
        assert "\nkeycluster_voter_locked_out 1" in hosts.probe("a", "/metrics")

        assert "mount its device" in hosts.run("seal", "change", *hosts.config("a"), "--sync", status=1)
        hosts.add_seals("a", key_file_seal("new"), "--remove", "key-file")
        # The node caches its metrics for a second, and the two commands can take less.
        wait_for(lambda: 'keycluster_seals{state="ok"} 1' in hosts.probe("a", "/metrics"))
        assert 'about="seal"' not in hosts.probe("a", "/metrics")
        hosts.kill("a")
        hosts.start("a")
        hosts.until_ready_says("a")

        def changes():
            files = (folder / "data/objects").glob("AWSLogs/*/CloudTrail/**/*.json.gz")
            records = [record for file in files for record in json.loads(gzip.decompress(file.read_bytes()))["Records"]]
            return [record["responseElements"] for record in records if record["eventName"] == "ChangeSeals"]

        wait_for_trail(hosts.endpoints)
        assert sorted(change["stage"] for change in changes()) == ["completed", "requested"]
        assert {(change["userId"], *change["seals"]) for change in changes()} == {(os.geteuid(), "new (key-file)")}


@pytest.mark.nightly
def test_a_key_in_another_region_needs_no_fast_name_server(tmp_path, monkeypatch):
    with sealed_hosts(tmp_path / "root") as root:
        file = root.prepare("r", region="root-1") / "node.toml"
        file.write_text(
            re.sub(r'\[native\]\nlisten = ".*:(\d+)"', r'\g<0>\nadvertised = "localhost:\1"', file.read_text())
        )
        root.init("r")
        root.start("r")
        root.until_ready_says("r")
        with SyncKeyClient.from_endpoints(root.endpoints) as client:
            key = client.create_key().key_metadata.arn
        config = sealed_node(tmp_path, f'[seal]\nkind = "kms"\nkey = "{key}"\nendpoints = "{root.endpoints}"\n')
        (config.data / "seal-addresses.kms").write_text('{"localhost": ["127.0.0.2"]}')  # Outdated.
        for seconds, address in ((6, "127.0.0.1"), (0, None)):
            slow_name_server(tmp_path, monkeypatch, seconds=seconds, address=address)
            assert secrets_in(config) == SECRETS


@pytest.mark.nightly
def test_a_running_node_takes_the_old_passphrase_first(tmp_path):
    old, new, typo = b"the old passphrase\n", b"the new passphrase\n", b"the old passphrasr\n"
    with sealed_hosts(tmp_path) as hosts:
        hosts.prepare("a")
        hosts.set_seals("a", '[seal]\nkind = "passphrase"\n')
        hosts.init("a", old)
        hosts.start("a", old)
        hosts.until_ready_says("a")
        change = ("seal", "change", *hosts.config("a"), "--passphrase")
        assert "wrong passphrase" in hosts.run(*change, given=typo + new, status=1)
        hosts.run(*change, given=old + new)
        assert "nothing was changed" in hosts.run(*change, given=old + new)
        assert "got two" in hosts.run(*change, "--lost-passphrase", given=typo + old, status=1)
        hosts.run(*change, "--lost-passphrase", given=old)
        hosts.run("seal", "test", *hosts.config("a"), "passphrase", given=old)
