"""Attributes of managed objects (KMIP 1.4, 3): their types, and when a client may change them.

An attribute that isn't in `RULES` is a custom attribute, which is stored and returned unchanged. vSphere, NetApp and
other clients identify their keys by custom attributes (`x-…`), and old clients use attributes that newer KMIP versions
have dropped.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import Final

from msgspec import Struct

from keycluster.node.hsm.kmip.fields import Fields, KmipRefusal, needed
from keycluster.node.hsm.kmip.spec import LinkType, ResultReason, State, Tag
from keycluster.node.hsm.kmip.ttlv import Item, Kind, decode, encode, enumeration, integer, structure, text

ATTRIBUTES_MAX: Final = 128
"""Maximum attributes per object. NetApp sets 16 custom attributes on its keys."""
ATTRIBUTE_BYTES_MAX: Final = 4_096
NAME_CHARS_MAX: Final = 256


class ClientPermission(Enum):
    """Says whether, and when, a KMIP client may set or change an attribute."""

    CHANGES = auto()
    """The client may add, modify and delete it at any time."""
    GIVES = auto()
    """The client may set it only when the object is created."""
    SCHEDULES = auto()
    """The client may set and modify it while the object is in one of the states in `SCHEDULED_IN`."""
    TIGHTENS = auto()
    """The client may set the attribute at creation, and later change it only to its more restrictive value."""
    READS = auto()


@dataclass(frozen=True, slots=True)
class Rule:
    kind: Kind
    client: ClientPermission
    many: bool = False
    """Whether an object may have several instances of the attribute."""
    since: int = 0
    """The minor KMIP version that introduced the attribute. It isn't sent to older clients."""


class Name:
    """The names of the KMIP attributes that the server interprets."""

    UNIQUE_IDENTIFIER = "Unique Identifier"
    NAME = "Name"
    OBJECT_TYPE = "Object Type"
    ALGORITHM = "Cryptographic Algorithm"
    LENGTH = "Cryptographic Length"
    PARAMETERS = "Cryptographic Parameters"
    DOMAIN_PARAMETERS = "Cryptographic Domain Parameters"
    OBJECT_GROUP = "Object Group"
    LINK = "Link"
    USAGE_MASK = "Cryptographic Usage Mask"
    STATE = "State"
    INITIAL_DATE = "Initial Date"
    ACTIVATION_DATE = "Activation Date"
    PROCESS_START_DATE = "Process Start Date"
    PROTECT_STOP_DATE = "Protect Stop Date"
    DEACTIVATION_DATE = "Deactivation Date"
    DESTROY_DATE = "Destroy Date"
    COMPROMISE_OCCURRENCE_DATE = "Compromise Occurrence Date"
    COMPROMISE_DATE = "Compromise Date"
    REVOCATION_REASON = "Revocation Reason"
    ORIGINAL_CREATION_DATE = "Original Creation Date"
    LAST_CHANGE_DATE = "Last Change Date"
    DIGEST = "Digest"
    SENSITIVE = "Sensitive"
    ALWAYS_SENSITIVE = "Always Sensitive"
    EXTRACTABLE = "Extractable"
    NEVER_EXTRACTABLE = "Never Extractable"
    CERTIFICATE_TYPE = "Certificate Type"
    CERTIFICATE_LENGTH = "Certificate Length"
    SIGNATURE_ALGORITHM = "Digital Signature Algorithm"
    X509_IDENTIFIER = "X.509 Certificate Identifier"
    X509_SUBJECT = "X.509 Certificate Subject"
    X509_ISSUER = "X.509 Certificate Issuer"
    CERTIFICATE_IDENTIFIER = "Certificate Identifier"
    CERTIFICATE_SUBJECT = "Certificate Subject"
    CERTIFICATE_ISSUER = "Certificate Issuer"


