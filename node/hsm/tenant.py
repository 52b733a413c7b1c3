"""The tenant directory: the files that an HSM cluster's officer keeps, apart from any node.

    ca.pem            the cluster's CA certificate, which KMS regions use as the trust anchor
    officer.sealed    the CAs' private keys and CA rotation records, encrypted under the officer's passphrase
    members.json      a cache of the members' addresses and log checkpoints, rewritten by each command
    journal.jsonl     the backups, revocations and deletions that were made from here (`officer/journal.py`)
    kmip-clients/     a copy of each KMIP client certificate that was issued from here, as SERIAL.pem

The CA certifies the cluster's members, the officer's CLI, and one client key for each region that uses the cluster. A
certificate's name determines its holder's permissions: the officer's is `officer`, a member's is its id, and KMIP
clients' names begin with `kmip/`.
"""

import json
from base64 import b64decode, b64encode
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, override

import msgspec
from cryptography import x509
from cryptography.x509.oid import NameOID
from msgspec import Struct

from keycluster.cluster.environment import Disk, Entropy, TlsIdentity
from keycluster.cluster.types import NodeId, WallTime
from keycluster.cluster.wire.hsm_facts import OFFICER, Fact
from keycluster.cluster.wire.hsm_rotation import Rotation
from keycluster.host.text import read_text
from keycluster.node.common.hsm_protocol.ca_chain import CaChain
from keycluster.node.common.hsm_protocol.facts import RecordSigner, content_of
from keycluster.node.common.hsm_protocol.link_client import HsmMember
from keycluster.node.common.identity.pki import (
    Authority,
    AuthorityName,
    issue_certificate,
    new_authority,
    new_private_key,
    public_key_of_private,
    to_pem,
)
from keycluster.node.common.seals.sealing import (
    SealedFileUnreadable,
    SealError,
    new_passphrase_seal,
    open_bytes,
    open_passphrase_seal,
    read_sealed,
    seal_bytes,
)

CA_NAME: Final = "ca.pem"
OFFICER_NAME: Final = "officer.sealed"
MEMBERS_NAME: Final = "members.json"
CLIENTS_NAME: Final = "kmip-clients"
KMIP_CLIENT: Final = "kmip/"
CA_PATH_LENGTH: Final = None
"""The path length limit in the tenant's CA certificate: none.

Go's TLS counts a rotation's link certificate against this limit, although it is self-issued. Members need no limit:
they accept only certificates that one of the tenant's CAs has signed directly.
"""
CLUSTER_ID_LETTERS: Final = "abcdefghijklmnopqrstuvwxyz234567"
CLUSTER_ID_LENGTH: Final = 11
"""The length of a cluster id's random part. As at CloudHSM, an id is `cluster-` and 11 base32 characters."""


class TenantMissing(Exception):
    """The directory with the HSM cluster's CA is missing or can't be opened, or a new CA's directory is already in use.

    The message is one line.
    """


class _Sealed(Struct, frozen=True, array_like=True, tag="tenant-1"):
    """The contents of the encrypted file `officer.sealed`: the CAs' private keys, and the records of CA rotations."""

    cluster_id: str
    certificate: bytes
    private_key: bytes
    rotations: tuple[Fact, ...] = ()
    proposed: ProposedRotation | None = None
    is_rotating: bool = False
    retired_keys: tuple[bytes, ...] = ()


class ProposedRotation(Struct, frozen=True, array_like=True):
    """A CA rotation that the officer has prepared, with the new CA's private key, and whose outcome is unknown.

    The proposal is saved to disk before it is sent to the cluster. Otherwise an interrupted command could lose the
    private key of a CA that the cluster has already accepted.
    """

    record: Fact
    private_key: bytes
    """The new CA's key."""
    member: NodeId
    earlier: tuple[ProposedRotation, ...] = ()
    """The earlier attempts at this rotation. A slow member may still accept one of them."""

    @property
    def attempts(self) -> tuple[ProposedRotation, ...]:
        return (*self.earlier, msgspec.structs.replace(self, earlier=()))

    @override
    def __repr__(self) -> str:
        return f"ProposedRotation({self.record!r})"


