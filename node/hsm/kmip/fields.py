"""Parses the structures of a request field by field, and rejects unexpected fields.

An unknown field could change a request's meaning: a `Get` that asks for a wrapped key must not return it unwrapped. So
`Fields.end` rejects every field that wasn't consumed, as KMIP 1.4 (11.1) requires.
"""

from collections import defaultdict
from enum import IntEnum

from keycluster.node.hsm.kmip.spec import ResultReason, Tag
from keycluster.node.hsm.kmip.ttlv import Item, Kind, Value


class KmipRefusal(Exception):
    """A rejected operation or message. The client receives `reason` and `message`; the node logs `outcome`."""

    def __init__(self, reason: ResultReason, message: str, *, outcome: str = "") -> None:
        super().__init__(message)
        self.reason = reason
        self.message = message
        self.outcome = outcome or words_of(reason).replace(" ", "")


def words_of(value: IntEnum) -> str:
    """Returns an enumeration value's name as the specification spells it."""
    return value.name.replace("_", " ").title()


def named(tag: int) -> str:
    """Returns a tag's name for error messages."""
    try:
        return words_of(Tag(tag))
    except ValueError:
        return f"field {tag:06X}"


def needed[T](value: T | None, tag: Tag) -> T:
    if value is None:
        raise KmipRefusal(ResultReason.INVALID_MESSAGE, f"{named(tag)} is missing")
    return value


class Fields:
    """A reader for the fields of one KMIP structure. Reading a field consumes it."""

    def __init__(self, item: Item) -> None:
        if not isinstance(item.value, tuple):
            raise KmipRefusal(ResultReason.INVALID_MESSAGE, f"{named(item.tag)} is not a structure")
        self._name = named(item.tag)
        self._fields: defaultdict[int, list[Item]] = defaultdict(list)
        for field in item.value:
            self._fields[field.tag].append(field)

    def all(self, tag: Tag) -> list[Item]:
        return self._fields.pop(tag, [])

    def one(self, tag: Tag) -> Item | None:
        """Returns the field with this tag, or None. Raises `KmipRefusal` if it is repeated."""
        fields = self.all(tag)
        if len(fields) > 1:
            raise KmipRefusal(ResultReason.INVALID_MESSAGE, f"{named(tag)} occurs twice")
        return fields[0] if fields else None

    def text(self, tag: Tag) -> str | None:
        return self._value(tag, Kind.TEXT, str)

    def octets(self, tag: Tag) -> bytes | None:
        return self._value(tag, Kind.BYTES, bytes)

    def integer(self, tag: Tag) -> int | None:
        return self._value(tag, Kind.INTEGER, int)

    def date(self, tag: Tag) -> int | None:
        return self._value(tag, Kind.DATE, int)

    def boolean(self, tag: Tag) -> bool:
        """Returns a boolean field's value, or False if it is absent."""
        return bool(self._value(tag, Kind.BOOLEAN, int))

    def enumeration[E: IntEnum](self, tag: Tag, values: type[E]) -> E | None:
        value = self._value(tag, Kind.ENUMERATION, int)
        if value is None:
            return None
        try:
            return values(value)
        except ValueError:
            raise KmipRefusal(ResultReason.INVALID_FIELD, f"{named(tag)} {value} isn't supported") from None

    def end(self) -> None:
        """Raises `KmipRefusal` if any field wasn't consumed."""
        for tag in self._fields:
            raise KmipRefusal(ResultReason.INVALID_FIELD, f"{self._name} can't have {named(tag)} here")

    def _value[V: (int, str, bytes)](self, tag: Tag, kind: Kind, values: type[V]) -> V | None:
        item = self.one(tag)
        return None if item is None else value_of(item, kind, values)


def value_of[V: (int, str, bytes)](item: Item, kind: Kind, values: type[V]) -> V:
    value: Value = item.value
    if item.kind is not kind or not isinstance(value, values):
        raise KmipRefusal(
            ResultReason.INVALID_MESSAGE, f"{named(item.tag)} is not of type {kind.name.lower().replace('_', ' ')}"
        )
    return value