RULES: Final[dict[str, Rule]] = {
    Name.UNIQUE_IDENTIFIER: Rule(Kind.TEXT, ClientPermission.READS),
    Name.NAME: Rule(Kind.STRUCTURE, ClientPermission.CHANGES, many=True),
    Name.OBJECT_TYPE: Rule(Kind.ENUMERATION, ClientPermission.READS),
    Name.ALGORITHM: Rule(Kind.ENUMERATION, ClientPermission.GIVES),
    Name.LENGTH: Rule(Kind.INTEGER, ClientPermission.GIVES),
    Name.PARAMETERS: Rule(Kind.STRUCTURE, ClientPermission.CHANGES, many=True),
    Name.DIGEST: Rule(Kind.STRUCTURE, ClientPermission.READS),
    # A client may supply these with a certificate, but values derived from the certificate take precedence.
    Name.CERTIFICATE_TYPE: Rule(Kind.ENUMERATION, ClientPermission.GIVES),
    Name.CERTIFICATE_LENGTH: Rule(Kind.INTEGER, ClientPermission.GIVES, since=1),
    Name.SIGNATURE_ALGORITHM: Rule(Kind.ENUMERATION, ClientPermission.GIVES, many=True, since=1),
    Name.X509_IDENTIFIER: Rule(Kind.STRUCTURE, ClientPermission.GIVES, since=1),
    Name.X509_SUBJECT: Rule(Kind.STRUCTURE, ClientPermission.GIVES, since=1),
    Name.X509_ISSUER: Rule(Kind.STRUCTURE, ClientPermission.GIVES, since=1),
    Name.CERTIFICATE_IDENTIFIER: Rule(Kind.STRUCTURE, ClientPermission.GIVES),
    Name.CERTIFICATE_SUBJECT: Rule(Kind.STRUCTURE, ClientPermission.GIVES),
    Name.CERTIFICATE_ISSUER: Rule(Kind.STRUCTURE, ClientPermission.GIVES),
    Name.DOMAIN_PARAMETERS: Rule(Kind.STRUCTURE, ClientPermission.GIVES),
    "Operation Policy Name": Rule(Kind.TEXT, ClientPermission.CHANGES),  # VAST and Synology set it. It has no effect.
    Name.USAGE_MASK: Rule(Kind.INTEGER, ClientPermission.GIVES),
    Name.STATE: Rule(Kind.ENUMERATION, ClientPermission.READS),
    Name.INITIAL_DATE: Rule(Kind.DATE, ClientPermission.READS),
    Name.ACTIVATION_DATE: Rule(Kind.DATE, ClientPermission.SCHEDULES),
    Name.PROCESS_START_DATE: Rule(Kind.DATE, ClientPermission.SCHEDULES),
    Name.PROTECT_STOP_DATE: Rule(Kind.DATE, ClientPermission.SCHEDULES),
    Name.DEACTIVATION_DATE: Rule(Kind.DATE, ClientPermission.SCHEDULES),
    Name.DESTROY_DATE: Rule(Kind.DATE, ClientPermission.READS),
    Name.COMPROMISE_OCCURRENCE_DATE: Rule(Kind.DATE, ClientPermission.READS),
    Name.COMPROMISE_DATE: Rule(Kind.DATE, ClientPermission.READS),
    Name.REVOCATION_REASON: Rule(Kind.STRUCTURE, ClientPermission.READS),
    Name.OBJECT_GROUP: Rule(Kind.TEXT, ClientPermission.CHANGES, many=True),
    Name.LINK: Rule(Kind.STRUCTURE, ClientPermission.CHANGES, many=True),
    "Application Specific Information": Rule(Kind.STRUCTURE, ClientPermission.CHANGES, many=True),
    "Contact Information": Rule(Kind.TEXT, ClientPermission.CHANGES),
    Name.LAST_CHANGE_DATE: Rule(Kind.DATE, ClientPermission.READS),
    "Alternative Name": Rule(Kind.STRUCTURE, ClientPermission.CHANGES, many=True, since=2),
    Name.ORIGINAL_CREATION_DATE: Rule(Kind.DATE, ClientPermission.GIVES, since=2),
    "Description": Rule(Kind.TEXT, ClientPermission.CHANGES, since=4),
    "Comment": Rule(Kind.TEXT, ClientPermission.CHANGES, since=4),
    Name.SENSITIVE: Rule(Kind.BOOLEAN, ClientPermission.TIGHTENS, since=4),
    Name.ALWAYS_SENSITIVE: Rule(Kind.BOOLEAN, ClientPermission.READS, since=4),
    Name.EXTRACTABLE: Rule(Kind.BOOLEAN, ClientPermission.TIGHTENS, since=4),
    Name.NEVER_EXTRACTABLE: Rule(Kind.BOOLEAN, ClientPermission.READS, since=4),
    # The server doesn't enforce these, so clients must not be able to set them and rely on them.
    "Usage Limits": Rule(Kind.STRUCTURE, ClientPermission.READS),
    "Lease Time": Rule(Kind.INTERVAL, ClientPermission.READS),
    "Archive Date": Rule(Kind.DATE, ClientPermission.READS),
}

OWN: Final = Rule(Kind.STRUCTURE, ClientPermission.CHANGES, many=True)
"""The rule for custom attributes (those not in `RULES`). They may have any type."""

