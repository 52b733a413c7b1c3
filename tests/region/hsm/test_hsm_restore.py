"""All HSM nodes are destroyed and restored from a backup, as docs/hsm/backups.md describes, with real processes."""

import json
import shutil
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from itertools import count
from pathlib import Path
from threading import Event

import pytest
from botocore.exceptions import ClientError
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import load_pem_public_key

from keycluster.client.hsm.client import HsmClient
from keycluster.cluster.wire.hsm_applications import Attributes
from keycluster.cluster.wire.hsm_mechanisms import KeyType, Usage
from keycluster.node.hsm.token.interface import TokenKind
from tests.support.node.common.system.s3_server import CREDENTIALS, moto_server, without_proxies
from tests.support.node.hsm.applications import check_signs
from tests.support.region.dev_region import dev_region
from tests.support.region.hsm_site import TENANT, HsmSite
from tests.support.waiting import wait_for

pytestmark = pytest.mark.nightly

USER = "--credentials ca.toml --password-file password"


@pytest.mark.timeout(900)
@pytest.mark.parametrize("kind", TokenKind)
def test_destroyed_cluster_is_restored_with_m_shares(tmp_path: Path, kind: TokenKind) -> None:
    for name, text in (("passphrase", "a long passphrase"), ("password", "a password"), ("tbs", "a certificate")):
        (tmp_path / name).write_text(text)
    with dev_region(tmp_path / "region", "--nodes", "1") as region, ExitStack() as stack:
        site, kms = HsmSite(tmp_path, kind, stack), region.boto3(region.node("n1"))
        cluster, store = site.create_store(region.endpoints_file, kms)
        key = kms.create_key(Origin="AWS_CLOUDHSM", CustomKeyStoreId=store)["KeyMetadata"]["KeyId"]
        before = kms.encrypt(KeyId=key, Plaintext=b"before the backup")["CiphertextBlob"]
        site.run(f"enable-applications {TENANT}")
        site.run(f"user create ca --password-file password {TENANT}")
        site.run(f"user credentials ca --out ca.toml {TENANT}")
        site.run(f"key generate root --type p-256 {USER}")
        public_key = load_pem_public_key(site.run("key public-key root --credentials ca.toml")["PublicKey"].encode())
        site.run(f"backup new-key --shares 3/5 --shares-to shares {TENANT}")
        site.run(f"backup create hsm.backup {TENANT}")
        after = kms.encrypt(KeyId=key, Plaintext=b"after the backup")["CiphertextBlob"]

        site.destroy("a")
        site.destroy("b")
        with pytest.raises(ClientError):
            kms.decrypt(CiphertextBlob=before)
        restore = f"restore hsm.backup {site.configure('c')} {TENANT}"
        restore += " --shares-file shares/share-5.txt --shares-file shares/share-2.txt"
        assert site.run(restore, 1)["error"] == "3 shares are needed, and there are 2"
        assert not (tmp_path / "c").exists()
        assert site.run(f"{restore} --shares-file shares/share-3.txt")["ClusterId"] == cluster
        site.resume(region, kms, cluster, store)
        restored = kms.encrypt(KeyId=key, Plaintext=b"restored")["CiphertextBlob"]
        plaintexts = [kms.decrypt(CiphertextBlob=blob)["Plaintext"] for blob in (before, after, restored)]
        assert plaintexts == [b"before the backup", b"after the backup", b"restored"]
        (tmp_path / "ca.toml").unlink()
        site.run(f"user credentials ca --out ca.toml {TENANT}")
        site.run(f"key sign root --in tbs --out tbs.sig {USER}")
        public_key.verify((tmp_path / "tbs.sig").read_bytes(), b"a certificate", ec.ECDSA(SHA256()))


class Load:
    """Creates keys and revokes access until the cluster is lost. It notes the time of each acknowledgement."""

    def __init__(self, kms, store: str, owner: HsmClient) -> None:
        self._kms, self._store, self._owner = kms, store, owner
        self.kms_keys, self.ciphertexts, self.keys, self.unshared, self.deleted = [], {}, {}, {}, {}
        self.is_lost = Event()

    def run(self) -> None:
        shared = []
        for number in count():
            key_id = self._kms.create_key(Origin="AWS_CLOUDHSM", CustomKeyStoreId=self._store)["KeyMetadata"]["KeyId"]
            self.kms_keys.append(key_id)
            self.ciphertexts[self._kms.encrypt(KeyId=key_id, Plaintext=b"data")["CiphertextBlob"]] = time.monotonic()
            kept, doomed = (
                self._owner.generate_key(KeyType("p-256"), Usage.SIGN, Attributes(label, label.encode())).name
                for label in (f"kept-{number}", f"doomed-{number}")
            )
            self.keys[kept] = time.monotonic()
            self._owner.share(kept, "guest")
            shared.append((kept, doomed))
            if len(shared) > 25:  # By now a backup has the share and the key.
                kept, doomed = shared.pop(0)
                self._owner.share(kept, "guest", is_shared=False)
                self._owner.delete(doomed)
                self.unshared[kept] = self.deleted[doomed] = time.monotonic()
            if self.is_lost.wait(1):
                return


