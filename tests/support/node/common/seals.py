"""Sample node secrets and seals."""

import json
import os
from pathlib import Path

from keycluster.cluster.types import NodeId
from keycluster.node.common.seals.sealing import Contact, NodeSecrets, open_secrets, write_secrets
from keycluster.node.common.seals.source import new_seal, open_seal
from keycluster.node.common.system.environment import RealDisk, RealEntropy
from keycluster.node.kms.config import NodeConfig, load_config

REGION, NODE = "us-east-1", NodeId("node-1")
DISK, ENTROPY = RealDisk(), RealEntropy()


def secrets_of(node: NodeId = NODE, *, generations: tuple[tuple[int, bytes], ...] = ((1, b"g" * 32),)) -> NodeSecrets:
    pair = ENTROPY.new_wrap_key_pair()
    return NodeSecrets(
        region=REGION,
        node=node,
        peer_key=b"peer private key",
        native_key=b"native private key",
        wrap_private=pair.private,
        wrap_public=pair.public,
        generations=generations,
        peer_certificate=b"peer certificate",
        native_certificate=b"native certificate",
        peer_ca=b"peer ca",
        client_ca=b"client ca",
        contacts=(Contact(NodeId("node-2"), b"key", "10.0.0.2:7001"),),
    )


SECRETS = secrets_of()
BY_KEY_FILE, BY_PASSPHRASE = '[seal]\nkind = "key-file"\npath = "old.key"\n', '[seal]\nkind = "passphrase"\n'
TEXT = f"""region = "{REGION}"
node = "{NODE}"   # under the stairs
az = "a"
data = "data"
%s
# Open in the firewall.
[peer]
listen = "127.0.0.1:1"
[native]
listen = "127.0.0.1:2"
[aws]
listen = "127.0.0.1:3"
"""


def command_seal(name: str, script: str, seconds: int = 30) -> str:
    """Returns a `[[seal]]` table that runs a shell script."""
    command = json.dumps(["sh", "-c", script])
    return f'[[seal]]\nname = "{name}"\nkind = "command"\ncommand = {command}\ntimeout_seconds = {seconds}\n'


def key_file_seal(name: str) -> str:
    return f'[[seal]]\nname = "{name}"\nkind = "key-file"\npath = "{name}.key"\n'


def sealed_node(folder: Path, tables: str) -> NodeConfig:
    """Writes `node.toml` with these seals, and a data directory with only the sealed secrets."""
    (folder / "node.toml").write_text(TEXT % tables)
    config = load_config(folder / "node.toml")
    config.data.mkdir(mode=0o700, exist_ok=True)
    write_secrets(SECRETS, new_seal(config, disk=DISK, entropy=ENTROPY), data=config.data, disk=DISK, entropy=ENTROPY)
    return config


def secrets_in(config: NodeConfig) -> NodeSecrets:
    return open_secrets(open_seal(config, disk=DISK), region=REGION, node=NODE, data=config.data, disk=DISK)


def slow_name_server(folder: Path, monkeypatch, *, seconds: float, address: str | None) -> None:
    """Delays the lookups of `localhost` in new Python processes. They fail if `address` is None."""
    site = folder / f"site-{seconds}-{address}"
    site.mkdir()
    (site / "sitecustomize.py").write_text(f"""import socket, time
def getaddrinfo(host, *arguments, real=socket.getaddrinfo, **options):
    if host == "localhost":
        time.sleep({seconds})
        if (host := {address!r}) is None:
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure")
    return real(host, *arguments, **options)
socket.getaddrinfo = getaddrinfo
""")
    monkeypatch.setenv("PYTHONPATH", str(site), prepend=os.pathsep)