SCHEDULED_IN: Final = {
    Name.ACTIVATION_DATE: {State.PRE_ACTIVE},
    Name.PROCESS_START_DATE: {State.PRE_ACTIVE},
    Name.PROTECT_STOP_DATE: {State.PRE_ACTIVE, State.ACTIVE},
    Name.DEACTIVATION_DATE: {State.PRE_ACTIVE, State.ACTIVE},
}

STRICTER: Final = {Name.SENSITIVE: True, Name.EXTRACTABLE: False}
END_DATES: Final = (Name.PROTECT_STOP_DATE, Name.DEACTIVATION_DATE)
"""The dates from which a key no longer encrypts or signs."""


class Attribute(Struct, frozen=True, array_like=True):
    """One value of a KMIP attribute, in its stored form. `index` tells apart the values of one attribute."""

    name: str
    index: int
    content: bytes
    """The TTLV-encoded Attribute Value."""

    @property
    def value(self) -> Item:
        return decode(self.content)

    @property
    def is_text(self) -> bool:
        return self.content[3] == Kind.TEXT


def attribute(name: str, value: Item, index: int = 0) -> Attribute:
    """Builds a stored attribute. The tag of `value` is replaced with Attribute Value."""
    return Attribute(name, index, encode(Item(Tag.ATTRIBUTE_VALUE, value.kind, value.value)))


class AttributeInstance(Struct, frozen=True):
    """One value of a KMIP attribute, as returned to clients. `index` tells apart the values of one attribute."""

    name: str
    index: int
    value: Item


@dataclass(frozen=True, slots=True)
class RequestAttribute:
    """A KMIP attribute as a client sent it. The index and the value may be absent."""

    name: str
    index: int | None
    value: Item | None


def read_attribute(item: Item) -> RequestAttribute:
    """Parses an attribute, and raises `KmipRefusal` if it is invalid. Doesn't check that the client may set it."""
    fields = Fields(item)
    name = needed(fields.text(Tag.ATTRIBUTE_NAME), Tag.ATTRIBUTE_NAME)
    index = fields.integer(Tag.ATTRIBUTE_INDEX)
    value = fields.one(Tag.ATTRIBUTE_VALUE)
    fields.end()
    rule = RULES.get(name)
    if not 1 <= len(name) <= NAME_CHARS_MAX:
        raise KmipRefusal(ResultReason.INVALID_FIELD, f"an attribute's name must have 1 to {NAME_CHARS_MAX} characters")
    if value is not None and rule is not None and value.kind is not rule.kind:
        raise KmipRefusal(ResultReason.INVALID_FIELD, f"{name} must be a {rule.kind.name.lower()}")
    if value is not None and len(encode(value)) > ATTRIBUTE_BYTES_MAX:
        raise KmipRefusal(ResultReason.INVALID_FIELD, f"{name} is longer than {ATTRIBUTE_BYTES_MAX} bytes")
    if name == Name.NAME and value is not None:
        needed(Fields(value).text(Tag.NAME_VALUE), Tag.NAME_VALUE)
    return RequestAttribute(name, index, value)


def write_attribute(shown: Attribute | AttributeInstance) -> Item:
    return structure(
        Tag.ATTRIBUTE,
        text(Tag.ATTRIBUTE_NAME, shown.name),
        integer(Tag.ATTRIBUTE_INDEX, shown.index) if shown.index else None,  # Absent means 0; some clients expect that.
        shown.value,
    )


def at_creation(template: Sequence[Item]) -> tuple[Attribute, ...]:
    """Validates and returns the attributes that a client supplies for a new object."""
    attributes: tuple[Attribute, ...] = ()
    for item in template:
        given = read_attribute(item)
        if RULES.get(given.name, OWN).client is ClientPermission.READS:
            raise KmipRefusal(ResultReason.INVALID_FIELD, f"{given.name} can't be set")
        attributes = _with(attributes, given, ResultReason.INVALID_FIELD)
    return attributes


def added(attributes: tuple[Attribute, ...], given: RequestAttribute, state: State) -> tuple[Attribute, ...]:
    """Returns the attributes after Add Attribute, with the new one last."""
    _check_may_set(given, state, "added")
    if given.index:
        raise KmipRefusal(ResultReason.INVALID_FIELD, "the server chooses the index of a new attribute")
    return _with(attributes, given, ResultReason.ILLEGAL_OPERATION)


