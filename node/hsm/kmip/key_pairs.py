"""Create Key Pair (KMIP 1.4, 4.2). The private key is generated in the HSM's token, and never leaves it unwrapped.

As an exception, a client's certificate can permit it to download its private keys. That client's keys are generated
outside the token and stored encrypted, like keys uploaded with Register. This way, the token never has to reveal a key.
"""

from contextlib import suppress
from typing import Final

import trio

from keycluster.cluster.wire.hsm import HsmRefusal
from keycluster.cluster.wire.hsm_mechanisms import KeyType, Usage
from keycluster.node.hsm.kmip.attributes import (
    STRICTER,
    Attribute,
    Name,
    attribute,
    find,
    linked,
    overridden,
    with_link,
    with_value,
)
from keycluster.node.hsm.kmip.call import Call, Payload
from keycluster.node.hsm.kmip.fields import Fields, KmipRefusal
from keycluster.node.hsm.kmip.life import check_names, failed_attempt, read_template, required_number, with_dates
from keycluster.node.hsm.kmip.objects import ManagedObject, marks, token_reference, with_inherent
from keycluster.node.hsm.kmip.public_keys import key_pair_items, public_key_item
from keycluster.node.hsm.kmip.spec import KeyPairAlgorithm, LinkType, ObjectType, ResultReason, Tag, UsageMask
from keycluster.node.hsm.kmip.token_keys import NEVER_EXPORTED
from keycluster.node.hsm.kmip.ttlv import Item, boolean, integer, text

CURVES: Final = {7: KeyType.P256, 10: KeyType.P384, 13: KeyType.P521}
"""The supported values of Recommended Curve (9.1.3.2.5)."""
ROLLBACK_S_MAX: Final = 2.0
EXPORTED: Final = tuple(attribute(name, boolean(Tag.ATTRIBUTE_VALUE, not strict)) for name, strict in STRICTER.items())

Attributes = tuple[Attribute, ...]


async def create_key_pair(call: Call, fields: Fields) -> Payload:
    common = read_template(fields, Tag.COMMON_TEMPLATE_ATTRIBUTE)
    private = overridden(common, read_template(fields, Tag.PRIVATE_KEY_TEMPLATE_ATTRIBUTE))
    # In the common template, Sensitive and Extractable are meant for the private key.
    for_public = tuple(each for each in common if each.name not in STRICTER)
    public = overridden(for_public, read_template(fields, Tag.PUBLIC_KEY_TEMPLATE_ATTRIBUTE))
    fields.end()
    key_type = _key_type(private)
    if _key_type(public) is not key_type:
        raise KmipRefusal(ResultReason.INVALID_FIELD, "the two keys must have the same algorithm and length")
    private = _completed(call, private, key_type, UsageMask.SIGN)
    public = _completed(call, public, key_type, UsageMask.VERIFY)
    is_extractable = call.client.extractable_pairs and not _asks_for_protection(private)
    async with call.keeper.changes(call.client.owner):
        if is_extractable:
            private_uid, public_uid = await _create_stored(call, key_type, overridden(private, EXPORTED), public)
        else:
            private_uid, public_uid = await _create_in_token(call, key_type, _protected(private), public)
    call.uid = call.placeholder = private_uid
    call.detail = f"{public_uid} extractable" if is_extractable else public_uid
    return text(Tag.PRIVATE_KEY_UNIQUE_IDENTIFIER, private_uid), text(Tag.PUBLIC_KEY_UNIQUE_IDENTIFIER, public_uid)


async def _create_in_token(call: Call, key_type: KeyType, private: Attributes, public: Attributes) -> tuple[str, str]:
    key = await _failed_attempt(call, private, public)
    if key is None or not key.token_key:
        key = await _generate(call, key_type, private, public)
    return key.uid, await _store(call, key, public)


async def _create_stored(call: Call, key_type: KeyType, private: Attributes, public: Attributes) -> tuple[str, str]:
    keeper = call.keeper
    private_key = await _failed_attempt(call, private, public)
    uid = None if private_key is None or private_key.token_key else linked(private_key.attributes, LinkType.PUBLIC_KEY)
    public_key = None if uid is None else keeper.find(call.client.owner, uid)
    if private_key is None or public_key is None:
        await _check_new(call, private, public)
        private_item, public_item = key_pair_items(await keeper.new_private_key(key_type))
        private_uid, public_uid = keeper.new_uid(), keeper.new_uid()
        private = with_link(private, LinkType.PUBLIC_KEY, public_uid)
        public = with_link(public, LinkType.PRIVATE_KEY, private_uid)
        private_key = await _sealed(call, private_uid, ObjectType.PRIVATE_KEY, private_item, private)
        public_key = await _sealed(call, public_uid, ObjectType.PUBLIC_KEY, public_item, public)
    await keeper.create([private_key, public_key])
    return private_key.uid, public_key.uid


async def _sealed(call: Call, uid: str, kind: ObjectType, item: Item, attributes: Attributes) -> ManagedObject:
    attributes, sealed = with_inherent(kind, item, attributes), await call.keeper.seal(uid, item)
    return ManagedObject(uid, call.client.owner, kind, call.now, call.now_s, sealed, attributes)


