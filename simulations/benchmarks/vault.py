"""Runs Vault as a production node is set up: TLS, Raft storage, a token with a policy, and an audit file."""

import json
import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final

import msgspec
from cryptography.hazmat.primitives import serialization

from keycluster.cluster.environment import TlsIdentity
from keycluster.node.common.identity.pki import to_pem
from keycluster.simulations.benchmarks.http_load import client_tls
from keycluster.simulations.benchmarks.processes import HOST, START_S_MAX, new_tls_identity
from keycluster.simulations.benchmarks.servers import Server, ServerFailed, free_port, listening

NAME: Final = "Vault"
INSTALL: Final = "micromamba install -c conda-forge vault"
POLICY: Final = "\n".join(
    f'path "{path}" {{ capabilities = ["create", "read", "update"] }}'
    for path in ("transit/*", "pki/*", "auth/token/create", "auth/cert/certs/*", "sys/policies/acl/own")
)


@dataclass(frozen=True, slots=True)
class Vault(Server):
    token: str = field(default="", repr=False)

    def request(self, path: str, method: str = "POST", /, **members: object) -> bytes:
        body = msgspec.json.encode(members)
        head = f"{method} /v1/{path} HTTP/1.1\r\nHost: {self.address}\r\nX-Vault-Token: {self.token}\r\n"
        return f"{head}Content-Type: application/json\r\nContent-Length: {len(body)}\r\n\r\n".encode() + body

    def post(self, path: str, **members: object) -> Any:
        return self.call(self.request(path, **members))

    def get(self, path: str) -> Any:
        return self.call(self.request(path, "GET"))


def find_vault() -> str | None:
    return shutil.which("vault")


@contextmanager
def vault_cluster(program: str, folder: Path, *, nodes: int) -> Iterator[list[Vault]]:
    """Runs unsealed voters with the transit and PKI engines, and logins by certificate. Raises `ServerFailed`."""
    identity, authority = new_tls_identity()
    with ExitStack() as stack:
        first, *others = (stack.enter_context(_sealed_node(program, folder / f"n{n}", identity)) for n in range(nodes))
        secrets = first.post("sys/init", secret_shares=1, secret_threshold=1)
        first.post("sys/unseal", key=secrets["keys"][0])
        root = replace(first, token=secrets["root_token"])
        _retry(lambda: root.post("sys/mounts/transit", type="transit"))  # The node must elect itself first.
        root.post("sys/mounts/pki", type="pki")
        root.post("sys/auth/cert", type="cert")
        root.post("sys/audit/file", type="file", options={"file_path": str(folder / "audit.log")})
        root.post("sys/policies/acl/bench", policy=POLICY)
        for other in others:
            other.post(
                "sys/storage/raft/join", leader_api_addr=f"https://{first.address}", leader_ca_cert=to_pem(authority)
            )
            other.post("sys/unseal", key=secrets["keys"][0])
        _retry(lambda: _check_voters(root, nodes))
        token = root.post("auth/token/create", policies=["bench"])["auth"]["client_token"]
        yield [replace(node, token=token) for node in (first, *others)]


@contextmanager
def _sealed_node(program: str, folder: Path, identity: TlsIdentity) -> Iterator[Vault]:
    folder.mkdir(parents=True)
    address = f"{HOST}:{free_port()}"
    _write_certificate(folder, identity)
    config = folder / "vault.json"
    config.write_text(json.dumps(_settings(folder, address)))
    # An empty environment: the user's VAULT_ variables would override the configuration.
    with listening(NAME, [program, "server", f"-config={config}"], {"HOME": str(folder)}, address) as pid:
        yield Vault(NAME, [pid], address, client_tls())


def _write_certificate(folder: Path, identity: TlsIdentity) -> None:
    """Gives Vault the same kind of certificate as a Keycluster node has."""
    key = serialization.load_der_private_key(identity.private_key, None)
    (folder / "tls.crt").write_text(to_pem(identity.certificate))
    (folder / "tls.key").write_bytes(
        key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    )


def _settings(folder: Path, address: str) -> dict[str, Any]:
    cluster = f"{HOST}:{free_port()}"
    certificate = {"tls_cert_file": str(folder / "tls.crt"), "tls_key_file": str(folder / "tls.key")}
    return {
        "storage": {"raft": {"path": str(folder), "node_id": folder.name, "performance_multiplier": "1"}},
        "listener": {"tcp": {"address": address, "cluster_address": cluster, **certificate}},
        "api_addr": f"https://{address}",
        "cluster_addr": f"https://{cluster}",
        "disable_mlock": True,
    }


def _check_voters(root: Vault, count: int) -> None:
    servers = root.get("sys/storage/raft/configuration")["data"]["config"]["servers"]
    if sum(server["voter"] for server in servers) < count:
        raise ServerFailed(f"{NAME}'s nodes don't become voters")


def _retry(attempt: Callable[[], object]) -> None:
    deadline = time.monotonic() + START_S_MAX
    while True:
        try:
            attempt()
        except ServerFailed:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.1)
        else:
            return
