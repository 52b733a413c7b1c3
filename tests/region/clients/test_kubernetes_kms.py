"""`keycluster kubernetes run-plugin` with a real region and a gRPC client. tests/integrations/ has the API server."""

import json
import signal
import subprocess
import sys
from contextlib import suppress

import httpx
import pytest

from tests.support.ports import free_address, free_port
from tests.support.region.cli_shell import CommandLine
from tests.support.region.kms_plugin import kms_plugin
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.nightly, pytest.mark.product_timing]

SEED = b"the seed of Kubernetes data keys"


@pytest.fixture
def cli(region, tmp_path, capfd, monkeypatch):
    return CommandLine(region, tmp_path, capfd, monkeypatch)


def user(cli, name, actions="kms:Encrypt,kms:Decrypt"):
    cli.ok(f"key create --alias alias/{name}")
    cli.ok(f"iam user create {name}")
    cli.ok(f"iam policy put p --user {name} --allow {actions} --on '*'")
    cli.ok(f"iam access-key create --user {name} --save {name}.json")
    return "--endpoints", f"{name}.json", "--key", f"alias/{name}"


def key_id(cli, key):
    metadata = cli.json(f"key describe {key} --brief")["KeyMetadata"]
    return f"{metadata['Arn']}/{metadata['CurrentKeyMaterialId']}"


def decrypt(plugin, encrypted):
    return plugin.call("Decrypt", ciphertext=encrypted.ciphertext, key_id=encrypted.key_id).plaintext


def test_the_key_id_follows_rotations_and_the_alias_and_old_data_keys_decrypt(cli):
    with kms_plugin(*user(cli, "moving")) as plugin:
        stored = []
        for change in ("status", "key rotate alias/moving", f"alias update alias/moving {cli.ok('key create')}"):
            cli.ok(change)
            stored.append(plugin.call("Encrypt", plaintext=SEED))
            status = plugin.call("Status")
            assert (status.version, status.healthz) == ("v2", "ok")
            assert status.key_id == stored[-1].key_id == key_id(cli, "alias/moving")
        assert len({encrypted.key_id for encrypted in stored}) == 3
        plugin.kill()  # Leaves a stale socket.
        plugin.start()
        assert [decrypt(plugin, encrypted) for encrypted in stored] == [SEED] * 3
        plugin.process.terminate()
        assert plugin.process.wait(timeout=30) == 0
        assert not plugin.socket.exists()
        assert SEED.decode() not in plugin.log.read_text()


def test_probes_follow_the_key_and_a_removed_socket_returns(cli):
    def status(path):
        with suppress(httpx.ConnectError):
            return httpx.get(f"http://127.0.0.1:{port}{path}", trust_env=False).status_code

    port = free_port()
    arguments = *user(cli, "probed"), "--probe-port", str(port)
    with kms_plugin(*arguments) as plugin:
        wait_for(lambda: status("/ready") == 200)
        second = [
            sys.executable,
            "-m",
            "keycluster",
            "kubernetes",
            "run-plugin",
            *arguments,
            "--socket",
            f"{plugin.socket}2",
        ]
        done = subprocess.run(second, capture_output=True, text=True, timeout=60, check=False)
        assert (done.returncode, "--probe-port: can't listen" in done.stderr) == (1, True)
        cli.ok("key disable alias/probed")
        plugin.failure("Status")
        assert (status("/health"), status("/ready")) == (200, 503)
        cli.ok("key enable alias/probed")
        plugin.socket.unlink()
        wait_for(lambda: plugin.log.read_text().count("plugin listens") == 2)
        assert plugin.call("Status").healthz == "ok"
        assert status("/ready") == 200
        (other := plugin.socket.with_name("other")).write_text("not a socket")
        other.replace(plugin.socket)
        assert plugin.process.wait(timeout=30) == 1
        assert "is not a socket" in plugin.log.read_text()


def test_failures_name_their_cause_and_the_plugin_recovers(cli):
    with kms_plugin(*user(cli, "failing", "kms:Encrypt"), "--context", "cluster=a") as plugin:
        assert "kms:Decrypt" in plugin.failure("Encrypt", plaintext=SEED)
        assert plugin.failure("Status").startswith("PERMISSION_DENIED")
        cli.ok("iam policy put p --user failing --allow kms:Encrypt,kms:Decrypt --on alias/failing")
        encrypted = plugin.call("Encrypt", plaintext=SEED)
        stored = {"ciphertext": encrypted.ciphertext, "key_id": encrypted.key_id}

        cli.ok("key disable alias/failing")
        assert plugin.failure("Status").startswith("FAILED_PRECONDITION: DisabledException")
        assert plugin.failure("Decrypt", **stored).startswith("FAILED_PRECONDITION: DisabledException")
        cli.ok("key enable alias/failing")
        cli.ok("alias delete alias/failing")
        assert plugin.failure("Status").startswith("NOT_FOUND")

        assert "InvalidCiphertext" in plugin.failure("Decrypt", **stored | {"ciphertext": encrypted.ciphertext[:-1]})
        assert "not from this plugin" in plugin.failure("Decrypt", **stored | {"key_id": "1"})
        for plaintext in (b"", bytes(4097)):
            assert plugin.failure("Encrypt", plaintext=plaintext).startswith("INVALID_ARGUMENT")
        for raw in (b"\x0a\x05ab", b"\x12\x01\xff"):
            assert "not a valid protobuf" in plugin.failure("Encrypt", raw=raw)
        assert plugin.failure("Encrypt", plaintext=bytes(1 << 20)).startswith("RESOURCE_EXHAUSTED")
        assert decrypt(plugin, encrypted) == SEED

    with kms_plugin("--endpoints", "failing.json", "--key", "alias/failing", "--context", "cluster=b") as other:
        assert "InvalidCiphertext" in other.failure("Decrypt", **stored)


def test_the_plugin_starts_without_a_region_and_says_why_calls_fail(region, tmp_path):
    content = region.read()
    content["regions"] = {"us-east-1": {"nodes": [{"id": "n1", "az": "a", "native": free_address()}]}}
    (tmp_path / "down.json").write_text(json.dumps(content))
    with kms_plugin("--endpoints", tmp_path / "down.json", "--key", "alias/none", "--timeout", "1") as plugin:
        assert plugin.failure("Status").startswith("UNAVAILABLE: no node of us-east-1 could be reached")


def test_without_the_extra_the_command_says_how_to_install_it():
    program = "import sys; sys.modules['h2'] = None; from keycluster.__main__ import main; sys.exit(main())"
    command = [sys.executable, "-c", program, "kubernetes", "run-plugin", "--key", "k", "--socket", "s"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr.count("\n")) == (1, 1)
    assert "pip install '.[kubernetes]'" in done.stderr


def test_calls_fail_over_from_a_frozen_node(cli, region):
    node = region.nodes()[0]
    with kms_plugin(*user(cli, "failover"), "--az", node.az) as plugin:
        encrypted = plugin.call("Encrypt", plaintext=SEED)
        node.signal(signal.SIGSTOP)
        try:
            assert decrypt(plugin, encrypted) == SEED
        finally:
            node.signal(signal.SIGCONT)
