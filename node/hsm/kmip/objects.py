"""Managed objects: their stored form, their lifecycle states (KMIP 1.4, 3.22) and their key material.

The key or secret that a client supplies is stored in the field `sealed`, encrypted but otherwise unchanged. Decrypting
that field needs a key that only the HSM tokens hold. The other fields are plaintext, so that objects can be searched.
"""

from collections.abc import Callable, Iterable, Mapping
from hashlib import sha256
from typing import Final, override

import msgspec
from msgspec import Struct

from keycluster.cluster.types import SECOND
from keycluster.node.hsm.kmip.attributes import RULES, Attribute, AttributeInstance, Name, attribute, find, with_value
from keycluster.node.hsm.kmip.fields import Fields, KmipRefusal, needed, value_of
from keycluster.node.hsm.kmip.spec import HashingAlgorithm, KeyFormat, ObjectType, ResultReason, State, Tag
from keycluster.node.hsm.kmip.ttlv import (
    Item,
    Kind,
    boolean,
    date,
    encode,
    enumeration,
    integer,
    octets,
    structure,
    text,
)

TAGS: Final = {
    ObjectType.CERTIFICATE: Tag.CERTIFICATE,
    ObjectType.SYMMETRIC_KEY: Tag.SYMMETRIC_KEY,
    ObjectType.PUBLIC_KEY: Tag.PUBLIC_KEY,
    ObjectType.PRIVATE_KEY: Tag.PRIVATE_KEY,
    ObjectType.SECRET_DATA: Tag.SECRET_DATA,
    ObjectType.OPAQUE_OBJECT: Tag.OPAQUE_OBJECT,
}
"""The tag of the structure that holds each object type in requests and responses."""


class Sealed(Struct, frozen=True, array_like=True):
    data_key: bytes
    """The data key, encrypted by the token. Empty for a key that stays in the tokens."""
    content: bytes
    """The object, encrypted under the data key, or the name of the key in the tokens."""


SEALED: Final[msgspec.msgpack.Decoder[Sealed]] = msgspec.msgpack.Decoder(Sealed)


def token_reference(name: bytes) -> bytes:
    """Encodes a reference to the key `name` in the HSM tokens, which a KMIP object stores in place of key material."""
    return msgspec.msgpack.encode(Sealed(b"", name))


