"""A tenant's HSM cluster of real processes, installed and connected with the manual's commands."""

import json
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

from keycluster.client.hsm.client import HsmClient
from keycluster.client.hsm.credentials import read_credentials
from keycluster.node.hsm.token.interface import TokenKind
from tests.support.node.hsm.node_processes import CONFIG
from tests.support.node.hsm.token.tokens import settings
from tests.support.ports import free_address
from tests.support.processes import ServerProcess, start_node
from tests.support.waiting import wait_for

TENANT = "--tenant tenant --passphrase-file passphrase"


class HsmSite:
    """A tenant's machines: HSM node processes, and the command line."""

    def __init__(self, directory: Path, kind: TokenKind, stack: ExitStack) -> None:
        self._directory, self._kind, self._stack = directory, kind, stack
        self.nodes: dict[str, ServerProcess] = {}
        self.python: Path | str = sys.executable
        """The interpreter, and so the release, of later commands and nodes."""

    def run(self, line: str, status: int | None = 0):
        command = [self.python, "-m", "keycluster", "hsm", *line.split(), "--json"]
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
        log, program = self._directory / f"{name}.out", (self.python, "-m", "keycluster")
        log.unlink(missing_ok=True)
        process = start_node(f"{name}.toml", is_hsm=True, log=log, program=program, cwd=self._directory)
        self.nodes[name] = self._stack.enter_context(process)
        process.wait_for_line("is up")

    def join(self, name: str) -> None:
        self.run(f"join {self.configure(name)} {TENANT}")
        self.start(name)
        wait_for(
            lambda: all(not m["Trouble"] and m["Reaches"] for m in self.run(f"status {TENANT}", None)["Members"]),
        )

    def client(self, user: str) -> HsmClient:
        (path := self._directory / f"{user}.toml").unlink(missing_ok=True)
        self.run(f"user credentials {user} --out {path.name} {TENANT}")
        client = self._stack.enter_context(HsmClient(read_credentials(path), timeout_s=10))
        client.log_in(user, "a password")
        return client

    def create_store(self, endpoints_file: Path, kms) -> tuple[str, str]:
        """Founds a cluster of a and b. Returns its id, and that of its connected custom key store."""
        created = self.run(f"init {self.configure('a')} {TENANT}")
        self.start("a")
        self.join("b")
        self.run(f"register {TENANT} --endpoints {endpoints_file}")
        store = kms.create_custom_key_store(
            CustomKeyStoreName="ours",
            CloudHsmClusterId=created["ClusterId"],
            TrustAnchorCertificate=(self._directory / "tenant/ca.pem").read_text(),
            KeyStorePassword=created["Password"],
        )["CustomKeyStoreId"]
        connect(kms, store)
        return created["ClusterId"], store

    def resume(self, region, kms, cluster: str, store: str) -> None:
        """Starts the restored member c, adds d, takes a backup, and connects the store to them."""
        self.start("c")
        self.join("d")
        self.run(f"backup create restored.backup {TENANT}")
        self.reconnect(region, kms, cluster, store)

    def reconnect(self, region, kms, cluster: str, store: str) -> None:
        self.run(f"register {TENANT} --endpoints {region.endpoints_file}")
        # The region has changed kmsuser's password after the backup, or may have.
        kms.disconnect_custom_key_store(CustomKeyStoreId=store)
        password = self.run(f"service-user set kmsuser {TENANT}")["Password"]
        kms.update_custom_key_store(CustomKeyStoreId=store, CloudHsmClusterId=cluster, KeyStorePassword=password)
        connect(kms, store)

    def destroy(self, name: str) -> None:
        self.nodes[name].end()
        (self._directory / f"{name}.key").unlink()
        shutil.rmtree(self._directory / name)
        if self._kind is TokenKind.PKCS11:
            shutil.rmtree(self._directory / f"{name}-softhsm")


def connect(kms, store: str) -> None:
    kms.connect_custom_key_store(CustomKeyStoreId=store)
    wait_for(lambda: kms.describe_custom_key_stores()["CustomKeyStores"][0]["ConnectionState"] == "CONNECTED")
