"""An HSM node's encrypted secrets, and the layout of its data directory.

node.sealed    `HsmSecrets`, encrypted as on a KMS node (`seals/sealing.py`)
facts/         the replicated records (`record_store.py`)
log/           the node's own log (`log_files.py`)
token/         the software token's keys
lock           locked by the process that uses the directory
"""

from pathlib import Path
from typing import Final, override

import msgspec
from msgspec import Struct

from keycluster.cluster.environment import Disk, Entropy, TlsIdentity
from keycluster.cluster.types import NodeId
from keycluster.node.common.seals.sealing import SEALED_NAME, Seal, SealError, open_bytes, read_sealed, seal_bytes
from keycluster.node.hsm.config import HsmConfig
from keycluster.node.hsm.state.record_store import STORE_KEY_BYTES, RecordStore
from keycluster.node.hsm.state.replicated_state import MemberIdentity
from keycluster.node.hsm.token.interface import TokenKind

TOKEN_SECRET_BYTES: Final = 32
RECORDS_FOLDER: Final = "facts"
LOG_FOLDER: Final = "log"
TOKEN_FOLDER: Final = "token"  # noqa: S105
LOCK_NAME: Final = "lock"


class TokenPins(Struct, frozen=True, array_like=True):
    """The PINs of a PKCS #11 token that the officer has initialised."""

    officer: bytes
    """The PIN of the token's security officer (SO)."""
    user: bytes

    @override
    def __repr__(self) -> str:
        return "TokenPins()"


class HsmSecrets(Struct, frozen=True, array_like=True, tag="hsm-1"):
    """An HSM node's identity and secrets, such as its private key, as stored in the encrypted file `node.sealed`."""

    cluster_id: str
    node: NodeId
    az: str
    private_key: bytes
    """The node's identity key: EC P-256, PKCS #8, DER."""
    certificate: bytes
    tenant_ca: bytes
    """The tenant's first CA. The records of rotations lead from it to the current one."""
    token_kind: TokenKind
    token_secret: bytes
    """The secret from which the token's PINs are derived, or the key that seals the software token's files."""
    store_key: bytes
    is_joined: bool = False
    """Whether the token has the cluster's masking key. Until then the node can't start."""
    token_label: str = ""
    """Label of the PKCS #11 token that the PINs are for. Empty if the node has no token yet, or if release 0.2.0
    initialised the token."""
    token_pins: TokenPins | None = None
    """Set if the tenant initialised the token. Otherwise the PINs are derived from `token_secret`."""

    @override
    def __repr__(self) -> str:
        return f"HsmSecrets(cluster_id={self.cluster_id!r}, node={self.node!r})"

    @property
    def identity(self) -> TlsIdentity:
        return TlsIdentity(certificate=self.certificate, private_key=self.private_key)

    @property
    def membership(self) -> MemberIdentity:
        return MemberIdentity(self.cluster_id, self.node, self.az, self.tenant_ca)


_decoder: Final[msgspec.msgpack.Decoder[HsmSecrets]] = msgspec.msgpack.Decoder(HsmSecrets)


def new_secrets(
    *,
    cluster_id: str,
    node: NodeId,
    az: str,
    private_key: bytes,
    certificate: bytes,
    tenant_ca: bytes,
    token_kind: TokenKind,
    entropy: Entropy,
) -> HsmSecrets:
    return HsmSecrets(
        cluster_id=cluster_id,
        node=node,
        az=az,
        private_key=private_key,
        certificate=certificate,
        tenant_ca=tenant_ca,
        token_kind=token_kind,
        token_secret=entropy.random_bytes(TOKEN_SECRET_BYTES),
        store_key=entropy.random_bytes(STORE_KEY_BYTES),
    )


def write_hsm_secrets(secrets: HsmSecrets, seal: Seal, *, data: Path, disk: Disk, entropy: Entropy) -> None:
    """Encrypts an HSM node's secrets with its at-rest key, `seal`, and writes them to `node.sealed`. Blocking."""
    disk.replace(data / SEALED_NAME, seal_bytes(msgspec.msgpack.encode(secrets), seal, entropy=entropy))


def open_hsm_secrets(seal: Seal, *, data: Path, disk: Disk) -> HsmSecrets:
    """Reads an HSM node's secrets from the file `node.sealed`, and decrypts them with its at-rest key, `seal`.

    Blocking. Raises `SealError` if the file is missing or can't be decrypted.
    """
    try:
        return _decoder.decode(open_bytes(read_sealed(data, disk), seal))
    except msgspec.MsgspecError, UnicodeDecodeError, RecursionError:
        raise SealError(f"{data} holds no HSM node, or one of another version of keycluster") from None


def open_records(config: HsmConfig, secrets: HsmSecrets, *, disk: Disk, entropy: Entropy) -> RecordStore:
    """Opens the node's record store. Blocking. Raises `StoreError`."""
    return RecordStore.open(config.data / RECORDS_FOLDER, key=secrets.store_key, disk=disk, entropy=entropy)
