"""Locate, Get and the operations on attributes (KMIP 1.4, 4.9, 4.11 to 4.16)."""

from collections.abc import Sequence
from typing import Final

from keycluster.cluster.wire.hsm import HsmCode, HsmRefusal
from keycluster.cluster.wire.hsm_applications import CRYPTO_USER
from keycluster.node.hsm.kmip.attributes import (
    END_DATES,
    Attribute,
    Name,
    RequestAttribute,
    added,
    attribute,
    deleted,
    find,
    modified,
    read_attribute,
    write_attribute,
)
from keycluster.node.hsm.kmip.call import Call, Payload
from keycluster.node.hsm.kmip.fields import Fields, KmipRefusal, needed, value_of
from keycluster.node.hsm.kmip.life import check_names
from keycluster.node.hsm.kmip.objects import ManagedObject, in_format
from keycluster.node.hsm.kmip.pinned_names import check_names_stay
from keycluster.node.hsm.kmip.public_keys import converted_public_key
from keycluster.node.hsm.kmip.required import completed
from keycluster.node.hsm.kmip.spec import ObjectType, ResultReason, StorageStatus, Tag
from keycluster.node.hsm.kmip.token_keys import SHARED_GROUP
from keycluster.node.hsm.kmip.ttlv import Item, Kind, enumeration, integer, text

LOCATED_MAX: Final = 10_000
"""Maximum results in one Locate response. Clients of KMIP 1.3 and later can page with Offset Items."""


async def locate(call: Call, fields: Fields) -> Payload:
    items = fields.all(Tag.ATTRIBUTE)
    template = fields.one(Tag.TEMPLATE_ATTRIBUTE)
    if template is not None:  # FortiGate sends its attributes in a template.
        items += Fields(template).all(Tag.ATTRIBUTE)
    count_max, offset = fields.integer(Tag.MAXIMUM_ITEMS), fields.integer(Tag.OFFSET_ITEMS)
    status = fields.integer(Tag.STORAGE_STATUS_MASK)
    fields.end()
    if min(count_max or 0, offset or 0) < 0:
        raise KmipRefusal(ResultReason.INVALID_FIELD, "Maximum Items and Offset Items can't be negative")
    wanted = [_wanted(read_attribute(item)) for item in items]
    storage = StorageStatus.ONLINE if status is None else StorageStatus(status)
    may_lack_objects = await call.keeper.may_lack_objects(call.client)
    found = await _search(call, wanted, storage)
    if not found and not may_lack_objects:  # A member that has just restarted may not have been sent a new object.
        may_lack_objects = await call.keeper.may_lack_objects(call.client, always_poll=True)
        found = await _search(call, wanted, storage)
    if not found and may_lack_objects:  # Rule H5.
        raise HsmRefusal(HsmCode.NOT_READY, "another member may have such an object")
    newest_first = found[offset or 0 :][: min(count_max or LOCATED_MAX, LOCATED_MAX)]
    uids = [uid for _, uid in newest_first]
    call.placeholder = uids[0] if len(uids) == 1 else ""
    located = () if offset is None else (integer(Tag.LOCATED_ITEMS, len(found)),)
    return *located, *(text(Tag.UNIQUE_IDENTIFIER, uid) for uid in uids)


async def _search(call: Call, wanted: list[Attribute], storage: StorageStatus) -> list[tuple[int, str]]:
    """Returns the sort key and the identifier of each matching object, newest first."""
    names = {each.name for each in wanted}
    found = [
        (-kept.initial_at, kept.uid)
        async for kept in call.keeper.search(call.client.owner, wanted)
        if (StorageStatus.ONLINE if kept.sealed else StorageStatus.DESTROYED) in storage
        and _fits(call, await completed(call.keeper, kept, names), wanted)
    ]
    found.sort()
    if StorageStatus.ONLINE in storage and any(map(_selects_shared, wanted)):
        shared = call.keeper.token_keys.shared(call.client.owner)
        found += [(0, kept.uid) for kept in shared if _fits(call, kept, wanted)]  # A new share never comes first.
    return found


def _selects_shared(wanted: Attribute) -> bool:
    """Whether a KMIP Locate filter asks for the keys that crypto users have shared with the client.

    Two filters do: the Object Group `crypto-user`, and a Name that begins with `crypto-user/`. All other searches omit
    shared keys. Otherwise a crypto user could share a key that matches a client's search, and so trick the client into
    encrypting under that key.
    """
    if wanted.name == Name.NAME:
        return (Fields(wanted.value).text(Tag.NAME_VALUE) or "").startswith(CRYPTO_USER)
    return wanted.name == Name.OBJECT_GROUP and wanted.value.value == SHARED_GROUP


def _wanted(given: RequestAttribute) -> Attribute:
    return attribute(given.name, needed(given.value, Tag.ATTRIBUTE_VALUE))


def _fits(call: Call, kept: ManagedObject, wanted: Sequence[Attribute]) -> bool:
    """Whether the object matches all the wanted attributes. A date that is given twice specifies a range."""
    for name in {each.name for each in wanted}:
        values = [each.value for each in wanted if each.name == name]
        own = kept.values(name, call.now_s)
        if values[0].kind is Kind.DATE and len(values) == 2:
            first, last = sorted(value_of(value, Kind.DATE, int) for value in values)
            if not any(isinstance(value.value, int) and first <= value.value <= last for value in own):
                return False
        elif not all(any(_covers(value, each, name) for each in own) for value in values):
            return False
    return True


