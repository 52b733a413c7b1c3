"""The client and the CLI's client commands need no system call that macOS or Windows lacks."""

import json
import os
import shlex
import subprocess
import time

import pytest

from keycluster import SyncKeyClient
from keycluster.cli.parser import commands_with
from keycluster.cli.tree import build_parser
from tests.support.officers import officer_options
from tests.support.other_systems import PLATFORMS, command
from tests.support.paths import TESTS
from tests.support.region.dev_region import dev_region
from tests.support.trail.barrier import wait_for_trail
from tests.support.waiting import wait_for
from tests.support.workflows import script_of

MAIN = "from keycluster.__main__ import main; raise SystemExit(main())"
RUN_LINES = """
import contextlib, io, json, shlex, sys
from keycluster.__main__ import main
results = []
for line in sys.argv[1:]:
    sys.argv[1:] = shlex.split(line)
    with contextlib.redirect_stdout(io.StringIO()), contextlib.redirect_stderr(io.StringIO()) as errors:
        try:
            status = main()
        except SystemExit as wrong_line:
            status = wrong_line.code
    results.append([line, status, errors.getvalue()])
print(json.dumps(results))
"""
CLIENT_LINES = (
    "status",
    "key create --alias alias/{0}",
    "key list",
    "key describe alias/{0}",
    "data encrypt --key alias/{0} --in plain",
    "data encrypt-file --key alias/{0} plain sealed",
    "data encrypt-file --key alias/{0} plain sealed",  # Replaces the first.
    "data decrypt-file sealed opened",
    "data decrypt-file sealed /dev/null",
    "key create --alias alias/{0}-signing --spec ECC_NIST_P256 --usage SIGN_VERIFY",
    "data sign --key alias/{0}-signing --in plain --out signature",
    "data verify --key alias/{0}-signing --in plain --signature signature",
    "key public-key --key alias/{0}-signing --out public.pem",
    "key create --alias alias/{0}-imported --origin EXTERNAL",
    "key import alias/{0}-imported material --encoding hex --wrapping-key-spec RSA_2048 --expires never",
    "iam user create {0}",
    "iam access-key create --user {0} --save user.json",
    "iam whoami --endpoints user.json",
    "access-key create --account 123456789012 --save-env account.env",
    "service create {1} --save service.json",
    "grant list alias/{0}",
    "key-store list",
    "node create-token --az us-east-1a",
    "endpoints update --endpoints user.json",
    "recovery-key create --replace --shares 3/5 --shares-to shares",
    "backup create region.backup",
    "backup verify region.backup --decrypt --shares-file shares/share-1.txt --shares-file shares/share-2.txt "
    "--shares-file shares/share-3.txt",
    "audit query {2}",
    "audit verify {2}",
    "audit usage {2} --account 123456789012 --month {3}",
    "doctor --ignore zones --ignore theft --ignore backups --ignore trail --ignore address --ignore disks",
    "completion zsh",
)
SERVER_LINES = {
    "dev": "dev --processes 2",
    "node run": "node run --config c",
    "region init": "region init --config c --endpoints e",
    "node join": "node join --config c --token-file t",
    "region recover": "region recover --config c",
    "region restore": "region restore b --config c --endpoints e",
    "config": "config check c",
    "seal": "seal change --config c --key-file k",
    "access-key recover": "access-key recover --config c --save s",
    "hsm": "hsm status --tenant t",
    "test bench": "test bench",
    "test simulate": "test simulate --core",
    "test torture": "test torture --dir d",
    "kubernetes run-plugin": "kubernetes run-plugin --key k --socket s",
    "kubernetes init-pod": "kubernetes init-pod --settings s --pod p --host h",
    "setup": "setup",
    "key take-back": "key take-back b",
    "region quorum recover": "region quorum recover --config c --threshold 1 --officer a=a",
}
USE_CLIENTS = """
import asyncio, sys
import keycluster
cache = keycluster.DataKeyCacheLimits(seconds_max=60)
async def main():
    async with keycluster.KeyClient.from_endpoints(sys.argv[1], data_key_cache=cache) as client:
        key = (await client.create_key()).key_metadata.key_id
        return await client.encrypt_text(b"hello", key_id=key)
text = asyncio.run(main())
with keycluster.SyncKeyClient.from_endpoints(sys.argv[1]) as client:
    client.create_key()
    print(client.decrypt_text(text).decode())
"""