@dataclass(frozen=True, slots=True)
class Tenant:
    """The HSM cluster's CA with its private key, held in memory while the officer uses it."""

    cluster_id: str
    authority: Authority
    rotations: tuple[Fact, ...] = ()
    """The verified `ROTATION` records that lead to this CA."""
    proposed: ProposedRotation | None = None
    is_rotating: bool = False
    """Whether the members have accepted the last rotation, but it hasn't ended with a backup."""
    retired_keys: tuple[bytes, ...] = field(default=(), compare=False, repr=False)
    """The keys of the most recent retired CAs, oldest first, for members that outlive all those with the current CA."""

    @property
    def chain(self) -> CaChain:
        first = content_of(self.rotations[0], Rotation).retired_ca if self.rotations else self.ca
        return CaChain(first, self.rotations)

    def rotated(self, record: Fact, private_key: bytes) -> Tenant:
        """Returns the officer's credentials as they will be after the CA rotation that `record` describes.

        `private_key` is the new CA's key. The old CA's key is added to `retired_keys`.
        """
        authority = Authority(AuthorityName.PEER, content_of(record, Rotation).ca, private_key)
        retired_keys = (*self.retired_keys, self.authority.private_key)
        return Tenant(self.cluster_id, authority, (*self.rotations, record), None, True, retired_keys)

    def earlier(self, ca: bytes) -> Tenant | None:
        """Returns the officer's credentials as they were when `ca`, an earlier CA of the cluster, was current.

        Returns None if that CA's private key wasn't kept, as after a restore from a backup.
        """
        generation = self.chain.cas.index(ca)
        kept = len(self.retired_keys) - (len(self.rotations) - generation)
        if kept < 0:
            return None
        authority = Authority(AuthorityName.PEER, ca, self.retired_keys[kept])
        return Tenant(self.cluster_id, authority, self.rotations[:generation], retired_keys=self.retired_keys[:kept])

    @property
    def ca(self) -> bytes:
        """The CA's public certificate (DER), without the private key."""
        return self.authority.certificate

    @property
    def signer(self) -> RecordSigner:
        """The signer that uses the CA's private key, for records such as those that add or remove HSM nodes."""
        return RecordSigner(self.cluster_id, OFFICER, self.authority.private_key)


@dataclass(frozen=True, slots=True)
class LogPosition:
    """The end of an HSM node's hash-chained audit log when the officer last read it: entry count and hash."""

    entries: int
    head: bytes


@dataclass(slots=True)
class KnownCluster:
    """The contents of `members.json`: the officer's cache of HSM nodes' addresses and audit log checkpoints."""

    cluster_id: str = ""
    members: tuple[HsmMember, ...] = ()
    logs: dict[str, LogPosition] = field(default_factory=dict)
    unconfirmed: tuple[HsmMember, ...] = ()
    """The removed members that aren't known to have destroyed their keys."""


# The CA.


def new_tenant(*, entropy: Entropy, now: WallTime) -> Tenant:
    letters = (CLUSTER_ID_LETTERS[byte % 32] for byte in entropy.random_bytes(CLUSTER_ID_LENGTH))
    cluster_id = "cluster-" + "".join(letters)
    authority = new_authority(AuthorityName.PEER, cluster_id, entropy=entropy, now=now, path_length=CA_PATH_LENGTH)
    return Tenant(cluster_id, authority)


def certify(
    tenant: Tenant, name: str, public_key: bytes, *, entropy: Entropy, now: WallTime, hosts: tuple[str, ...] = ()
) -> bytes:
    """Issues a certificate (DER) from the HSM cluster's CA. Raises `CertificateRefused` for an unsuitable key.

    `hosts` are the host names to list in the certificate, if it is for an HSM node. Every certificate must list at
    least one host, so `name` is used if `hosts` is empty.
    """
    return issue_certificate(
        tenant.authority, node=NodeId(name), public_key=public_key, hosts=hosts or (name,), entropy=entropy, now=now
    )


def new_client(tenant: Tenant, name: str, *, entropy: Entropy, now: WallTime) -> TlsIdentity:
    """Generates a TLS client key and certificate for connecting to the HSM nodes as the officer or a region."""
    private_key = new_private_key(entropy)
    certificate = certify(tenant, name, public_key_of_private(private_key), entropy=entropy, now=now)
    # With the links, a member that has missed a rotation completes the handshake, and can say so.
    return TlsIdentity(certificate, private_key, tenant.chain.links(len(tenant.rotations)))


def certified_name(certificate: bytes) -> str:
    """Returns the common name in a certificate that TLS has verified."""
    [name] = x509.load_der_x509_certificate(certificate).subject.get_attributes_for_oid(NameOID.COMMON_NAME)
    return str(name.value)


# The tenant directory. All these functions block.


def write_tenant(folder: Path, tenant: Tenant, passphrase: bytes, *, disk: Disk, entropy: Entropy) -> None:
    """Creates the tenant directory, with the HSM cluster's CA certificate and its encrypted private key.

    Raises `SealError` if the passphrase's length is invalid, and `TenantMissing` if the directory is already in use.
    """
    if disk.size(folder / OFFICER_NAME):
        raise TenantMissing(f"{folder} has a tenant already: choose another directory")
    if disk.size(folder / MEMBERS_NAME) or disk.size(folder / CA_NAME):
        raise TenantMissing(f"{folder} has a {CA_NAME} or {MEMBERS_NAME} already: choose another directory")
    update_tenant(folder, tenant, passphrase, disk=disk, entropy=entropy)


