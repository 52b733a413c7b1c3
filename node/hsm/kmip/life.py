"""Lifecycle operations: Create, Register, Activate, Revoke and Destroy (KMIP 1.4, 4.1, 4.3, 4.19 to 4.21)."""

from typing import Final

import trio
from msgspec.structs import replace

from keycluster.node.hsm.kmip.attributes import Attribute, Name, at_creation, find, with_value
from keycluster.node.hsm.kmip.call import Call, Payload
from keycluster.node.hsm.kmip.fields import Fields, KmipRefusal, needed
from keycluster.node.hsm.kmip.objects import TAGS, ManagedObject, implied_attributes, key_item, marks, with_inherent
from keycluster.node.hsm.kmip.pinned_names import is_pinned
from keycluster.node.hsm.kmip.shared_objects import VersionStep
from keycluster.node.hsm.kmip.spec import (
    COMPROMISES,
    Algorithm,
    KeyFormat,
    ObjectType,
    ResultReason,
    RevocationReason,
    State,
    Tag,
)
from keycluster.node.hsm.kmip.ttlv import Item, date, enumeration, integer

ALGORITHMS: Final = frozenset(Algorithm)
AES_BITS: Final = (128, 192, 256)
DEFAULT_BITS: Final = 256
HMAC_BITS: Final = range(128, 1_025, 8)
SET_BY_SERVER: Final = frozenset({Name.DIGEST, Name.ORIGINAL_CREATION_DATE, Name.ACTIVATION_DATE, Name.LINK})
"""Attributes that may differ between a request and its retry."""
INHERENT: Final = (Name.SENSITIVE, Name.ALWAYS_SENSITIVE, Name.EXTRACTABLE, Name.NEVER_EXTRACTABLE)


async def create(call: Call, fields: Fields) -> Payload:
    kind = needed(fields.enumeration(Tag.OBJECT_TYPE, ObjectType), Tag.OBJECT_TYPE)
    attributes = read_template(fields)
    fields.end()
    if kind is not ObjectType.SYMMETRIC_KEY:
        raise KmipRefusal(ResultReason.INVALID_FIELD, "Create supports only symmetric keys")
    if find(attributes, Name.LENGTH) is None:
        attributes = with_value(attributes, Name.LENGTH, integer(Tag.ATTRIBUTE_VALUE, DEFAULT_BITS))
    await _keep(call, kind, await generate_key(call, attributes), attributes, is_generated=True)
    return enumeration(Tag.OBJECT_TYPE, kind), call.identifier()


