"""The recipes of operate/seals.md, with Clevis, Tang, systemd-creds, a software TPM, SoftHSM2 and a second region."""

import json
import re
import shutil
import subprocess
import time

import pytest

from keycluster import SyncKeyClient
from tests.support.integrations.seal_devices import PAGE, follow_recipe, software_tpm, tang
from tests.support.node.common.seals import command_seal
from tests.support.node.hsm.node_processes import CONFIG
from tests.support.node.hsm.token.tokens import softhsm_or_skip
from tests.support.ports import free_address
from tests.support.processes import start_node
from tests.support.programs import program
from tests.support.region.sealed_hosts import sealed_hosts

pytestmark = pytest.mark.timeout(600)


@pytest.fixture
def hosts(tmp_path):
    with sealed_hosts(tmp_path / "region") as hosts:
        yield hosts


@pytest.fixture
def root(tmp_path):
    """A second region, `root-1`, whose one node runs."""
    with sealed_hosts(tmp_path / "root") as root:
        root.prepare("r", region="root-1")
        root.init("r")
        root.start("r")
        root.until_ready_says("r")
        yield root


@pytest.fixture
def servers(tmp_path):
    servers = tang(tmp_path / "tang"), software_tpm(tmp_path / "tpm")
    try:
        for server in servers:
            server.start()
        yield servers
    finally:
        for server in servers:
            server.stop()


def by_tang(folder, server):
    return follow_recipe("Tang", folder, {"tang.example.net": f"127.0.0.1:{server.port}"})


def by_tpm(heading, folder, server):
    tcti = f"swtpm:host=127.0.0.1,port={server.port}"
    places = {"device:/dev/tpmrm0": tcti, "/dev/tpmrm0": tcti, "/etc/credstore.encrypted": str(folder)}
    return follow_recipe(heading, folder, places)


def by_token(folder, device):
    device.mkdir()
    places = {"/mnt/token": str(device), "/usr/lib/softhsm/libsofthsm2.so": softhsm_or_skip()}
    return follow_recipe("PKCS #11 token", folder, places | {"--free": "--free --so-pin officer --pin user-pin"})


def by_region(folder, other, region="root-1"):
    return follow_recipe("Another region", folder, {"root-1": region}, KEYCLUSTER_ENDPOINTS=str(other.endpoints))


def test_three_nodes_restart_unattended_and_their_copies_do_not_open(tmp_path, hosts, root, servers):
    tang_server, tpm = servers
    a, b, c = map(hosts.prepare, "abc")
    hosts.set_seals("a", by_tang(a, tang_server) + by_tpm("TPM", a, tpm))
    hosts.set_seals("b", by_token(b, tmp_path / "token"))
    hosts.set_seals("c", by_region(c, root))
    for name in "abc":
        hosts.run("config", "check", str(hosts.folder / name / "node.toml"))
    hosts.init("a")
    hosts.start("a")
    hosts.until_ready_says("a")
    for name in "bc":
        hosts.run("node", "join", *hosts.config(name), given=hosts.run("node", "create-token", "--az", name).encode())
        hosts.list_node(name)
        hosts.start(name)
        hosts.until_ready_says(name)
    for name in "abc":
        hosts.until_serves(name, "voter")
        assert "failed" not in hosts.run("seal", "test", *hosts.config(name))
    hosts.run("key", "create", "--alias", "alias/app")
    ciphertext = hosts.run("data", "encrypt", "--key", "alias/app", given=b"before the power cut")

    def restart_all():
        began = time.monotonic()
        for name in "abc":
            hosts.start(name)
        for name in "abc":
            hosts.until_ready_says(name)
        print(f"three nodes ready after {time.monotonic() - began:.1f} s")
        assert "before the power cut" in hosts.run("data", "decrypt", given=ciphertext.encode())
        for name in "abc":
            hosts.kill(name)

    for name in "abc":
        hosts.kill(name)
    root.run("key", "rotate", "alias/seal")
    with SyncKeyClient.from_endpoints(root.endpoints) as client:
        client.update_alias(alias_name="alias/seal", target_key_id=client.create_key().key_metadata.arn)
    restart_all()
    assert "seal=tang" in hosts.log("a")
    tang_server.stop()
    restart_all()
    assert "seal=tpm" in hosts.log("a")

    # The thief has every file of the three machines, but another TPM, no token, and no route to Tang or the region.
    tpm.stop()
    tpm.folder.rename(tmp_path / "real-tpm")
    tpm.folder.mkdir()
    tpm.start()
    (tmp_path / "token/tokens").rename(tmp_path / "real-tokens")
    (tmp_path / "token/tokens").mkdir()
    root.stop("r")
    shutil.copytree(hosts.folder, tmp_path / "stolen")
    with sealed_hosts(tmp_path / "stolen") as stolen:
        for name in "abc":
            stolen.start(name)
        for name, reason in (("a", "; seal tpm: sh exited"), ("b", "no tokens labelled"), ("c", "is unreachable")):
            print(stolen.until_ready_says(name, reason), end="")
            assert stolen.stop(name) == 0
            stolen.run("seal", "test", *stolen.config(name), status=1)
            assert reason in stolen.run("region", "recover", *stolen.config(name), "--yes", status=1)

    # The real nodes wait, and open once their devices are back.
    for name in "abc":
        hosts.start(name)
    for name in "abc":
        hosts.until_ready_says(name, "sealed")
    tang_server.start()
    shutil.rmtree(tmp_path / "token/tokens")
    (tmp_path / "real-tokens").rename(tmp_path / "token/tokens")
    root.start("r")
    for name in "abc":
        hosts.until_ready_says(name)
    assert "before the power cut" in hosts.run("data", "decrypt", given=ciphertext.encode())

    for name in "ac":
        hosts.kill(name)
    hosts.stop("b")
    hosts.run("region", "recover", *hosts.config("b"), "--yes")
    hosts.start("b")
    hosts.until_ready_says("b")
    secrets = ("user-pin", json.loads((c / "root-1.json").read_text())["secret_access_key"], "Traceback")
    assert not any(secret in hosts.log(name) for secret in secrets for name in "abc")