@pytest.mark.timeout(900)
def test_a_cluster_lost_under_load_keeps_all_keys_and_revocations_older_than_a_minute(tmp_path, monkeypatch) -> None:
    for name, text in (("passphrase", "a long passphrase"), ("password", "a password")):
        (tmp_path / name).write_text(text)
    without_proxies(monkeypatch)
    with moto_server("vault") as s3, dev_region(tmp_path / "region", "--nodes", "1") as region, ExitStack() as stack:
        site, kms = HsmSite(tmp_path, TokenKind.SOFTWARE, stack), region.boto3(region.node("n1"))
        monkeypatch.setenv("KEYCLUSTER_ENVIRONMENT_FILE", str(tmp_path / "bucket.env"))
        monkeypatch.setenv("AWS_ENDPOINT_URL_S3", s3)
        cluster, store = site.create_store(region.endpoints_file, kms)
        credentials = "".join(f"{name}={value}\n" for name, value in CREDENTIALS.items())
        (tmp_path / "bucket.env").write_text(credentials)
        site.run(f"enable-applications {TENANT}")
        for user in ("owner", "guest", "leaver"):
            site.run(f"user create {user} --password-file password {TENANT}")
        site.run(f"backup new-key --shares 2/3 --shares-to shares {TENANT}")
        site.run(f"backup enable s3://vault/hsm {TENANT}")
        site.run(f"user delete leaver {TENANT}")

        load = Load(kms, store, site.client("owner"))
        with ThreadPoolExecutor() as pool:
            running = pool.submit(load.run)
            try:
                wait_for(lambda: running.done() or len(load.deleted) > 65, seconds_max=400)
                # With automatic backups no new key can be lost, but the region needs some lost keys to name.
                backed_up = set(load.kms_keys)
                site.run(f"backup off {TENANT}")
                enough = len(load.deleted) + 5
                wait_for(lambda: running.done() or len(load.deleted) >= enough)
                assert not running.done(), running.exception()
                for node in site.nodes.values():
                    node.kill()
                old = time.monotonic() - 60
            finally:
                load.is_lost.set()
        site.destroy("a")
        site.destroy("b")
        shutil.rmtree(tmp_path / "tenant")  # Its journal must not be what repeats the revocations.

        access = "--env-file bucket.env --shares-file shares/share-1.txt --shares-file shares/share-3.txt"
        names = site.run(f"restore s3://vault/hsm {site.configure('c')} {TENANT} --new-tenant {access}")["Backups"]
        assert len(names) == 2
        assert site.run(f"backup verify s3://vault/hsm/{names[0]} {access}")["Decrypted"]
        site.resume(region, kms, cluster, store)

        def older(times: dict) -> set:
            found = {name for name, at in times.items() if at < old}
            assert len(found) >= 10
            return found

        assert {kms.decrypt(CiphertextBlob=each)["Plaintext"] for each in older(load.ciphertexts)} == {b"data"}
        owner = site.client("owner")
        owned, shared = ({each.name: each for each in client.objects()} for client in (owner, site.client("guest")))
        for name in older(load.keys):
            check_signs(owner, owned[name])
        assert older(load.deleted).isdisjoint(owned)
        assert shared
        assert older(load.unshared).isdisjoint(shared)
        assert "leaver" not in json.dumps(site.run(f"user list {TENANT}"))

        def doctor() -> str:
            command = [sys.executable, "-m", "keycluster", "doctor", "--dir", tmp_path / "region", "--json"]
            return subprocess.run(command, capture_output=True, text=True, check=False).stdout

        lost = set(load.kms_keys)
        for key_id in load.kms_keys:
            with suppress(ClientError):
                kms.encrypt(KeyId=key_id, Plaintext=b"data")
                lost.remove(key_id)
        assert lost.isdisjoint(backed_up)
        kms.create_key(Origin="AWS_CLOUDHSM", CustomKeyStoreId=store)
        wait_for(lambda: "has 1 key without a backup" in doctor())
        report = doctor()
        named = {key_id for key_id in load.kms_keys if key_id in report}
        assert named
        assert named <= lost
        assert named == lost or "and others" in report
