"""Sample node secrets and seals."""

from keycluster.cluster.types import NodeId
from keycluster.node.identity.sealing import (
    Contact,
    NodeSecrets,
)
from keycluster.node.system.environment import RealDisk, RealEntropy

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