def update_tenant(folder: Path, tenant: Tenant, passphrase: bytes, *, disk: Disk, entropy: Entropy) -> None:
    """Saves the HSM cluster's CA in the tenant directory, `folder`.

    First it atomically replaces `officer.sealed`, which holds the CA's private key encrypted under `passphrase`. Then
    it writes the CA's certificate to `ca.pem`. Raises `SealError` if the passphrase's length is invalid.
    """
    seal = new_passphrase_seal(passphrase, entropy=entropy)
    private_key = tenant.authority.private_key
    content = _Sealed(
        tenant.cluster_id,
        tenant.ca,
        private_key,
        tenant.rotations,
        tenant.proposed,
        tenant.is_rotating,
        tenant.retired_keys,
    )
    disk.make_folder(folder)
    disk.replace(folder / OFFICER_NAME, seal_bytes(msgspec.msgpack.encode(content), seal, entropy=entropy))
    write_ca(folder, tenant, disk=disk)


def write_ca(folder: Path, tenant: Tenant, *, disk: Disk) -> None:
    """Writes the HSM cluster's CA certificate to `ca.pem` in `folder`, unless the file already holds it."""
    if disk.read(folder / CA_NAME) != (content := to_pem(tenant.ca).encode()):
        disk.replace(folder / CA_NAME, content)


def keep_sealed_copy(folder: Path, *, disk: Disk) -> Path:
    """Copies `officer.sealed`, the file with the CAs' encrypted private keys, and returns the copy's path.

    Call this before restoring a cluster that was lost in the middle of a CA rotation. The restore deletes the new CA's
    key from the file, but the officer needs that key to manage any surviving HSM node that uses the new CA.
    """
    path = folder / f"{OFFICER_NAME}.before-restore"
    disk.replace(path, disk.read(folder / OFFICER_NAME) or b"")
    return path


def copy_client_certificates(source: Path, target: Path, *, disk: Disk) -> None:
    """Copies the officer's saved KMIP client certificates from the directory `source` to `target`."""
    for name in (name for name in disk.list(source / CLIENTS_NAME) if name.endswith(".pem")):
        disk.make_folder(target / CLIENTS_NAME)
        disk.replace(target / CLIENTS_NAME / name, disk.read(source / CLIENTS_NAME / name) or b"")


def has_tenant(folder: Path, *, disk: Disk) -> bool:
    return disk.size(folder / OFFICER_NAME) > 0


def open_tenant(folder: Path, passphrase: bytes, *, disk: Disk) -> Tenant:
    """Decrypts the HSM cluster's CA. Raises `TenantMissing` if it is missing, unreadable or doesn't decrypt."""
    if not has_tenant(folder, disk=disk):
        raise TenantMissing(f"{folder} isn't a tenant directory: `keycluster hsm init` creates one")
    try:
        seal = open_passphrase_seal(passphrase, data=folder, disk=disk, name=OFFICER_NAME)
        sealed = msgspec.msgpack.decode(open_bytes(read_sealed(folder, disk, OFFICER_NAME), seal), type=_Sealed)
    except SealedFileUnreadable as error:
        raise TenantMissing(str(error)) from None
    except SealError, msgspec.MsgspecError:
        raise TenantMissing(f"the passphrase doesn't open {folder / OFFICER_NAME}, or the file was changed") from None
    authority = Authority(AuthorityName.PEER, sealed.certificate, sealed.private_key)
    return Tenant(
        sealed.cluster_id, authority, sealed.rotations, sealed.proposed, sealed.is_rotating, sealed.retired_keys
    )


def write_known(folder: Path, known: KnownCluster, *, disk: Disk) -> None:
    content = {
        "cluster_id": known.cluster_id,
        "members": [_member_json(member) for member in known.members],
        "unconfirmed": [_member_json(member) for member in known.unconfirmed],
        "logs": {node: {"entries": log.entries, "head": log.head.hex()} for node, log in known.logs.items()},
    }
    disk.replace(folder / MEMBERS_NAME, json.dumps(content, indent=2).encode() + b"\n")


def read_known(folder: Path, *, disk: Disk) -> KnownCluster:
    """Reads the officer's cache of the HSM nodes' addresses and audit log checkpoints, `members.json`.

    Returns an empty cache if the file doesn't exist. Raises `TenantMissing` if it is malformed.
    """
    content = disk.read(folder / MEMBERS_NAME)
    if content is None:
        return KnownCluster()
    try:
        found = json.loads(read_text(content))
        members = tuple(map(_member_of, found["members"]))
        logs = {
            node: LogPosition(int(log["entries"]), bytes.fromhex(log["head"])) for node, log in found["logs"].items()
        }
        return KnownCluster(
            str(found["cluster_id"]), members, logs, tuple(map(_member_of, found.get("unconfirmed", ())))
        )
    except ValueError, KeyError, TypeError, AttributeError, RecursionError:
        raise TenantMissing(f"{folder / MEMBERS_NAME} is malformed") from None


def _member_json(member: HsmMember) -> dict[str, str]:
    identity_key = b64encode(member.identity_key).decode()
    return {"node": member.node, "az": member.az, "address": member.address, "identity_key": identity_key}


def _member_of(found: dict[str, str]) -> HsmMember:
    identity_key = b64decode(found["identity_key"], validate=True)
    return HsmMember(NodeId(found["node"]), found["az"], found["address"], identity_key)
