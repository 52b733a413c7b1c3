"""All HSM nodes are destroyed and restored from a backup, as docs/hsm/backups.md describes, with real processes."""

import json
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
from botocore.exceptions import ClientError
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import load_pem_public_key

from keycluster.node.hsm.token.interface import TokenKind
from tests.support.node.hsm.node_processes import CONFIG
from tests.support.node.hsm.token.tokens import settings
from tests.support.ports import free_address
from tests.support.processes import ServerProcess, start_node
from tests.support.region.dev_region import dev_region
from tests.support.waiting import wait_for

pytestmark = pytest.mark.nightly

TENANT = "--tenant tenant --passphrase-file passphrase"
USER = "--credentials ca.toml --password-file password"


class Site:
    """A tenant's machines: HSM node processes, and the command line."""

    def __init__(self, directory: Path, kind: TokenKind, stack: ExitStack) -> None:
        self._directory, self._kind, self._stack = directory, kind, stack
        self.nodes: dict[str, ServerProcess] = {}

    def run(self, line: str, status: int | None = 0):
        command = [sys.executable, "-m", "keycluster", "hsm", *line.split(), "--json"]
        done = subprocess.run(
            command, cwd=self._directory, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False
        )
        assert status in (None, done.returncode), done.stdout + done.stderr
        return json.loads(done.stdout or done.stderr)

    def configure(self, name: str) -> str:
        text = CONFIG.format(name=name, address=free_address())
        if self._kind is TokenKind.PKCS11:
            module = settings(self._directory / f"{name}-softhsm")
            variables = ", ".join(f"{key} = {json.dumps(value)}" for key, value in module.variables.items())
            token = f'kind = "pkcs11"\nmodule = {json.dumps(module.path)}\nvariables = {{{variables}}}'
            text = text.replace('kind = "software"', token)
        (self._directory / f"{name}.toml").write_text(text)
        return f"--config {name}.toml"

    def start(self, name: str) -> None:
        process = start_node(f"{name}.toml", is_hsm=True, log=self._directory / f"{name}.out", cwd=self._directory)
        self.nodes[name] = self._stack.enter_context(process)
        process.wait_for_line("is up")

    def join(self, name: str) -> None:
        self.run(f"join {self.configure(name)} {TENANT}")
        self.start(name)
        wait_for(
            lambda: all(not m["Trouble"] and m["Reaches"] for m in self.run(f"status {TENANT}", None)["Members"]),
        )

    def destroy(self, name: str) -> None:
        self.nodes[name].end()
        (self._directory / f"{name}.key").unlink()
        shutil.rmtree(self._directory / name)
        if self._kind is TokenKind.PKCS11:
            shutil.rmtree(self._directory / f"{name}-softhsm")


@pytest.mark.timeout(900)
@pytest.mark.parametrize("kind", TokenKind)
def test_destroyed_cluster_is_restored_with_m_shares(tmp_path: Path, kind: TokenKind) -> None:
    for name, text in (("passphrase", "a long passphrase"), ("password", "a password"), ("tbs", "a certificate")):
        (tmp_path / name).write_text(text)
    with dev_region(tmp_path / "region", "--nodes", "1") as region, ExitStack() as stack:
        site, kms = Site(tmp_path, kind, stack), region.boto3(region.node("n1"))
        register = f"register {TENANT} --endpoints {region.endpoints_file}"

        def state_is(wanted: str) -> bool:
            return kms.describe_custom_key_stores()["CustomKeyStores"][0]["ConnectionState"] == wanted

        created = site.run(f"init {site.configure('a')} {TENANT}")
        site.start("a")
        site.join("b")
        site.run(register)
        store = kms.create_custom_key_store(
            CustomKeyStoreName="ours",
            CloudHsmClusterId=created["ClusterId"],
            TrustAnchorCertificate=(tmp_path / "tenant/ca.pem").read_text(),
            KeyStorePassword=created["Password"],
        )["CustomKeyStoreId"]
        kms.connect_custom_key_store(CustomKeyStoreId=store)
        wait_for(lambda: state_is("CONNECTED"))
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
        assert site.run(f"{restore} --shares-file shares/share-3.txt")["ClusterId"] == created["ClusterId"]
        site.start("c")
        site.join("d")
        site.run(register)

        # The region has changed kmsuser's password after the backup, or may have.
        kms.disconnect_custom_key_store(CustomKeyStoreId=store)
        password = site.run(f"users set kmsuser {TENANT}")["Password"]
        kms.update_custom_key_store(
            CustomKeyStoreId=store, CloudHsmClusterId=created["ClusterId"], KeyStorePassword=password
        )
        kms.connect_custom_key_store(CustomKeyStoreId=store)
        wait_for(lambda: state_is("CONNECTED"))
        restored = kms.encrypt(KeyId=key, Plaintext=b"restored")["CiphertextBlob"]
        plaintexts = [kms.decrypt(CiphertextBlob=blob)["Plaintext"] for blob in (before, after, restored)]
        assert plaintexts == [b"before the backup", b"after the backup", b"restored"]
        (tmp_path / "ca.toml").unlink()
        site.run(f"user credentials ca --out ca.toml {TENANT}")
        site.run(f"key sign root --in tbs --out tbs.sig {USER}")
        public_key.verify((tmp_path / "tbs.sig").read_bytes(), b"a certificate", ec.ECDSA(SHA256()))