def test_systemd_creds_seals_a_node_and_tang_its_restored_copy(hosts, servers, tmp_path, monkeypatch):
    """The test loads the credential that the recipe's unit setting names, in systemd's place."""
    folder = hosts.prepare("a")
    hosts.set_seals("a", by_tpm("systemd-creds", folder, servers[1]))
    tcti = f"swtpm:host=127.0.0.1,port={servers[1].port}"
    # systemd-creds leaves its sessions to the kernel's resource manager, which a software TPM lacks.
    subprocess.run([program("tpm2_flushcontext"), f"--tcti={tcti}", "--loaded-session"], check=True, timeout=60)
    [(name, file)] = set(re.findall(r"LoadCredentialEncrypted=(\S+):/etc/credstore.encrypted/(\S+)", PAGE))
    decrypt = [program("systemd-creds"), "decrypt", f"--tpm2-device={tcti}", f"--name={name}"]
    subprocess.run([*decrypt, folder / file, tmp_path / name], check=True, timeout=60)
    monkeypatch.setenv("CREDENTIALS_DIRECTORY", str(tmp_path))
    words = ("--endpoints", str(hosts.endpoints), "--shares", "1/1", "--shares-to", "shares")
    hosts.run("region", "init", *hosts.config("a"), *words)
    hosts.start("a")
    hosts.until_ready_says("a")
    hosts.run("key", "create", "--alias", "alias/app")
    assert "seal creds of a is untested" in hosts.run("status")
    hosts.stop("a")
    hosts.run("access-key", "recover", *hosts.config("a"), "--save", "recovered.json")

    hosts.set_seals("b", by_tang(hosts.prepare("b"), servers[0]))
    hosts.endpoints = hosts.folder / "restored.json"
    words = ("--endpoints", str(hosts.endpoints), "--shares-file", "shares/share-1.txt")
    hosts.run("region", "restore", "a/data", *hosts.config("b"), "--account", "123456789012", *words)
    hosts.start("b")
    hosts.until_ready_says("b")
    assert "alias/app" in hosts.run("key", "list")


def test_a_disabled_key_and_regions_that_seal_each_other(hosts, root):
    hosts.set_seals("a", by_region(hosts.prepare("a"), root))
    file = hosts.folder / "a/node.toml"
    file.write_text(file.read_text().replace("processes = 1", "processes = 2"))
    hosts.init("a")
    root.run("key", "disable", "alias/seal")
    hosts.start("a")
    hosts.until_ready_says("a", "DisabledException: the key is disabled")
    root.run("key", "enable", "alias/seal")
    hosts.until_ready_says("a")

    root.stop("r")
    before = (root.folder / "r/data/node.sealed").read_bytes()
    table = by_region(root.folder / "r", hosts, "on-prem-1")
    complaint = root.add_seals("r", table, "--remove", "key-file", status=1)
    assert "regions root-1 and on-prem-1 would seal each other" in complaint
    own = table.replace('"on-prem-1"', '"root-1"').replace("on-prem-1.json", str(root.endpoints))
    assert "can't be sealed by its own key" in root.add_seals("r", own, status=1)
    assert (root.folder / "r/data/node.sealed").read_bytes() == before
    root.add_seals("r", table)
    assert "would seal each other" in root.run("seal", "change", *root.config("r"), "--remove", "key-file", status=1)

    root.start("r")
    root.until_ready_says("r")
    hosts.stop("a")
    root.run("key", "schedule-deletion", "alias/seal")
    hosts.start("a")
    hosts.until_ready_says("a", "pending deletion")


def test_an_hsm_node_changes_its_seal_and_waits_for_it(hosts, servers):
    folder = hosts.folder
    (folder / "h.toml").write_text(CONFIG.format(name="h", address=free_address()))
    (folder / "passphrase").write_text("the officer's passphrase")
    config = ("--config", "h.toml")
    files = ("--passphrase-file", "passphrase")
    hosts.run("hsm", "init", *config, "--tenant", "tenant", *files)
    (folder / "add.toml").write_text(by_tang(folder, servers[0]) + command_seal("spare", "exit 1"))
    assert "seal spare" in hosts.run("seal", "change", *config, "--add", "add.toml", status=1)
    (folder / "add.toml").write_text(by_tang(folder, servers[0]))
    hosts.run("seal", "change", *config, "--add", "add.toml", "--remove", "key-file")
    (folder / "h.key").unlink()
    servers[0].stop()
    with start_node(config[1], is_hsm=True, log=folder / "h.log", cwd=folder) as node:
        node.wait_for_line("node is sealed")
        servers[0].start()
        node.wait_for_line("node is unsealed")
        hosts.run("hsm", "status", "--tenant", "tenant", *files)
        servers[0].stop()
        hosts.run("seal", "test", *config, status=1)
        node.wait_for_line("a seal fails")
        hosts.run("seal", "change", *config, "--key-file", "new.key")
    assert any(b"ChangeSeals" in file.read_bytes() for file in (folder / "h").rglob("*") if file.is_file())
    with start_node(config[1], is_hsm=True, log=folder / "again.log", cwd=folder) as node:
        node.wait_for_line("HSM node is up")