def modified(attributes: tuple[Attribute, ...], given: RequestAttribute, state: State) -> tuple[Attribute, ...]:
    """Returns an object's attributes after a KMIP Modify Attribute operation.

    That operation can also set a date attribute that had no value before.
    """
    _check_may_set(given, state, "modified")
    old = find(attributes, given.name, given.index or 0)
    if old is None and RULES.get(given.name, OWN).client is ClientPermission.CHANGES:
        reason = ResultReason.ITEM_NOT_FOUND if find(attributes, given.name) else ResultReason.INVALID_FIELD
        raise KmipRefusal(reason, f"the object has no such {given.name}")
    new = attribute(given.name, needed(given.value, Tag.ATTRIBUTE_VALUE), given.index or 0)
    return (*attributes, new) if old is None else tuple(new if each is old else each for each in attributes)


def deleted(attributes: tuple[Attribute, ...], name: str, index: int | None) -> tuple[Attribute, ...]:
    """Returns an object's attributes after a KMIP Delete Attribute operation. Raises `KmipRefusal`."""
    if RULES.get(name, OWN).client is not ClientPermission.CHANGES:
        raise KmipRefusal(ResultReason.PERMISSION_DENIED, f"{name} can't be deleted")
    old = find(attributes, name, index or 0)
    if old is None:
        raise KmipRefusal(ResultReason.ITEM_NOT_FOUND, f"the object has no such {name}")
    return tuple(each for each in attributes if each is not old)


def find(attributes: Iterable[Attribute], name: str, index: int = 0) -> Attribute | None:
    return next((each for each in attributes if each.name == name and each.index == index), None)


def with_value(attributes: tuple[Attribute, ...], name: str, value: Item) -> tuple[Attribute, ...]:
    """Sets a single-instance KMIP attribute on the server's behalf, even one that clients may not set."""
    return (*(each for each in attributes if each.name != name), attribute(name, value))


def overridden(attributes: tuple[Attribute, ...], overrides: tuple[Attribute, ...]) -> tuple[Attribute, ...]:
    """Returns `attributes` merged with `overrides`, which replace all existing attributes of the same names."""
    names = {each.name for each in overrides}
    return (*(each for each in attributes if each.name not in names), *overrides)


def link(kind: LinkType, uid: str) -> Attribute:
    fields = enumeration(Tag.LINK_TYPE, kind), text(Tag.LINKED_OBJECT_IDENTIFIER, uid)
    return attribute(Name.LINK, structure(Tag.ATTRIBUTE_VALUE, *fields))


def with_link(attributes: tuple[Attribute, ...], kind: LinkType, uid: str) -> tuple[Attribute, ...]:
    """Returns the attributes with a KMIP Link of this type to the object `uid`, replacing any link of that type."""
    others = tuple(each for each in attributes if linked((each,), kind) is None)
    return _with(others, RequestAttribute(Name.LINK, None, link(kind, uid).value), ResultReason.INVALID_FIELD)


def linked(attributes: Iterable[Attribute], kind: LinkType) -> str | None:
    """Returns the id of the object to which the first KMIP Link attribute of this type points.

    Skips malformed links.
    """
    for each in attributes:
        if each.name == Name.LINK and isinstance(items := each.value.value, tuple):
            values = {item.tag: item.value for item in items}
            if values.get(Tag.LINK_TYPE) == kind and isinstance(uid := values.get(Tag.LINKED_OBJECT_IDENTIFIER), str):
                return uid
    return None


def _with(attributes: tuple[Attribute, ...], given: RequestAttribute, if_taken: ResultReason) -> tuple[Attribute, ...]:
    value = needed(given.value, Tag.ATTRIBUTE_VALUE)
    others = [each.index for each in attributes if each.name == given.name]
    if others and not RULES.get(given.name, OWN).many:
        raise KmipRefusal(if_taken, f"an object can have only one {given.name}")
    if len(attributes) >= ATTRIBUTES_MAX:
        raise KmipRefusal(ResultReason.INDEX_OUT_OF_BOUNDS, f"an object can have at most {ATTRIBUTES_MAX} attributes")
    return (*attributes, attribute(given.name, value, max(others, default=-1) + 1))


def _check_may_set(given: RequestAttribute, state: State, done: str) -> None:
    value, client = needed(given.value, Tag.ATTRIBUTE_VALUE), RULES.get(given.name, OWN).client
    if not (
        client is ClientPermission.CHANGES
        or (client is ClientPermission.SCHEDULES and state in SCHEDULED_IN[given.name])
        or (client is ClientPermission.TIGHTENS and value.value is STRICTER[given.name])
    ):
        raise KmipRefusal(
            ResultReason.PERMISSION_DENIED, f"{given.name} can't be {done} with this value or in this state"
        )