async def generate_key(call: Call, attributes: tuple[Attribute, ...]) -> Item:
    """Generates a symmetric key with the algorithm and length in `attributes`."""
    algorithm, bits = required_number(attributes, Name.ALGORITHM), required_number(attributes, Name.LENGTH)
    required_number(attributes, Name.USAGE_MASK)
    if algorithm not in ALGORITHMS:
        raise KmipRefusal(ResultReason.INVALID_FIELD, f"keys of algorithm {algorithm} can't be generated")
    if bits not in (AES_BITS if algorithm == Algorithm.AES else HMAC_BITS):
        raise KmipRefusal(
            ResultReason.INVALID_FIELD, f"{Algorithm(algorithm).name} doesn't support keys of {bits} bits"
        )
    material = await call.keeper.host.random_bytes(bits // 8)
    return key_item(Tag.SYMMETRIC_KEY, KeyFormat.RAW, material, algorithm=algorithm, bits=bits)


async def register(call: Call, fields: Fields) -> Payload:
    kind = needed(fields.enumeration(Tag.OBJECT_TYPE, ObjectType), Tag.OBJECT_TYPE)
    attributes = read_template(fields)
    item = needed(fields.one(TAGS[kind]), TAGS[kind])
    fields.end()
    for implied in implied_attributes(kind, item):
        given = find(attributes, implied.name)
        if given is None:
            attributes = (*attributes, implied)
        elif given != implied:
            raise KmipRefusal(ResultReason.INVALID_FIELD, f"{implied.name} doesn't match the object")
    await _keep(call, kind, item, attributes, is_generated=False)
    return (call.identifier(),)


def read_template(fields: Fields, tag: Tag = Tag.TEMPLATE_ATTRIBUTE) -> tuple[Attribute, ...]:
    item = fields.one(tag)
    if item is None:
        return ()
    template = Fields(item)
    attributes = at_creation(template.all(Tag.ATTRIBUTE))
    template.end()  # Only template names can remain, and templates aren't supported.
    return attributes


def required_number(attributes: tuple[Attribute, ...], name: str) -> int:
    found = find(attributes, name)
    if found is None or not isinstance(found.value.value, int):
        raise KmipRefusal(ResultReason.INVALID_FIELD, f"a new key needs the attribute {name}")
    return found.value.value


def with_dates(call: Call, attributes: tuple[Attribute, ...]) -> tuple[Attribute, ...]:
    """Defaults a new KMIP object's Original Creation Date to now.

    The Activation Date gets the same default if this client's new keys are configured to start in the Active state.
    """
    if call.client.activates and find(attributes, Name.ACTIVATION_DATE) is None:
        attributes = with_value(attributes, Name.ACTIVATION_DATE, date(Tag.ATTRIBUTE_VALUE, call.now_s))
    if find(attributes, Name.ORIGINAL_CREATION_DATE) is None:
        attributes = with_value(attributes, Name.ORIGINAL_CREATION_DATE, date(Tag.ATTRIBUTE_VALUE, call.now_s))
    return attributes


async def _keep(
    call: Call, kind: ObjectType, item: Item, attributes: tuple[Attribute, ...], *, is_generated: bool
) -> None:
    """Stores a new KMIP object, or reuses the matching object that an earlier, failed attempt left behind.

    The object's identifier becomes KMIP's ID Placeholder: the default target of later operations in the same request.
    """
    attributes = with_inherent(kind, item, with_dates(call, attributes))
    keeper, owner = call.keeper, call.client.owner
    call.uid = keeper.new_uid()
    sealed = await keeper.seal(call.uid, item)
    async with keeper.changes(owner):
        earlier = await failed_attempt(call, kind, attributes)
        if earlier is not None and not earlier.token_key and (is_generated or await keeper.open(earlier) == item):
            call.uid = earlier.uid
            await keeper.create([earlier])
        else:
            await keeper.make_room(owner)
            await check_names(call, attributes, ResultReason.INVALID_FIELD)
            await keeper.create([ManagedObject(call.uid, owner, kind, call.now, call.now_s, sealed, attributes)])
    call.placeholder = call.uid


async def failed_attempt(call: Call, kind: ObjectType, attributes: tuple[Attribute, ...]) -> ManagedObject | None:
    """Returns the KMIP object left by an earlier, failed creation with the same name and attributes, or None.

    The client's retry reuses the leftover object. Deleting the object would be unsafe, because another HSM node may
    already have served a copy to a client.
    """

    # A key pair's public key is compared before the server has added these.
    ignored = SET_BY_SERVER | {each for each in INHERENT if find(attributes, each) is None}

    def given(of: tuple[Attribute, ...]) -> set[Attribute]:
        return {each for each in of if each.name not in ignored}

    for other in await namesakes(call, attributes):
        if call.keeper.is_unacknowledged(other) and other.kind is kind and given(other.attributes) == given(attributes):
            return other
    return None


async def check_names(call: Call, attributes: tuple[Attribute, ...], if_taken: ResultReason) -> None:
    """Raises `KmipRefusal` if a Name in `attributes` is already used by another object of the same owner.

    Destroyed objects count only if their names are pinned.
    """
    if await namesakes(call, attributes):
        raise KmipRefusal(if_taken, "another object has this name")


async def namesakes(call: Call, attributes: tuple[Attribute, ...]) -> list[ManagedObject]:
    return [
        other
        for named in attributes
        if named.name == Name.NAME
        async for other in call.keeper.search(call.client.owner, (named,), even_withheld=True)
        if other.uid != call.uid
        and (other.sealed or is_pinned(other.attributes))
        and set(marks((named,))) <= set(marks(other.attributes))
    ]


async def activate(call: Call, fields: Fields) -> Payload:
    uid = call.about(fields)
    fields.end()
    async with call.keeper.changes(call.client.owner):
        kept = call.keeper.load(call.client.owner, uid)
        state = kept.state(call.now_s)
        if state is State.PRE_ACTIVE:
            await _change(call, kept, (Name.ACTIVATION_DATE, date(Tag.ATTRIBUTE_VALUE, call.now_s)))
        elif state is not State.ACTIVE or not call.client.activates:
            raise KmipRefusal(ResultReason.PERMISSION_DENIED, f"the object is {_words(state)}")
    return (call.identifier(),)


async def revoke(call: Call, fields: Fields) -> Payload:
    uid = call.about(fields)
    reason_item = needed(fields.one(Tag.REVOCATION_REASON), Tag.REVOCATION_REASON)
    occurred_s = fields.date(Tag.COMPROMISE_OCCURRENCE_DATE)
    fields.end()
    code = Fields(reason_item).enumeration(Tag.REVOCATION_REASON_CODE, RevocationReason)
    reason = needed(code, Tag.REVOCATION_REASON_CODE)
    changes = [(Name.REVOCATION_REASON, reason_item)]
    async with call.keeper.changes(call.client.owner):
        kept = call.keeper.load(call.client.owner, uid)
        weight = VersionStep.REVOCATION
        if reason in COMPROMISES:
            if kept.value(Name.COMPROMISE_DATE) is None:
                weight = VersionStep.COMPROMISE
            changes.append((Name.COMPROMISE_DATE, date(Tag.ATTRIBUTE_VALUE, call.now_s)))
            occurred_s = kept.initial_s if occurred_s is None else occurred_s
            changes.append((Name.COMPROMISE_OCCURRENCE_DATE, date(Tag.ATTRIBUTE_VALUE, occurred_s)))
        elif kept.state(call.now_s) is State.ACTIVE:
            changes.append((Name.DEACTIVATION_DATE, date(Tag.ATTRIBUTE_VALUE, call.now_s)))
        elif kept.state(call.now_s) is not State.PRE_ACTIVE and await call.keeper.confirm(kept, VersionStep.REVOCATION):
            return (call.identifier(),)
        else:
            state = _words(kept.state(call.now_s))
            raise KmipRefusal(
                ResultReason.ILLEGAL_OPERATION, f"the object is {state}: it can only be revoked as compromised"
            )
        await _change(call, kept, *changes, weight=weight)
    return (call.identifier(),)


async def destroy(call: Call, fields: Fields) -> Payload:
    """Permanently deletes the key material, and keeps the object's metadata."""
    uid = call.about(fields)
    fields.end()
    async with call.keeper.changes(call.client.owner):
        kept = call.keeper.load(call.client.owner, uid)
        state = kept.state(call.now_s)
        if not kept.sealed and await call.keeper.confirm(kept, VersionStep.DESTRUCTION):
            return (call.identifier(),)
        if state is State.ACTIVE or not kept.sealed:
            raise KmipRefusal(ResultReason.PERMISSION_DENIED, f"the object is {_words(state)}")
        with trio.CancelScope(shield=True):  # Cancellation must not leave an object without its key.
            await _destroy(call, kept)
    return (call.identifier(),)


async def _destroy(call: Call, kept: ManagedObject) -> None:
    """Erases a KMIP object's key material. If the object refers to a key in the HSM tokens, deletes that key too.

    Raises `HsmRefusal` if either deletion has reached too few HSM nodes to be durable.
    """
    keeper = call.keeper
    if token_key := kept.token_key:
        # First, so that a crash can't leave a key in the tokens whose object says "destroyed".
        await keeper.token_keys.begin_deletion(kept.owner, token_key)
        kept = keeper.load(kept.owner, kept.uid)  # Another member may have updated it meanwhile.
        if not kept.sealed:
            await keeper.token_keys.delete(kept.owner, token_key)
            await keeper.confirm(kept, VersionStep.DESTRUCTION)
            return
    destroyed = Name.DESTROY_DATE, date(Tag.ATTRIBUTE_VALUE, call.now_s)
    await _change(call, replace(kept, sealed=b""), destroyed, weight=VersionStep.DESTRUCTION)


async def _change(
    call: Call, kept: ManagedObject, *changes: tuple[str, Item], weight: VersionStep = VersionStep.CHANGE
) -> None:
    attributes = kept.attributes
    for name, value in changes:
        attributes = with_value(attributes, name, value)
    await call.keeper.store(kept.changed(attributes, call.now_s), weight)


def _words(state: State) -> str:
    return state.name.lower().replace("_", "-")
