"""`hsm rotate` with real processes, under load from nginx and a region's custom key store."""

import json
import re
import ssl
import subprocess
import sys
import threading
from contextlib import contextmanager

import pytest

from keycluster import SyncKeyClient
from keycluster.node.hsm.tenant import KnownCluster, write_known, write_tenant
from keycluster.node.hsm.token.interface import TokenKind
from tests.support.integrations.pkcs11 import ReaderShell, nginx
from tests.support.node.hsm.member_processes import member_processes
from tests.support.node.hsm.node_processes import CONFIG
from tests.support.ports import free_address
from tests.support.processes import start_node
from tests.support.region.dev_region import dev_region
from tests.support.waiting import wait_for

pytestmark = pytest.mark.timeout(900)
TENANT = "--tenant tenant --passphrase-file passphrase"


class RotationSite:
    """The officer's machine, and a region with a key in a connected store."""

    def __init__(self, directory, members, region):
        self.directory, self.kms, self._hsm = directory, region.boto3(region.node("n1")), members.cluster.hsm
        self._endpoints_file = region.endpoints_file
        self.register = f"register --endpoints {region.endpoints_file}"
        hsm, environment = self._hsm, self._hsm.environment
        (directory / "passphrase").write_text("a long passphrase")
        write_tenant(
            directory / "tenant", hsm.tenant, b"a long passphrase", disk=environment.disk, entropy=environment.entropy
        )
        write_known(directory / "tenant", KnownCluster(hsm.cluster_id, tuple(hsm.members)), disk=environment.disk)
        self.run(f"{self.register} {TENANT}")
        self.store = self.kms.create_custom_key_store(
            CustomKeyStoreName="ours",
            CloudHsmClusterId=hsm.cluster_id,
            TrustAnchorCertificate=(directory / "tenant/ca.pem").read_text(),
            KeyStorePassword=hsm.password,
        )["CustomKeyStoreId"]
        self.connect()
        self.ciphertexts = []
        self.key = self.new_key()

    def start(self, line):
        command = [sys.executable, "-m", "keycluster", "hsm", *line.split()]
        pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        return subprocess.Popen(command, cwd=self.directory, text=True, **pipes)

    def run(self, line, status=0):
        with self.start(line) as process:
            printed = process.communicate()[0]
        assert status in (None, process.returncode), printed
        return printed

    def described(self):
        return self.kms.describe_custom_key_stores()["CustomKeyStores"][0]

    def connect(self):
        self.kms.connect_custom_key_store(CustomKeyStoreId=self.store)
        wait_for(lambda: self.described()["ConnectionState"] == "CONNECTED")

    def wait_until_region_uses_all_members(self):
        """The region reconnects with a backoff, so it may not use a restarted member for up to 10 s."""

        def troubles():
            [cluster] = client.list_hsm_clusters(health_of=self._hsm.cluster_id).hsm_clusters
            return [member.trouble for member in cluster.health]

        with SyncKeyClient.from_endpoints(self._endpoints_file) as client:
            wait_for(lambda: troubles() == [None] * len(self._hsm.members), explain=troubles)

    def new_key(self):
        key = self.kms.create_key(Origin="AWS_CLOUDHSM", CustomKeyStoreId=self.store)["KeyMetadata"]["KeyId"]
        self.ciphertexts.append(self.kms.encrypt(KeyId=key, Plaintext=b"secret")["CiphertextBlob"])
        return key

    def use_key(self):
        ciphertext = self.kms.encrypt(KeyId=self.key, Plaintext=b"secret")["CiphertextBlob"]
        assert self.decrypts(ciphertext)

    def decrypts(self, ciphertext):
        return self.kms.decrypt(CiphertextBlob=ciphertext)["Plaintext"] == b"secret"


@contextmanager
def load(*calls):
    """Repeats each call in a thread. Yields a function that waits for more of each, and checks that none failed."""
    counts, failures, is_done = [0] * len(calls), [], threading.Event()

    def repeat(number):
        while not is_done.wait(0.02):
            try:
                calls[number]()
                counts[number] += 1
            except Exception as error:  # noqa: BLE001
                failures.append(error)

    def wait_for_calls():
        before = list(counts)
        wait_for(lambda: failures or all(now >= then + 20 for now, then in zip(counts, before, strict=True)))
        assert failures == []

    threads = [threading.Thread(target=repeat, args=[number]) for number in range(len(calls))]
    for thread in threads:
        thread.start()
    try:
        yield wait_for_calls
    finally:
        is_done.set()
        for thread in threads:
            thread.join()
    print(f"{counts} calls, {len(failures)} failed")
    assert failures == []


