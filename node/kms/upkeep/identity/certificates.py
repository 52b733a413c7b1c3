"""Issues and renews certificates from the region's own CAs. Every member can unseal the CAs' private keys."""

from typing import Final

from msgspec.structs import replace

from keycluster.cluster.crypto.hierarchy import GenerationUnknown, Keyring, Purpose
from keycluster.cluster.crypto.token import NONCE_BYTES, TokenInvalid, open_secret, seal_secret
from keycluster.cluster.environment import Entropy
from keycluster.cluster.schema.records import StateReader
from keycluster.cluster.schema.region.members import MemberRecord, load_members
from keycluster.cluster.schema.region.public_address import public_hosts
from keycluster.cluster.schema.region.rotation import AuthorityRecord, load_authority
from keycluster.cluster.types import SECOND, WallTime
from keycluster.cluster.wire.errors import KMSInternalException
from keycluster.node.common.identity.pki import (
    Authority,
    AuthorityName,
    expiry_of,
    is_issued_by,
    is_to_be_renewed,
    issue_certificate,
    names_exactly,
    public_key_of,
)
from keycluster.node.common.seals.sealing import NodeSecrets

STILL_HEARD_NS: Final = 30 * 24 * 3600 * SECOND
"""Grace period for certificates of a replaced peer CA. During this period, a node with an old certificate can still
learn from its peers that it was removed or rolled back. Anything more requires its pinned key."""


def certified_for(
    peer_hosts: tuple[str, ...],
    native_hosts: tuple[str, ...],
    secrets: NodeSecrets,
    *,
    view: StateReader,
    entropy: Entropy,
    now: WallTime,
) -> NodeSecrets:
    """Returns `secrets` with certificates from the region's current CAs, renewing them if necessary.

    A node issues itself a new certificate once half of the old one's validity has passed or its CA has a new key. It
    also renews its client-facing certificate if its addresses or names, or the region's public address, have changed.
    (Peers identify each other by their keys, at any address.)

    A new node keeps the certificates that it got when it joined as long as its state is older than they are, or uses a
    domain key that it lacks.
    """
    peer_ca, client_ca = (load_authority(view, name) for name in (AuthorityName.PEER, AuthorityName.CLIENT))
    if peer_ca is None or client_ca is None or expiry_of(client_ca.certificate) < expiry_of(secrets.client_ca):
        return secrets

    def renewed(authority: AuthorityRecord, old: bytes, hosts: tuple[str, ...], *, has_moved: bool = False) -> bytes:
        if not has_moved and not is_to_be_renewed(old, now) and not _replacements_missed(old, authority):
            return old
        return issue_certificate(
            open_authority(view, AuthorityName(authority.name), secrets.keyring()),
            node=secrets.node,
            public_key=public_key_of(old),
            hosts=hosts,
            entropy=entropy,
            now=now,
        )

    native_hosts = tuple(dict.fromkeys((*native_hosts, *public_hosts(view))))
    try:
        has_moved = not names_exactly(secrets.native_certificate, native_hosts)
        peer = renewed(peer_ca, secrets.peer_certificate, peer_hosts)
        native = renewed(client_ca, secrets.native_certificate, native_hosts, has_moved=has_moved)
    except KMSInternalException:
        return secrets
    needed = max((replacements_missed(member, peer_ca) for member in load_members(view)), default=0)
    needed = max(needed, sum(now - former.replaced < STILL_HEARD_NS for former in peer_ca.former))
    certified = replace(
        secrets,
        peer_certificate=peer,
        native_certificate=native,
        peer_ca=peer_ca.certificate,
        client_ca=client_ca.certificate,
        peer_links=tuple(former.link for former in peer_ca.former),
        client_links=tuple(former.link for former in client_ca.former),
        former_peer_cas=tuple(former.certificate for former in peer_ca.former[:needed]),
    )
    return secrets if certified == secrets else certified


def replacements_missed(member: MemberRecord, authority: AuthorityRecord) -> int:
    """Returns the number of times that the CA's key was replaced since it issued the member's reported certificate."""
    if not member.certificates:
        return 0
    return _replacements_missed(member.certificates[0 if authority.name == AuthorityName.PEER else 1], authority)


def _replacements_missed(certificate: bytes, authority: AuthorityRecord) -> int:
    issuers = (authority.certificate, *(former.certificate for former in authority.former))
    oldest = len(issuers) - 1
    return next((age for age, issuer in enumerate(issuers[:oldest]) if is_issued_by(certificate, issuer)), oldest)


def seal_authority(authority: Authority, keyring: Keyring, entropy: Entropy) -> AuthorityRecord:
    sealed = seal_secret(
        keyring,
        keyring.newest,
        Purpose.AUTHORITY,
        secret=authority.private_key,
        owner=authority.name.value.encode(),
        nonce=entropy.random_bytes(NONCE_BYTES),
    )
    return AuthorityRecord(name=authority.name.value, certificate=authority.certificate, private_key_sealed=sealed)


def open_authority(view: StateReader, name: AuthorityName, keyring: Keyring) -> Authority:
    record = load_authority(view, name)
    if record is None:
        raise KMSInternalException("", detail=f"the region has no {name} CA")
    try:
        private_key = open_secret(keyring, Purpose.AUTHORITY, record.private_key_sealed, owner=name.value.encode())
    except (TokenInvalid, GenerationUnknown) as error:
        raise KMSInternalException("", detail=f"the {name} CA: {error}") from None
    return Authority(name=name, certificate=record.certificate, private_key=private_key)
