"""The query protocol, which AWS's SDKs use for IAM and STS: requests are forms and responses are XML.

    Action=CreateUser&Version=2010-05-08&UserName=ann&Tags.member.1.Key=team&Tags.member.1.Value=blue

A form is in a request's body, in its URL, or partly in each.

It is converted to the msgpack that the native API would receive, and validated by the same decoder (`strict.py`).
This module checks only the rules specific to forms: escapes, the number of fields, duplicate fields, and the numbering
of list items from 1.

Sources: "AWS Query protocol" in the Smithy documentation; examples and common errors in the API references of IAM and
STS; botocore's serializer and parser, against which it is tested.
"""

import re
from binascii import a2b_qp
from collections.abc import Callable
from functools import cache
from typing import Any, Final, get_args, get_origin, get_type_hints

import msgspec

from keycluster.cluster.wire.errors import SerializationException, UnknownOperationException
from keycluster.cluster.wire.shape import Shape
from keycluster.cluster.wire.strict import DUPLICATE_TEXT, StrictDecoder

FIELDS_MAX: Final = 512
"""Maximum number of fields in a form. The largest AssumeRole that AWS allows has under 200."""
DEPTH_MAX: Final = 4
"""Maximum number of parts in a field's name, as in `Tags.member.1.Key`. These services nest no deeper."""

NAME_TOLD_MAX: Final = 64
"""Maximum number of characters of a name from a form that an error message quotes."""
MALFORMED_TEXT: Final = "The form can't be read"
NUMBERING_TEXT: Final = "List members must be numbered from 1, without gaps"

Fields = dict[str, "str | Fields"]
"""A form's fields, nested by the parts of their names: `{"Tags": {"member": {"1": {"Key": "team", …}}}}`."""

_BAD_ESCAPE: Final = re.compile(rb"%(?![0-9A-Fa-f]{2})")
_INTEGER: Final = re.compile(r"-?[0-9]{1,18}", re.ASCII)

_encode_msgpack = msgspec.msgpack.Encoder().encode


def read_form(body: bytes, *, version: str) -> tuple[str, Fields]:
    """Parses a form and returns its operation's name and its other fields.

    Raises SerializationException, or UnknownOperationException if the form is for another `version` of the API.
    """
    fields = _fields(body)
    action, asked = fields.pop("Action", ""), fields.pop("Version", "")
    if not isinstance(action, str) or not isinstance(asked, str):
        raise SerializationException(MALFORMED_TEXT)
    if not action:
        raise UnknownOperationException("The form has no Action")
    if asked != version:
        found = asked[:NAME_TOLD_MAX] or "NO_VERSION_SPECIFIED"
        raise UnknownOperationException(f"Could not find operation {action[:NAME_TOLD_MAX]} for version {found}")
    return action, fields


def form_of(query: bytes, body: bytes) -> bytes:
    """Combines the parameters in a request's URL and its body into one form. The body may repeat those in the URL."""
    if not query:
        return body
    in_body = set(body.split(b"&", FIELDS_MAX))
    in_url = [field for field in query.split(b"&") if b"=" in field and field not in in_body]
    return b"&".join([*in_url, body] if body else in_url)


def _fields(body: bytes) -> Fields:
    if body.count(b"&") >= FIELDS_MAX:
        raise SerializationException(f"A form may have at most {FIELDS_MAX} fields")
    if _BAD_ESCAPE.search(body):
        raise SerializationException(MALFORMED_TEXT)
    fields: Fields = {}
    for field in body.split(b"&") if body else ():
        name, equals, value = field.partition(b"=")
        if not equals:
            raise SerializationException(MALFORMED_TEXT)
        _put(fields, _text(name).split("."), _text(value))
    return fields


def _text(content: bytes) -> str:
    """Decodes percent escapes as quoted-printable, which only uses `=` for `%`. `unquote` is ten times slower."""
    try:
        return a2b_qp(content.replace(b"+", b" ").replace(b"=", b"=3D").replace(b"%", b"=")).decode()
    except UnicodeDecodeError:
        raise SerializationException(MALFORMED_TEXT) from None


def _put(fields: Fields, parts: list[str], value: str) -> None:
    if len(parts) > DEPTH_MAX:
        raise SerializationException(MALFORMED_TEXT)
    *owners, name = parts
    for owner in owners:
        inner = fields.setdefault(owner, {})
        if isinstance(inner, str):
            raise SerializationException(DUPLICATE_TEXT)
        fields = inner
    if name in fields:
        raise SerializationException(DUPLICATE_TEXT)
    fields[name] = value


class FormDecoder[T: Shape]:
    """Decodes a form's fields into one request type. On invalid input it raises the same errors as `StrictDecoder`."""

    def __init__(self, kind: type[T]) -> None:
        self._members = _reader(kind)
        self._decode = StrictDecoder(kind).from_msgpack

    def decode(self, fields: Fields) -> T:
        return self._decode(_encode_msgpack(self._members(fields)))


_Reader = Callable[["str | Fields"], Any]
"""Converts a form field to the value that the native API would receive. A field of the wrong shape is left unchanged,
for `StrictDecoder` to reject."""


def _reader(hint: Any) -> _Reader:
    options = [option for option in get_args(hint) if option is not type(None)]
    if get_origin(hint) is tuple:
        return _list_reader(_reader(options[0]))
    if options:
        return _reader(options[0])
    if hint is int:
        return _number
    if hint is bool:
        return _boolean
    return _structure_reader(hint) if issubclass(hint, msgspec.Struct) else _as_it_is


def _as_it_is(field: str | Fields) -> Any:
    return field


def _number(field: str | Fields) -> Any:
    return int(field) if isinstance(field, str) and _INTEGER.fullmatch(field) else field


def _boolean(field: str | Fields) -> Any:
    return field == "true" if field in ("true", "false") else field


@cache
def _structure_reader(kind: type[msgspec.Struct]) -> _Reader:
    hints = get_type_hints(kind)
    readers = {field.encode_name: _reader(hints[field.name]) for field in msgspec.structs.fields(kind)}

    def read(field: str | Fields) -> Any:
        if isinstance(field, str):
            return field
        return {name: read_member(field[name]) for name, read_member in readers.items() if name in field}

    return read


def _list_reader(read_member: _Reader) -> _Reader:
    def read(field: str | Fields) -> Any:
        if not field:  # botocore encodes an empty list as an empty string.
            return []
        members = field.get("member") if isinstance(field, dict) else None
        if not isinstance(members, dict) or len(field) != 1:
            return field
        numbers = [str(number) for number in range(1, len(members) + 1)]
        if members.keys() != set(numbers):
            raise SerializationException(NUMBERING_TEXT)
        return [read_member(members[number]) for number in numbers]

    return read
