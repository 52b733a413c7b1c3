"""Lets KMIP clients use keys that never leave the HSM in plaintext.

A KMIP client, or a group of clients that share their objects, is called an *owner*. It acts as the HSM user
`kmip/OWNER`. It can use its own private keys, and any keys that crypto users have shared with it. A shared key appears
as a read-only KMIP object, which is built on demand and not stored.
"""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final

from keycluster.cluster.environment import Entropy
from keycluster.cluster.types import SECOND
from keycluster.cluster.wire.hsm import KEY_NAME_BYTES, HsmCode, HsmRefusal
from keycluster.cluster.wire.hsm_applications import CRYPTO_USER, Attributes, Creation, GenerateKey, ObjectInfo, UseKey
from keycluster.cluster.wire.hsm_mechanisms import KeyType, Operation, Usage
from keycluster.node.hsm.applications.keys import ApplicationKeys
from keycluster.node.hsm.keys import refusal_of
from keycluster.node.hsm.kmip.attributes import Attribute, Name, attribute, link
from keycluster.node.hsm.kmip.fields import KmipRefusal
from keycluster.node.hsm.kmip.host import KmipHost
from keycluster.node.hsm.kmip.objects import ManagedObject, token_reference
from keycluster.node.hsm.kmip.shared_objects import SharedObjects
from keycluster.node.hsm.kmip.spec import (
    Algorithm,
    KeyPairAlgorithm,
    LinkType,
    ObjectType,
    ResultReason,
    Tag,
    UsageMask,
)
from keycluster.node.hsm.kmip.ttlv import boolean, date, enumeration, integer, structure, text
from keycluster.node.hsm.state.objects import Account
from keycluster.node.hsm.tenant import KMIP_CLIENT
from keycluster.node.hsm.token.interface import TokenError

SHARED_GROUP: Final = "crypto-user"
"""The Object Group of all shared keys."""
PUBLIC_SUFFIX: Final = ".pub"
"""Appended to the identifier and the name of a shared private key, for its public key."""
VALUE: Final = Tag.ATTRIBUTE_VALUE
TEXT_NAME: Final = 1
"""The Name Type "Uninterpreted Text String"."""

NEVER_EXPORTED: Final = (
    attribute(Name.SENSITIVE, boolean(VALUE, True)),
    attribute(Name.ALWAYS_SENSITIVE, boolean(VALUE, True)),
    attribute(Name.EXTRACTABLE, boolean(VALUE, False)),
    attribute(Name.NEVER_EXTRACTABLE, boolean(VALUE, True)),
)
_PERMANENT: Final = {
    HsmCode.KEY_NOT_FOUND: ResultReason.ITEM_NOT_FOUND,
    HsmCode.NOT_ALLOWED: ResultReason.PERMISSION_DENIED,
    HsmCode.USAGE_NOT_ALLOWED: ResultReason.PERMISSION_DENIED,
    HsmCode.MECHANISM_INVALID: ResultReason.FEATURE_NOT_SUPPORTED,
    HsmCode.NOT_ENABLED: ResultReason.FEATURE_NOT_SUPPORTED,
    HsmCode.INVALID: ResultReason.INVALID_FIELD,
    HsmCode.LIMIT_EXCEEDED: ResultReason.GENERAL_FAILURE,
}
"""Errors that a retry won't fix. The client gets their message."""