def _covers(wanted: Item, value: Item, name: str) -> bool:
    """Whether an attribute's value matches the value `wanted` by a Locate request.

    A structure matches if it contains the wanted fields, and a bit mask if it has the wanted bits.
    """
    if isinstance(wanted.value, tuple) and isinstance(value.value, tuple):
        return all(any(_covers(each, own, "") for own in value.value) for each in wanted.value)
    if name == Name.USAGE_MASK and isinstance(wanted.value, int) and isinstance(value.value, int):
        return value.value & wanted.value == wanted.value
    return wanted == value


async def get(call: Call, fields: Fields) -> Payload:
    kept = call.load(fields)
    wanted = fields.one(Tag.KEY_FORMAT_TYPE)
    wrapping = fields.one(Tag.KEY_WRAPPING_SPECIFICATION)
    if fields.one(Tag.KEY_COMPRESSION_TYPE) is not None:
        raise KmipRefusal(ResultReason.KEY_COMPRESSION_TYPE_NOT_SUPPORTED, "key compression isn't supported")
    fields.end()
    if kept.number(Name.EXTRACTABLE) == 0:
        raise KmipRefusal(ResultReason.NOT_EXTRACTABLE, "the object isn't extractable")
    if wrapping is not None:
        raise KmipRefusal(ResultReason.FEATURE_NOT_SUPPORTED, "key wrapping isn't supported")
    if kept.number(Name.SENSITIVE):
        raise KmipRefusal(ResultReason.SENSITIVE, "the object is sensitive, so it can't be exported")
    item = await call.keeper.open(kept)
    if wanted is not None:
        key_format = value_of(wanted, Kind.ENUMERATION, int)
        try:
            item = in_format(kept.kind, item, key_format)
        except KmipRefusal:
            if kept.kind is not ObjectType.PUBLIC_KEY or (converted := converted_public_key(item, key_format)) is None:
                raise
            item = converted
    return enumeration(Tag.OBJECT_TYPE, kept.kind), call.identifier(), item


async def get_attributes(call: Call, fields: Fields) -> Payload:
    kept = call.load(fields)
    names = [value_of(item, Kind.TEXT, str) for item in fields.all(Tag.ATTRIBUTE_NAME)]
    fields.end()
    if len(set(names)) < len(names):
        raise KmipRefusal(ResultReason.INVALID_MESSAGE, "an attribute is requested twice")
    described = (await completed(call.keeper, kept, names or None)).described(call.now_s, minor=call.version[1])
    wanted = [each for name in names for each in described if each.name == name] if names else described
    return call.identifier(), *(write_attribute(each) for each in wanted)


async def get_attribute_list(call: Call, fields: Fields) -> Payload:
    kept = call.load(fields)
    fields.end()
    kept = await completed(call.keeper, kept)
    names = dict.fromkeys(each.name for each in kept.described(call.now_s, minor=call.version[1]))
    return call.identifier(), *(text(Tag.ATTRIBUTE_NAME, name) for name in names)


async def add_attribute(call: Call, fields: Fields) -> Payload:
    uid, given = call.about(fields), read_attribute(needed(fields.one(Tag.ATTRIBUTE), Tag.ATTRIBUTE))
    fields.end()
    async with call.keeper.changes(call.client.owner):
        kept = call.keeper.load(call.client.owner, uid)
        attributes = added(kept.attributes, given, kept.state(call.now_s))
        await _store(call, kept, attributes, attributes[-1])
    return call.identifier(), write_attribute(attributes[-1])


async def modify_attribute(call: Call, fields: Fields) -> Payload:
    uid, given = call.about(fields), read_attribute(needed(fields.one(Tag.ATTRIBUTE), Tag.ATTRIBUTE))
    fields.end()
    async with call.keeper.changes(call.client.owner):
        kept = call.keeper.load(call.client.owner, uid)
        attributes = modified(kept.attributes, given, kept.state(call.now_s))
        new = needed(find(attributes, given.name, given.index or 0), Tag.ATTRIBUTE)
        await _store(call, kept, attributes, new)
    return call.identifier(), write_attribute(new)


async def delete_attribute(call: Call, fields: Fields) -> Payload:
    uid, name = call.about(fields), needed(fields.text(Tag.ATTRIBUTE_NAME), Tag.ATTRIBUTE_NAME)
    index = fields.integer(Tag.ATTRIBUTE_INDEX) or 0
    fields.end()
    is_group = name == Name.OBJECT_GROUP and index == 0
    if is_group and (group := await call.keeper.token_keys.remove_share(call.client.owner, uid)):
        return call.identifier(), write_attribute(group)
    async with call.keeper.changes(call.client.owner):
        kept = call.keeper.load(call.client.owner, uid)
        attributes = deleted(kept.attributes, name, index)
        await _store(call, kept, attributes, None)
    return call.identifier(), write_attribute(needed(find(kept.attributes, name, index), Tag.ATTRIBUTE))


async def _store(call: Call, kept: ManagedObject, attributes: tuple[Attribute, ...], new: Attribute | None) -> None:
    check_names_stay(kept.attributes, attributes)
    if new is not None:
        await check_names(call, (new,), ResultReason.ILLEGAL_OPERATION)
    await call.keeper.store(kept.changed(attributes, call.now_s))
    if new is not None and new.name in END_DATES:
        await call.keeper.record_end_date(kept.uid, new.name, value_of(new.value, Kind.DATE, int))