class ManagedObject(Struct, frozen=True, array_like=True):
    """A KMIP object, as replicated between the cluster's members."""

    uid: str
    owner: str
    """The client, or group of clients, that can see the object."""
    kind: ObjectType
    initial_at: int
    """Creation time, in nanoseconds since the epoch so that the objects of one batch are ordered."""
    changed_s: int
    sealed: bytes
    """The object's encrypted content, or a reference to its key in the tokens (`Sealed`).

    Empty once it is destroyed.
    """
    attributes: tuple[Attribute, ...]
    version: int = 0
    """Version of the signed record that this was read from, or 0 for a new object."""

    @override
    def __repr__(self) -> str:
        return f"ManagedObject({self.uid}, {self.kind.name})"

    @property
    def initial_s(self) -> int:
        return self.initial_at // SECOND

    @property
    def token_key(self) -> bytes:
        """The name of this KMIP object's key inside the HSM tokens, or b"" if the object has no key stored there."""
        sealed = SEALED.decode(self.sealed) if self.sealed else None
        return b"" if sealed is None or sealed.data_key else sealed.content

    def value(self, name: str) -> Item | None:
        """Returns the value of an attribute's first instance, or None."""
        found = find(self.attributes, name)
        return None if found is None else found.value

    def number(self, name: str) -> int | None:
        """Returns the value of a numeric or date attribute, or None."""
        item = self.value(name)
        return item.value if item is not None and isinstance(item.value, int) else None

    def passed(self, name: str, now_s: int) -> bool:
        """Whether this date attribute is set and has been reached."""
        moment = self.number(name)
        return moment is not None and moment <= now_s

    def state(self, now_s: int) -> State:
        """Returns the object's KMIP lifecycle state at `now_s`.

        The state is computed from date attributes such as Activation Date, so time alone can change it.
        """
        # Rule H2: Revoke writes its member's time. If that clock is two hours fast and the date were compared here, the
        # other members would keep encrypting for two hours.
        compromised = self.value(Name.COMPROMISE_DATE) is not None
        is_revoked = find(self.attributes, Name.REVOCATION_REASON) is not None
        if self.value(Name.DESTROY_DATE) is not None:
            return State.DESTROYED_COMPROMISED if compromised else State.DESTROYED
        if compromised:
            return State.COMPROMISED
        if is_revoked or self.passed(Name.DEACTIVATION_DATE, now_s):
            return State.DEACTIVATED
        # Rule H2: an object that was active at its last change is active everywhere. Otherwise a member with a slower
        # clock than Activate's would refuse to revoke it, and permit Destroy.
        return State.ACTIVE if self.passed(Name.ACTIVATION_DATE, max(now_s, self.changed_s)) else State.PRE_ACTIVE

    def changed(self, attributes: tuple[Attribute, ...], now_s: int) -> ManagedObject:
        """Returns a copy of the KMIP object with new attributes, and with `now_s` as its Last Change Date.

        If the object has been activated, the Last Change Date is never set earlier than the Activation Date, even if
        this node's clock is slow.
        """
        # A change at or after the Activation Date is the evidence that an object was activated, whatever the local
        # clock says. An update on a node with a slow clock must not erase that evidence, and make the object Pre-Active
        # again.
        if (activated_s := self.number(Name.ACTIVATION_DATE)) is not None and activated_s <= self.changed_s:
            now_s = max(now_s, activated_s)
        return msgspec.structs.replace(self, attributes=attributes, changed_s=now_s)

    def values(self, name: str, now_s: int) -> list[Item]:
        """Returns all values of a stored or derived attribute."""
        if name in _DERIVED:
            return [_DERIVED[name](self, now_s)]
        return [each.value for each in self.attributes if each.name == name]

    def described(self, now_s: int, *, minor: int) -> list[AttributeInstance]:
        """Returns all the object's attributes that exist in KMIP 1.`minor`."""
        following = (AttributeInstance(name, 0, value(self, now_s)) for name, value in _DERIVED.items())
        stored = (
            AttributeInstance(each.name, each.index, each.value)
            for each in self.attributes
            if _is_known(each.name, minor)
        )
        return [*following, *stored]


_DERIVED: Final[Mapping[str, Callable[[ManagedObject, int], Item]]] = {
    Name.UNIQUE_IDENTIFIER: lambda kept, _: text(Tag.ATTRIBUTE_VALUE, kept.uid),
    Name.OBJECT_TYPE: lambda kept, _: enumeration(Tag.ATTRIBUTE_VALUE, kept.kind),
    Name.STATE: lambda kept, now_s: enumeration(Tag.ATTRIBUTE_VALUE, kept.state(now_s)),
    Name.INITIAL_DATE: lambda kept, _: date(Tag.ATTRIBUTE_VALUE, kept.initial_s),
    Name.LAST_CHANGE_DATE: lambda kept, _: date(Tag.ATTRIBUTE_VALUE, kept.changed_s),
}
"""Attributes that are derived rather than stored."""


def _is_known(name: str, minor: int) -> bool:
    return name not in RULES or RULES[name].since <= minor


def marks(attributes: Iterable[Attribute]) -> list[str]:
    """Returns an object's index terms ("marks"): `attribute=value` for its names and other string attributes."""
    return sorted({f"{each.name}={_text(each)}" for each in attributes if each.name == Name.NAME or each.is_text})


def _text(given: Attribute) -> str | None:
    value = given.value
    return value.value if isinstance(value.value, str) else Fields(value).text(Tag.NAME_VALUE)