class TokenKeys:
    """Creates, finds, uses and deletes keys in the HSM tokens on behalf of a KMIP client or group (the owner).

    Methods may raise `HsmRefusal` or `KmipRefusal`.
    """

    def __init__(self, keys: ApplicationKeys, host: KmipHost, shared: SharedObjects, *, entropy: Entropy) -> None:
        self._keys = keys
        self._host = host
        self._shared = shared
        self._entropy = entropy

    async def generate(self, owner: str, key_type: KeyType, usage: Usage, *, uid: str) -> bytes:
        """Generates a key in the HSM's token for a KMIP client, and returns the key's internal name.

        The key is labelled with `uid`, so that the officer can tell which KMIP object it belongs to.
        """
        request = GenerateKey(Creation(self._entropy.random_bytes(KEY_NAME_BYTES)), key_type, usage, Attributes(uid))
        with self._translated():
            return (await self._keys.generate(_account(owner), request)).name

    def describe(self, owner: str, name: bytes) -> ObjectInfo:
        with self._translated():
            return self._keys.visible(_account(owner), name)

    async def use(self, owner: str, name: bytes, operation: Operation) -> bytes:
        self._host.charge()
        with self._translated():
            [result] = await self._keys.use(_account(owner), [UseKey(name, operation)])
            if isinstance(result, HsmRefusal):
                raise result
            return result.content

    async def delete(self, owner: str, name: bytes) -> None:
        with self._translated():
            await self._keys.delete(_account(owner), name)

    async def begin_deletion(self, owner: str, name: bytes) -> None:
        """Deletes a key from the tokens of all reachable cluster members.

        Unlike `delete`, this method succeeds even if too few members have stored the deletion for it to be durable. The
        caller must ensure that enough members have stored it before reporting success.
        """
        try:
            await self.delete(owner, name)
        except HsmRefusal as refusal:
            if refusal.code is not HsmCode.TOO_FEW_COPIES or not self._shared.is_key_deleted(name):
                raise

    async def remove_share(self, owner: str, uid: str) -> Attribute | None:
        """Lets a KMIP client or group (`owner`) give up its access to a key that was shared with it. Idempotent.

        The client requests this by deleting the key's Object Group attribute, so that attribute is returned for the
        response. The key itself isn't deleted. Returns None if the key `uid` was never shared with `owner`.
        """
        try:
            account, name = _account(owner), bytes.fromhex(uid.removesuffix(PUBLIC_SUFFIX))
        except ValueError:
            return None
        if not self._keys.was_shared(account, name):
            return None
        with self._translated():
            await self._keys.share(account, name, account, is_shared=False)
        return attribute(Name.OBJECT_GROUP, text(VALUE, SHARED_GROUP))

    def shared(self, owner: str) -> list[ManagedObject]:
        return [each for info in self._keys.objects(_account(owner)) for each in _as_objects(owner, info)]

    def find_shared(self, owner: str, uid: str) -> ManagedObject | None:
        with suppress(ValueError, HsmRefusal):
            info = self._keys.visible(_account(owner), bytes.fromhex(uid.removesuffix(PUBLIC_SUFFIX)))
            return next((each for each in _as_objects(owner, info) if each.uid == uid), None)
        return None

    @contextmanager
    def _translated(self) -> Iterator[None]:
        try:
            try:
                yield
            except TokenError as error:
                raise refusal_of(error) from None
        except HsmRefusal as refusal:
            if refusal.code is HsmCode.CIPHERTEXT_INVALID:  # The same message for every cause, to avoid an oracle.
                raise KmipRefusal(ResultReason.CRYPTOGRAPHIC_FAILURE, "the data can't be decrypted") from None
            if refusal.code is HsmCode.KEY_NOT_FOUND and self._shared.lacks_keys:  # Another member may have it.
                raise HsmRefusal(HsmCode.NOT_READY, "this member is missing keys") from None
            if refusal.code in _PERMANENT:
                raise KmipRefusal(_PERMANENT[refusal.code], refusal.message, outcome=refusal.code) from None
            raise


def _account(owner: str) -> Account:
    return Account(KMIP_CLIENT + owner)


def _as_objects(owner: str, info: ObjectInfo) -> list[ManagedObject]:
    """Builds the KMIP objects through which the client `owner` sees a key that another HSM user has shared with it.

    An AES key gives one object, a key pair two, and anything else none. The client's own keys also give none. Each of
    those already has a stored KMIP object, and a second object would bypass the stored one's restrictions.
    """
    key_type, usage, uid = info.key_type, Usage(info.usage), info.name.hex()
    if key_type is None or key_type is KeyType.HMAC or info.owner == _account(owner).name:
        return []
    algorithm = Algorithm.AES if key_type.is_aes else KeyPairAlgorithm.RSA if key_type.is_rsa else KeyPairAlgorithm.EC
    signs, decrypts, created_s = Usage.SIGN in usage, Usage.DECRYPT in usage, info.created_at // SECOND

    def described(kind: ObjectType, suffix: str, mask: int, *more: Attribute) -> ManagedObject:
        name = text(Tag.NAME_VALUE, f"{CRYPTO_USER}{info.owner}/{info.attributes.label}{suffix}")
        attributes = (
            attribute(Name.NAME, structure(VALUE, name, enumeration(Tag.NAME_TYPE, TEXT_NAME))),
            attribute(Name.OBJECT_GROUP, text(VALUE, SHARED_GROUP)),
            attribute(Name.ALGORITHM, enumeration(VALUE, algorithm)),
            attribute(Name.LENGTH, integer(VALUE, key_type.bits)),
            attribute(Name.USAGE_MASK, integer(VALUE, mask)),
            attribute(Name.ACTIVATION_DATE, date(VALUE, 0)),  # Not the creator's time, whose clock may be ahead.
            *more,
        )
        reference = token_reference(info.name)
        return ManagedObject(uid + suffix, owner, kind, info.created_at, created_s, reference, attributes)

    protection = NEVER_EXPORTED[::2] if info.is_imported else NEVER_EXPORTED
    mask = UsageMask.SIGN * signs | UsageMask.DECRYPT * decrypts | UsageMask.ENCRYPT * (Usage.ENCRYPT in usage)
    if key_type.is_aes:
        return [described(ObjectType.SYMMETRIC_KEY, "", mask, *protection)]
    public_mask = UsageMask.VERIFY * signs | UsageMask.ENCRYPT * decrypts
    return [
        described(ObjectType.PRIVATE_KEY, "", mask, *protection, link(LinkType.PUBLIC_KEY, uid + PUBLIC_SUFFIX)),
        described(ObjectType.PUBLIC_KEY, PUBLIC_SUFFIX, public_mask, link(LinkType.PRIVATE_KEY, uid)),
    ]