def _key_type(attributes: Attributes) -> KeyType:
    algorithm = required_number(attributes, Name.ALGORITHM)
    if algorithm not in tuple(KeyPairAlgorithm):
        raise KmipRefusal(ResultReason.INVALID_FIELD, f"a key pair must be RSA, EC or ECDSA, not algorithm {algorithm}")
    types = [each for each in KeyType if (each.is_rsa if algorithm == KeyPairAlgorithm.RSA else each.is_ec)]
    types = [each for each in types if each is not KeyType.SECP256K1]
    domain = find(attributes, Name.DOMAIN_PARAMETERS)
    curve = None if domain is None else Fields(domain.value).one(Tag.RECOMMENDED_CURVE)
    if curve is not None:
        types = [each for each in types if isinstance(curve.value, int) and each is CURVES.get(curve.value)]
    if curve is None or find(attributes, Name.LENGTH) is not None:
        types = [each for each in types if each.bits == required_number(attributes, Name.LENGTH)]
    if not types:
        message = "a key pair must be RSA with 2048, 3072 or 4096 bits, or on the curve P-256, P-384 or P-521"
        raise KmipRefusal(ResultReason.INVALID_FIELD, message)
    return types[0]


def _completed(call: Call, attributes: Attributes, key_type: KeyType, default_mask: UsageMask) -> Attributes:
    if find(attributes, Name.USAGE_MASK) is None:
        attributes = with_value(attributes, Name.USAGE_MASK, integer(Tag.ATTRIBUTE_VALUE, default_mask))
    return with_dates(call, with_value(attributes, Name.LENGTH, integer(Tag.ATTRIBUTE_VALUE, key_type.bits)))


def _asks_for_protection(private: Attributes) -> bool:
    return any(each.name in STRICTER and each.value.value == STRICTER[each.name] for each in private)


def _protected(private: Attributes) -> Attributes:
    extractable = find(private, Name.EXTRACTABLE)
    if extractable is not None and extractable.value.value:
        message = (
            "the private key stays in the HSM; an extractable one can't be sensitive, and needs a certificate that was "
            "issued with --extractable-key-pairs"
        )
        raise KmipRefusal(ResultReason.FEATURE_NOT_SUPPORTED, message)
    return overridden(private, NEVER_EXPORTED)


async def _failed_attempt(call: Call, private: Attributes, public: Attributes) -> ManagedObject | None:
    """Returns the private key left by an earlier, failed Create Key Pair with the same Name attributes, or None."""
    if find(private, Name.NAME) is not None:
        return await failed_attempt(call, ObjectType.PRIVATE_KEY, private)
    earlier = await failed_attempt(call, ObjectType.PUBLIC_KEY, public)
    uid = None if earlier is None else linked(earlier.attributes, LinkType.PRIVATE_KEY)
    found = None if uid is None else call.keeper.find(call.client.owner, uid)
    return found if found is not None and call.keeper.is_unacknowledged(found) else None


async def _check_new(call: Call, private: Attributes, public: Attributes) -> None:
    """Checks that a KMIP client may create a key pair whose two halves have these attributes.

    Raises `KmipRefusal` if a Name attribute is already in use, or if two more objects would exceed the owner's limit.
    """
    names = [set(marks(each for each in half if each.name == Name.NAME)) for half in (private, public)]
    if names[0] & names[1]:
        raise KmipRefusal(ResultReason.INVALID_FIELD, "the private and the public key need different names")
    await check_names(call, (*private, *public), ResultReason.INVALID_FIELD)
    await call.keeper.make_room(call.client.owner, count=2)


async def _generate(call: Call, key_type: KeyType, private: Attributes, public: Attributes) -> ManagedObject:
    """Generates a key pair in the HSM's token, and returns the private key's KMIP object, for the caller to store."""
    keeper, owner, mask = call.keeper, call.client.owner, required_number(private, Name.USAGE_MASK)
    usage = Usage.SIGN if mask & UsageMask.SIGN else Usage(0)
    if key_type.is_rsa and mask & UsageMask.DECRYPT:
        usage |= Usage.DECRYPT
    if not usage:
        raise KmipRefusal(ResultReason.INVALID_FIELD, "a private key's usage mask must allow Sign, or for RSA Decrypt")
    await _check_new(call, private, public)
    uid, private = keeper.new_uid(), with_link(private, LinkType.PUBLIC_KEY, keeper.new_uid())
    name = await keeper.token_keys.generate(owner, key_type, usage, uid=uid)
    return ManagedObject(uid, owner, ObjectType.PRIVATE_KEY, call.now, call.now_s, token_reference(name), private)


async def _store(call: Call, private_key: ManagedObject, attributes: Attributes) -> str:
    """Stores the KMIP objects for a new private key and its public key in two AZs, and returns the public key's id."""
    keeper, owner = call.keeper, call.client.owner
    uid = linked(private_key.attributes, LinkType.PUBLIC_KEY)
    assert uid is not None
    try:
        public_key = keeper.find(owner, uid)
        if public_key is None:
            item = public_key_item(keeper.token_keys.describe(owner, private_key.token_key).public)
            attributes = with_link(attributes, LinkType.PRIVATE_KEY, private_key.uid)
            public_key = await _sealed(call, uid, ObjectType.PUBLIC_KEY, item, attributes)
        await keeper.create([private_key, public_key])
    except HsmRefusal, KmipRefusal, trio.Cancelled:
        if keeper.find(owner, private_key.uid) is None:  # Otherwise another member may already serve the key.
            with trio.move_on_after(ROLLBACK_S_MAX, shield=True), suppress(HsmRefusal, KmipRefusal):
                await keeper.token_keys.delete(owner, private_key.token_key)
        raise
    return uid