# Object contents.


def key_item(tag: Tag, key_format: int, material: bytes, *, algorithm: int, bits: int) -> Item:
    """Builds a key's structure, as `Get` returns it."""
    return structure(
        tag,
        structure(
            Tag.KEY_BLOCK,
            enumeration(Tag.KEY_FORMAT_TYPE, key_format),
            structure(Tag.KEY_VALUE, octets(Tag.KEY_MATERIAL, material)),
            enumeration(Tag.CRYPTOGRAPHIC_ALGORITHM, algorithm),
            integer(Tag.CRYPTOGRAPHIC_LENGTH, bits),
        ),
    )


def implied_attributes(kind: ObjectType, item: Item) -> tuple[Attribute, ...]:
    """Validates an object for Register, and returns the attributes that its content implies."""
    fields = Fields(item)
    if kind is ObjectType.CERTIFICATE:
        needed(fields.one(Tag.CERTIFICATE_TYPE), Tag.CERTIFICATE_TYPE)
        needed(fields.octets(Tag.CERTIFICATE_VALUE), Tag.CERTIFICATE_VALUE)
        return ()
    if kind is ObjectType.OPAQUE_OBJECT:
        needed(fields.one(Tag.OPAQUE_DATA_TYPE), Tag.OPAQUE_DATA_TYPE)
        needed(fields.octets(Tag.OPAQUE_DATA_VALUE), Tag.OPAQUE_DATA_VALUE)
        return ()
    if kind is ObjectType.SECRET_DATA:
        needed(fields.one(Tag.SECRET_DATA_TYPE), Tag.SECRET_DATA_TYPE)
    block = Fields(needed(fields.one(Tag.KEY_BLOCK), Tag.KEY_BLOCK))
    needed(block.one(Tag.KEY_FORMAT_TYPE), Tag.KEY_FORMAT_TYPE)
    needed(block.one(Tag.KEY_VALUE), Tag.KEY_VALUE)
    implied = []
    for name, tag in ((Name.ALGORITHM, Tag.CRYPTOGRAPHIC_ALGORITHM), (Name.LENGTH, Tag.CRYPTOGRAPHIC_LENGTH)):
        value = block.one(tag)
        if value is not None:
            value_of(value, RULES[name].kind, int)
            implied.append(attribute(name, value))
    return tuple(implied)


def with_inherent(kind: ObjectType, item: Item, attributes: tuple[Attribute, ...]) -> tuple[Attribute, ...]:
    """Adds the attributes that every object has, whether or not the client supplied them."""
    for name, default, unchanged in (
        (Name.SENSITIVE, False, Name.ALWAYS_SENSITIVE),
        (Name.EXTRACTABLE, True, Name.NEVER_EXTRACTABLE),
    ):
        given = find(attributes, name)
        value = default if given is None else bool(given.value.value)
        attributes = with_value(attributes, name, boolean(Tag.ATTRIBUTE_VALUE, value))
        attributes = with_value(attributes, unchanged, boolean(Tag.ATTRIBUTE_VALUE, value is not default))
    return attributes if kind in GUESSABLE else with_value(attributes, Name.DIGEST, digest(kind, item))


GUESSABLE: Final = frozenset({ObjectType.SECRET_DATA, ObjectType.OPAQUE_OBJECT})
"""Object types whose digest isn't stored, because it would confirm a guessed password."""