pytestmark = pytest.mark.parametrize("system", PLATFORMS)


@pytest.fixture(scope="module")
def region(tmp_path_factory):
    with dev_region(tmp_path_factory.mktemp("region") / "region", "--nodes", "1") as running:
        with SyncKeyClient.from_endpoints(running.endpoints_file) as client:
            client.create_key()
            wait_for_trail(client)
        assert any((running.folder / "objects").rglob("*.gz"))
        yield running


def run(system, code, *arguments, **options):
    done = subprocess.run(command(system, code, *arguments), capture_output=True, text=True, check=False, **options)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.nightly
def test_client_commands_work(system, region, tmp_path):
    content = b"one\r\ntwo\n\x1a"
    (tmp_path / "plain").write_bytes(content)
    (tmp_path / "material").write_text("ab" * 32)
    lines = [
        line.format(system, system.lower(), region.folder / "objects", time.strftime("%Y-%m")) for line in CLIENT_LINES
    ]
    variables = os.environ | {"KEYCLUSTER_ENDPOINTS": str(region.endpoints_file)}
    results = json.loads(run(system, RUN_LINES, *lines, cwd=tmp_path, env=variables))
    if failures := [f"{line}: {errors}" for line, status, errors in results if status != 0]:
        pytest.fail("".join(failures))
    assert (tmp_path / "opened").read_bytes() == content
    assert not list(tmp_path.glob(".keycluster-*"))


def test_server_commands_say_that_they_need_linux(system, tmp_path):
    assert set(SERVER_LINES) == set(commands_with(build_parser(), "needs_linux"))
    results = json.loads(run(system, RUN_LINES, *SERVER_LINES.values(), cwd=tmp_path))
    for name, (_, status, errors) in zip(SERVER_LINES, results, strict=True):
        assert status in (1, 2)
        if (name, system) == ("dev", "macOS"):
            assert "several processes per node need Linux" in errors
            continue
        assert f"`keycluster {name}` needs Linux; on {system}" in errors
        assert errors.count("\n") == 1
    assert not list(tmp_path.iterdir())


def test_an_officer_approves_a_waiting_command(system, region, tmp_path):
    (tmp_path / "passphrase").write_text("long enough for an officer")
    run(system, MAIN, "region", "quorum", "new-key", "o.key", "--passphrase-file=passphrase", cwd=tmp_path)
    (tmp_path / "o.pub").write_text((tmp_path / "o.key.pub").read_text(), encoding="utf-16")
    options = [*officer_options(tmp_path, "ab"), "--officer=o=o.pub", f"--endpoints={region.endpoints_file}"]
    words, log = command(system, MAIN, "region", "quorum", "set", *options, "--approvals=inbox"), tmp_path / "log"
    with log.open("w") as errors, subprocess.Popen(words, stderr=errors, cwd=tmp_path) as waiting:
        try:
            wait_for(lambda: waiting.poll() is not None or "waiting for approval" in log.read_text())
            assert waiting.poll() is None, log.read_text()
            [request] = tmp_path.glob("inbox/*.request")
            (tmp_path / "inbox/message.txt").touch()
            options = ["--key-file=o.key", "--passphrase-file=passphrase", "--yes", "--out=inbox/o.approval.txt"]
            run(system, MAIN, "region", "quorum", "approve", request, *options, cwd=tmp_path)
            wait_for(lambda: "approved by o" in log.read_text(), explain=log.read_text)
        finally:
            waiting.kill()
    assert log.read_text().count("ignored: ") == log.read_text().count("message.txt: its name lacks .approval") == 1


def test_both_clients_work(system, region):
    assert run(system, USE_CLIENTS, region.endpoints_file) == "hello\n"


@pytest.mark.nightly
@pytest.mark.timeout(600)
def test_the_tests_that_the_client_workflow_selects_pass(system, tmp_path):
    arguments = shlex.split(script_of("client.yml", "client", "tests").removeprefix("python -m pytest"))
    arguments.append(f"--basetemp={tmp_path}")  # On Linux, pytest calls `os.getuid` for its default.
    run(system, "import pytest; raise SystemExit(pytest.main())", *arguments, cwd=TESTS.parent)
