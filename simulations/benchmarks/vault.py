"""Runs Vault as a production node is set up: TLS, Raft storage, a token with a policy, and an audit file."""

import json
import shutil
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final

import msgspec
from cryptography.hazmat.primitives import serialization

from keycluster.node.identity.pki import to_pem
from keycluster.simulations.benchmarks.http_load import client_tls
from keycluster.simulations.benchmarks.processes import HOST, START_S_MAX, new_tls_identity
from keycluster.simulations.benchmarks.servers import Server, ServerFailed, free_port, listening

NAME: Final = "Vault"
INSTALL: Final = "micromamba install -c conda-forge vault"
POLICY: Final = 'path "transit/*" { capabilities = ["create", "update"] }'


@dataclass(frozen=True, slots=True)
class Vault(Server):
    token: str = field(default="", repr=False)

    def request(self, path: str, **members: object) -> bytes:
        body = msgspec.json.encode(members)
        head = f"POST /v1/{path} HTTP/1.1\r\nHost: {self.address}\r\nX-Vault-Token: {self.token}\r\n"
        return f"{head}Content-Type: application/json\r\nContent-Length: {len(body)}\r\n\r\n".encode() + body

    def post(self, path: str, **members: object) -> Any:
        return self.call(self.request(path, **members))


def find_vault() -> str | None:
    return shutil.which("vault")


@contextmanager
def vault_node(program: str, folder: Path) -> Iterator[Vault]:
    """Runs one unsealed node with the transit engine. Raises `ServerFailed`."""
    folder.mkdir()
    address = f"{HOST}:{free_port()}"
    _write_certificate(folder)
    config = folder / "vault.json"
    config.write_text(json.dumps(_settings(folder, address)))
    # An empty environment: the user's VAULT_ variables would override the configuration.
    with listening(NAME, [program, "server", f"-config={config}"], {"HOME": str(folder)}, address) as pid:
        root = _unsealed(Vault(NAME, [pid], address, client_tls()))
        root.post("sys/audit/file", type="file", options={"file_path": str(folder / "audit.log")})
        root.post("sys/policies/acl/bench", policy=POLICY)
        yield replace(root, token=root.post("auth/token/create", policies=["bench"])["auth"]["client_token"])


def _write_certificate(folder: Path) -> None:
    """Gives Vault the same kind of certificate as a Keycluster node has."""
    identity, _ = new_tls_identity()
    key = serialization.load_der_private_key(identity.private_key, None)
    (folder / "tls.crt").write_text(to_pem(identity.certificate))
    (folder / "tls.key").write_bytes(
        key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    )


def _settings(folder: Path, address: str) -> dict[str, Any]:
    cluster = f"{HOST}:{free_port()}"
    certificate = {"tls_cert_file": str(folder / "tls.crt"), "tls_key_file": str(folder / "tls.key")}
    return {
        "storage": {"raft": {"path": str(folder), "node_id": "bench", "performance_multiplier": "1"}},
        "listener": {"tcp": {"address": address, "cluster_address": cluster, **certificate}},
        "api_addr": f"https://{address}",
        "cluster_addr": f"https://{cluster}",
        "disable_mlock": True,
    }


def _unsealed(vault: Vault) -> Vault:
    """Initialises and unseals the node, mounts the transit engine, and returns the node with its root token."""
    secrets = vault.post("sys/init", secret_shares=1, secret_threshold=1)
    vault.post("sys/unseal", key=secrets["keys"][0])
    root, deadline = replace(vault, token=secrets["root_token"]), time.monotonic() + START_S_MAX
    while True:
        try:
            root.post("sys/mounts/transit", type="transit")
        except ServerFailed:  # The node hasn't elected itself yet.
            if time.monotonic() > deadline:
                raise
            time.sleep(0.1)
        else:
            return root