def digest(kind: ObjectType, item: Item) -> Item:
    fields = Fields(item)
    format_type: Item | None
    if kind in (ObjectType.CERTIFICATE, ObjectType.OPAQUE_OBJECT):
        tag = Tag.CERTIFICATE_VALUE if kind is ObjectType.CERTIFICATE else Tag.OPAQUE_DATA_VALUE
        content = needed(fields.octets(tag), tag)
        format_type = enumeration(Tag.KEY_FORMAT_TYPE, KeyFormat.RAW)  # Optional here, but PyKMIP fails without it.
    else:
        block = Fields(needed(fields.one(Tag.KEY_BLOCK), Tag.KEY_BLOCK))
        value, format_type = needed(block.one(Tag.KEY_VALUE), Tag.KEY_VALUE), block.one(Tag.KEY_FORMAT_TYPE)
        material = value if value.kind is Kind.BYTES else needed(Fields(value).one(Tag.KEY_MATERIAL), Tag.KEY_MATERIAL)
        content = material.value if isinstance(material.value, bytes) else encode(material)
    hashing = enumeration(Tag.HASHING_ALGORITHM, HashingAlgorithm.SHA256)
    return structure(Tag.ATTRIBUTE_VALUE, hashing, octets(Tag.DIGEST_VALUE, sha256(content).digest()), format_type)


def key_material(item: Item) -> bytes:
    """Returns the bytes of a symmetric key in any format. Raises `KmipRefusal` if it is wrapped or has none."""
    block = Fields(needed(Fields(item).one(Tag.KEY_BLOCK), Tag.KEY_BLOCK))
    value = needed(block.one(Tag.KEY_VALUE), Tag.KEY_VALUE)
    if value.kind is not Kind.STRUCTURE or block.one(Tag.KEY_WRAPPING_DATA) is not None:
        raise KmipRefusal(ResultReason.ILLEGAL_OPERATION, "the key is wrapped")
    material = needed(Fields(value).one(Tag.KEY_MATERIAL), Tag.KEY_MATERIAL)
    if material.kind is Kind.STRUCTURE:
        material = needed(Fields(material).one(Tag.KEY), Tag.KEY)
    if not isinstance(material.value, bytes):
        raise KmipRefusal(ResultReason.ILLEGAL_OPERATION, "the object is not a symmetric key")
    return material.value


def in_format(kind: ObjectType, item: Item, wanted: int) -> Item:
    """Converts the object to the wanted key format. Only symmetric keys and secret data can be converted."""
    block = Fields(item).one(Tag.KEY_BLOCK)
    present = None if block is None else Fields(block).one(Tag.KEY_FORMAT_TYPE)
    if present is not None and present.value == wanted:
        return item
    if kind not in _FORMATS or wanted not in _FORMATS[kind]:
        raise KmipRefusal(ResultReason.KEY_FORMAT_TYPE_NOT_SUPPORTED, "the object can't be converted to this format")
    material = octets(Tag.KEY_MATERIAL, key_material(item))
    if wanted == KeyFormat.TRANSPARENT_SYMMETRIC_KEY:
        material = structure(Tag.KEY_MATERIAL, octets(Tag.KEY, key_material(item)))
    item = _with_field(item, Tag.KEY_BLOCK, Tag.KEY_FORMAT_TYPE, enumeration(Tag.KEY_FORMAT_TYPE, wanted))
    return _with_field(item, Tag.KEY_BLOCK, Tag.KEY_VALUE, structure(Tag.KEY_VALUE, material))


_FORMATS: Final = {
    ObjectType.SYMMETRIC_KEY: frozenset({KeyFormat.RAW, KeyFormat.OPAQUE, KeyFormat.TRANSPARENT_SYMMETRIC_KEY}),
    ObjectType.SECRET_DATA: frozenset({KeyFormat.RAW, KeyFormat.OPAQUE}),
}


def _with_field(item: Item, outer: Tag, inner: Tag, new: Item) -> Item:
    """Returns the item with the field `inner` of its structure `outer` replaced by `new`."""

    def replaced(field: Item) -> Item:
        if field.tag == inner:
            return new
        if field.tag == outer and isinstance(field.value, tuple):
            return structure(outer, *(replaced(each) for each in field.value))
        return field

    fields = item.value if isinstance(item.value, tuple) else ()
    return structure(item.tag, *(replaced(field) for field in fields))
