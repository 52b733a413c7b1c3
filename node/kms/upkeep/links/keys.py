"""Generates and decrypts a region's private keys for a link to another region.

This module also signs the link's messages, and wraps key material for the other region.
"""

from hashlib import sha256
from typing import Final

import msgspec
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from keycluster.cluster.crypto.hierarchy import GenerationUnknown, Keyring, Purpose
from keycluster.cluster.crypto.token import NONCE_BYTES, TokenInvalid, open_secret, seal_secret
from keycluster.cluster.environment import Entropy, WrapError, WrapKeyPair
from keycluster.cluster.schema.multi_region.links import (
    SIGNING_KEY_BYTES,
    LinkKeys,
    LinkPeer,
    LinkRecord,
    link_row,
    load_link,
)
from keycluster.cluster.schema.records import StateReader
from keycluster.cluster.schema.region.records import RegionRecord, load_region
from keycluster.cluster.wire.errors import AccessDeniedException, KMSInternalException, ValidationException

WRAP_LABEL: Final = "keycluster/link/wrap/1"


def new_link_keys(region: str, keyring: Keyring, entropy: Entropy) -> tuple[LinkKeys, bytes]:
    """Generates the key pairs for a link to `region`. Returns the public and the encrypted private keys."""
    seed, pair = entropy.random_bytes(SIGNING_KEY_BYTES), entropy.new_wrap_key_pair(hybrid=True)
    signing = Ed25519PrivateKey.from_private_bytes(seed).public_key().public_bytes_raw()
    nonce = entropy.random_bytes(NONCE_BYTES)
    sealed = seal_secret(
        keyring, keyring.newest, Purpose.LINK, secret=seed + pair.private, owner=link_row(region), nonce=nonce
    )
    return LinkKeys(signing, pair.public), sealed


def open_link_keys(link: LinkRecord, keyring: Keyring) -> tuple[Ed25519PrivateKey, WrapKeyPair]:
    """Decrypts this region's private keys for a link. Raises KMSInternalException if that fails."""
    try:
        secret = open_secret(keyring, Purpose.LINK, link.private_keys_sealed, owner=link_row(link.region))
    except (GenerationUnknown, TokenInvalid) as error:
        raise KMSInternalException("This node can't unseal the link's keys.", detail=str(error)) from None
    seed, private = secret[:SIGNING_KEY_BYTES], secret[SIGNING_KEY_BYTES:]
    return Ed25519PrivateKey.from_private_bytes(seed), WrapKeyPair(private, link.keys.wrap)


def is_signed(keys: LinkKeys, signature: bytes, content: bytes) -> bool:
    try:
        Ed25519PublicKey.from_public_bytes(keys.signing).verify(signature, content)
    except InvalidSignature, ValueError:
        return False
    return True


class OpenLink:
    """A link to another region that is ready for use: a copy of its stored record, with its private keys decrypted."""

    def __init__(
        self, own: RegionRecord, record: LinkRecord, peer: LinkPeer, *, keyring: Keyring, entropy: Entropy
    ) -> None:
        """Decrypts the link's private keys. Raises KMSInternalException if this node can't."""
        self.region = record.region
        """The other region's name."""
        self.own_region = own.region
        self.record = record
        self.peer = peer
        self.here = own.region, own.region_id, record.keys
        """This side's name, id and public keys. `there` has the other side's."""
        self.there = record.region, peer.region_id, peer.keys
        self._entropy = entropy
        self._signing_key, self._wrap_keys = open_link_keys(record, keyring)

    def check_account(self, account: str) -> None:
        """Raises AccessDeniedException unless this region's operators let the link replicate the account's keys."""
        if not self.record.allows(account):
            raise AccessDeniedException(
                f"Region {self.own_region} doesn't list account {account[:12]} for its link to {self.region}."
            )

    def sign(self, content: bytes) -> bytes:
        return self._signing_key.sign(content)

    def wrap(self, material: bytes, *, account: str, binding: bytes) -> bytes:
        """Encrypts key material of `account` under the other region's public key.

        `binding` is authenticated context, like an encryption context: the other region must pass the same bytes to
        unwrap the material.
        """
        self.check_account(account)
        info = _wrap_info(self.here, self.there, account, binding)
        try:
            return self._entropy.wrap(material, to=self.peer.keys.wrap, info=info)
        except WrapError:
            raise ValidationException(f"The offer of region {self.region} had an invalid public key.") from None

    def unwrap(self, wrapped: bytes, *, account: str, binding: bytes) -> bytes:
        """Decrypts key material from the other region. Raises AccessDeniedException or ValidationException."""
        self.check_account(account)
        info = _wrap_info(self.there, self.here, account, binding)
        try:
            return self._entropy.unwrap(wrapped, key_pair=self._wrap_keys, info=info)
        except WrapError:
            raise ValidationException(
                f"Key material from region {self.region} was altered, or wrapped for another key or region."
            ) from None


def open_link(state: StateReader, region: str, *, keyring: Keyring, entropy: Entropy) -> OpenLink | None:
    """Loads the link to `region`, and decrypts its private keys.

    Returns None unless an operator has accepted a link to that region. Raises KMSInternalException if the keys can't be
    decrypted.
    """
    own, record = load_region(state), load_link(state, region)
    if own is None or record is None or record.peer is None:
        return None
    return OpenLink(own, record, record.peer, keyring=keyring, entropy=entropy)


def _wrap_info(
    sender: tuple[str, str, LinkKeys], receiver: tuple[str, str, LinkKeys], account: str, binding: bytes
) -> bytes:
    return sha256(msgspec.msgpack.encode((WRAP_LABEL, *sender[:2], *receiver[:2], account, binding))).digest()
