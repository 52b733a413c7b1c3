"""ReKey (KMIP 1.4, 4.4): replaces a symmetric key, and moves the old key's Name attributes to the new key.

The new key is stored before the old key is updated, so a search by name always finds a key. If updating the old key
fails, both keys have the name. Locate then lists the new key first, and a retry completes the operation.
"""

from typing import Final

from keycluster.node.hsm.kmip.attributes import (
    OWN,
    RULES,
    STRICTER,
    Attribute,
    ClientPermission,
    Name,
    find,
    linked,
    overridden,
    with_link,
    with_value,
)
from keycluster.node.hsm.kmip.call import Call, Payload
from keycluster.node.hsm.kmip.fields import Fields, KmipRefusal, value_of
from keycluster.node.hsm.kmip.life import generate_key, namesakes, read_template, with_dates
from keycluster.node.hsm.kmip.objects import ManagedObject, with_inherent
from keycluster.node.hsm.kmip.pinned_names import check_names_stay
from keycluster.node.hsm.kmip.required import completed
from keycluster.node.hsm.kmip.spec import LinkType, ObjectType, ResultReason, Tag
from keycluster.node.hsm.kmip.ttlv import Kind, date

DATES: Final = (Name.ACTIVATION_DATE, Name.PROCESS_START_DATE, Name.PROTECT_STOP_DATE, Name.DEACTIVATION_DATE)
DATE_RANGE: Final = range(-(2**63), 2**63)


async def rekey(call: Call, fields: Fields) -> Payload:
    uid, offset, given = call.about(fields), fields.one(Tag.OFFSET), read_template(fields)
    fields.end()
    offset_s = None if offset is None else value_of(offset, Kind.INTERVAL, int)
    if offset_s is not None and any(each.name in DATES for each in given):
        raise KmipRefusal(ResultReason.INVALID_FIELD, "a request can have an Offset or dates, but not both")
    async with call.keeper.changes(call.client.owner):
        old = call.keeper.load(call.client.owner, uid)
        _check(old, given)
        remaining = tuple(each for each in old.attributes if each.name != Name.NAME)
        check_names_stay(old.attributes, remaining)
        inherited = _inherited(await completed(call.keeper, old, [Name.LENGTH]), now_s=call.now_s, offset_s=offset_s)
        new = await _replacement(call, old, overridden(inherited, given))
        attributes = with_link(remaining, LinkType.REPLACEMENT, new.uid)
        await call.keeper.create([new])
        call.detail = new.uid
        await call.keeper.store(old.changed(attributes, call.now_s))
    call.placeholder = new.uid
    return (call.identifier(new.uid),)


def _check(old: ManagedObject, given: tuple[Attribute, ...]) -> None:
    if old.kind is not ObjectType.SYMMETRIC_KEY:
        raise KmipRefusal(ResultReason.ILLEGAL_OPERATION, "only symmetric keys can be rekeyed")
    if not old.sealed:
        raise KmipRefusal(ResultReason.ITEM_NOT_FOUND, "the object has been destroyed")
    if (replacement := linked(old.attributes, LinkType.REPLACEMENT)) is not None:
        raise KmipRefusal(ResultReason.ILLEGAL_OPERATION, f"the key has already been replaced by {replacement}")
    for name, stricter in STRICTER.items():  # Otherwise ReKey would put a key that Get returns under the same name.
        wanted = find(given, name)
        if old.number(name) == stricter and wanted is not None and wanted.value.value != stricter:
            raise KmipRefusal(ResultReason.PERMISSION_DENIED, f"the replacement must keep the key's {name}")


def _inherited(old: ManagedObject, *, now_s: int, offset_s: int | None) -> tuple[Attribute, ...]:
    """Returns the attributes that the new key of a KMIP ReKey operation inherits from the key `old`.

    If `offset_s` is given, the new Activation Date is that many seconds from now, and the other lifecycle dates move by
    as much as the Activation Date has.
    """
    skipped = {Name.LINK, Name.ORIGINAL_CREATION_DATE}
    if old.value(Name.REVOCATION_REASON) is not None:  # Revoke set this date, and applies only to the old key.
        skipped.add(Name.DEACTIVATION_DATE)
    attributes = tuple(
        each
        for each in old.attributes
        if each.name not in skipped and RULES.get(each.name, OWN).client is not ClientPermission.READS
    )
    if offset_s is None:
        return attributes
    activated_s = old.number(Name.ACTIVATION_DATE)
    shift_s = now_s + offset_s - (old.initial_s if activated_s is None else activated_s)
    for name in DATES[1:]:
        if name not in skipped and (moment_s := old.number(name)) is not None:
            if moment_s + shift_s not in DATE_RANGE:
                raise KmipRefusal(ResultReason.INVALID_FIELD, f"the Offset moves the {name} out of range")
            attributes = with_value(attributes, name, date(Tag.ATTRIBUTE_VALUE, moment_s + shift_s))
    return with_value(attributes, Name.ACTIVATION_DATE, date(Tag.ATTRIBUTE_VALUE, now_s + offset_s))


async def _replacement(call: Call, old: ManagedObject, attributes: tuple[Attribute, ...]) -> ManagedObject:
    """Returns the key that replaces `old` in a KMIP ReKey operation.

    If an earlier, failed ReKey has left a replacement, that one is reused. Otherwise a key is generated, but not
    stored.
    """
    others = await namesakes(call, attributes)
    for other in others:
        if linked(other.attributes, LinkType.REPLACED) == old.uid:
            return other
    if others:
        raise KmipRefusal(ResultReason.INVALID_FIELD, "another object has this name")
    await call.keeper.make_room(old.owner)
    uid, item = call.keeper.new_uid(), await generate_key(call, attributes)
    attributes = with_inherent(old.kind, item, with_dates(call, with_link(attributes, LinkType.REPLACED, old.uid)))
    created_at = max(call.now, old.initial_at + 1)  # Locate sorts by this, and members' clocks differ.
    return ManagedObject(
        uid, old.owner, old.kind, created_at, call.now_s, await call.keeper.seal(uid, item), attributes
    )