@pytest.mark.parametrize("kind", TokenKind)
def test_no_call_fails_while_one_member_is_killed_and_another_is_down(tmp_path, kind):
    for name in ("members", "nginx"):
        (tmp_path / name).mkdir()
    with (
        member_processes(tmp_path / "members", azs="abc", token_kind=kind) as members,
        dev_region(tmp_path / "region", "--nodes", "1") as region,
    ):
        site = RotationSite(tmp_path, members, region)
        with nginx(ReaderShell(tmp_path / "nginx", members)) as (request, _):
            with load(lambda: request(ssl.TLSVersion.TLSv1_3), site.use_key) as wait_for_calls:
                members.kill(2)
                wait_for_calls()
                rotate = f"rotate --backup later --shares 1/1 --shares-to new {TENANT}"
                rotate += " " + re.search(r"--confirm \w+", site.run(rotate, 1))[0]
                with site.start(rotate) as process:
                    assert any("distributing" in line for line in process.stdout)
                    members.kill(0)
                    assert "the rotation isn't complete" in process.communicate()[0]
                wait_for_calls()
                members.start(0)
                members.wait_until_serving(0)
                site.new_key()
                assert "rotation 1 is complete" in site.run(rotate, 1)
                site.new_key()
                members.start(2)
                members.wait_until_serving(2)
                assert json.loads(site.run(f"rotate --resume --json {TENANT}"))["Missing"] == []
                wait_for(lambda: site.run(f"status {TENANT}", None).count("serves") == 3)
                site.wait_until_region_uses_all_members()
                wait_for_calls()
                members.kill(0)
                wait_for_calls()
                members.kill(1)  # The member that missed the rotation now serves alone.
                wait_for_calls()
            assert all(map(site.decrypts, site.ciphertexts))
            assert site.described()["TrustAnchorCertificate"] == (tmp_path / "tenant/ca.pem").read_text()


def test_a_store_returns_to_a_backup_from_before_a_rotation_whose_directory_is_lost(tmp_path):
    (tmp_path / "members").mkdir()
    with dev_region(tmp_path / "region", "--nodes", "1") as region:
        with member_processes(tmp_path / "members") as members:
            site = RotationSite(tmp_path, members, region)
            site.run(f"backup new-key --shares 1/1 --shares-to old {TENANT}")
            site.run(f"backup create earlier {TENANT}")
            site.kms.disconnect_custom_key_store(CustomKeyStoreId=site.store)
            for name in ("first", "second"):
                rotate = f"rotate --backup {name} --shares 1/1 --shares-to {name}-shares {TENANT}"
                site.run(f"{rotate} " + re.search(r"--confirm \w+", site.run(rotate, 1))[0])
            site.run(f"{site.register} {TENANT}")
            site.connect()
            site.use_key()
            site.kms.disconnect_custom_key_store(CustomKeyStoreId=site.store)
        (tmp_path / "tenant").rename(tmp_path / "lost")
        for name in "xy":
            (tmp_path / f"{name}.toml").write_text(CONFIG.format(name=name, address=free_address()))
        site.run(f"restore earlier --config x.toml --shares-file old/share-1.txt --new-tenant {TENANT}")
        with start_node("x.toml", is_hsm=True, log=tmp_path / "x.out", cwd=tmp_path) as first:
            first.wait_for_line("is up")
            site.run(f"join --config y.toml {TENANT}")
            with start_node("y.toml", is_hsm=True, log=tmp_path / "y.out", cwd=tmp_path):
                wait_for(lambda: site.run(f"status {TENANT}", None).count("serves") == 2)
                assert "--roll-back" in site.run(f"{site.register} {TENANT}", 1)
                site.run(f"{site.register} --roll-back {TENANT}")
                password = json.loads(site.run(f"service-user set kmsuser --json {TENANT}"))["Password"]
                site.kms.update_custom_key_store(CustomKeyStoreId=site.store, KeyStorePassword=password)
                site.connect()
                assert site.decrypts(site.ciphertexts[0])
