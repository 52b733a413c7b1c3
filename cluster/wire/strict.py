"""Strict decoding of untrusted requests: types, constraints, no duplicate fields, no trailing bytes.

msgspec, json and msgpack silently keep the last of two fields with the same name. Two parsers of one request could then
see different requests (security.md, 4). So a name that occurs twice is rejected. Unknown names are ignored, as AWS
does.

A full search for duplicates takes ten times as long as decoding. A quick test makes it unnecessary for most requests:
the decoded request is encoded again, which leaves out everything that decoding dropped. If nothing is missing, there
was no duplicate:

- msgpack: both encodings have the same length. msgspec writes every value in its shortest form, so a dropped field
  always makes the input longer. Floats would be an exception, so requests that may have any are always searched.
- JSON: both have the same number of colons. This is used only if the input has no escapes, because an escaped colon in
  a string could make up for a dropped one. Base64 has no colons, so binary fields are encoded as empty.

A request that fails the quick test has unknown fields, nulls, escapes or duplicates, and the full search decides. The
search also bounds the nesting of unknown fields.

Each value costs up to a microsecond to check, so their number is limited before anything else is done with a large
request.
"""

import json
from collections.abc import Callable
from functools import cache
from types import UnionType
from typing import Any, Final, NoReturn, Union, cast, get_args, get_origin, get_type_hints

import msgpack
import msgspec
from msgspec.structs import force_setattr

from keycluster.cluster.wire.errors import SerializationException, ValidationException
from keycluster.cluster.wire.validate import Validator

MALFORMED_TEXT: Final = "The input can't be read"
DUPLICATE_TEXT: Final = "A member occurs twice"
DEPTH_MAX: Final = 256
"""The maximum nesting depth, counting the request itself. Python's own limit is higher, and varies by version."""
BYTES_MAX: Final = 262_144
VALUES_MAX: Final = 4_096
"""The limit on entries in all lists and maps of a request. A ReEncrypt with two maximal contexts has 2,800."""
TOO_LARGE_TEXT: Final = f"A request has at most {BYTES_MAX:,} bytes"
TOO_MANY_TEXT: Final = f"A request has at most {VALUES_MAX:,} entries in its lists and maps"
_UNCOUNTED_BYTES_MAX: Final = 2 * VALUES_MAX
"""The size up to which entries aren't counted before decoding.

A request this small can exceed `VALUES_MAX` only with empty values, which `_search` counts.
"""
_MALFORMED = (msgspec.MsgspecError, RecursionError, UnicodeDecodeError)
_BACKSLASH: Final = ord("\\")

_encode_msgpack = msgspec.msgpack.Encoder().encode
_encode_json = msgspec.json.Encoder().encode


class StrictDecoder[T: msgspec.Struct]:
    """Decodes one type of request.

    Whatever the input, the only errors are `SerializationException` (unreadable, a wrong type, a duplicate field) and
    `ValidationException` (a required field missing or null, a constraint violated).
    """

    def __init__(self, kind: type[T]) -> None:
        loose, self._validator, self._has_floats = _made_for(kind)
        self._binary = _binary_members(kind)
        self._msgpack = msgspec.msgpack.Decoder(kind)
        self._json = msgspec.json.Decoder(kind)
        self._loose_msgpack = msgspec.msgpack.Decoder(loose)
        self._loose_json = msgspec.json.Decoder(loose)

    def from_msgpack(self, content: bytes | msgspec.Raw) -> T:
        size = len(content)
        if size > _UNCOUNTED_BYTES_MAX:
            return self._from_large_msgpack(content)
        try:
            request = self._msgpack.decode(content)
        except _MALFORMED:
            self._explain(self._loose_msgpack.decode, _walk_msgpack, bytes(content))
        if self._has_floats or len(_encode_msgpack(request)) != size:
            _search(_walk_msgpack, bytes(content))
        self._validator.check(request)
        return request

    def _from_large_msgpack(self, content: bytes | msgspec.Raw) -> T:
        if len(content) > BYTES_MAX:
            raise ValidationException(TOO_LARGE_TEXT)
        _search(_walk_msgpack, bytes(content))
        try:
            request = self._msgpack.decode(content)
        except _MALFORMED:
            self._explain(self._loose_msgpack.decode, _walk_nothing, bytes(content))
        self._validator.check(request)
        return request

    def from_json(self, content: bytes) -> T:
        """Decodes JSON. Empty input counts as an empty object, as at AWS's services."""
        content = content or b"{}"
        if len(content) > _UNCOUNTED_BYTES_MAX and _has_too_many_values(content):
            raise SerializationException(TOO_MANY_TEXT)
        try:
            request = self._json.decode(content)
        except _MALFORMED:
            self._explain(self._loose_json.decode, _walk_json, content)
        if _BACKSLASH in content or _encode_json(self._emptied(request)).count(b":") != content.count(b":"):
            _search(_walk_json, content)
        self._validator.check(request)
        return request

    def _emptied(self, request: msgspec.Struct) -> msgspec.Struct:
        """Returns a copy of the request in which all non-empty binary fields are empty."""
        emptied = request.__copy__()  # type: ignore[attr-defined]  # Every structure has it.
        for name in self._binary:
            if getattr(request, name):
                force_setattr(emptied, name, b"")
        return cast(msgspec.Struct, emptied)

    def _explain(
        self, decode: Callable[[bytes], msgspec.Struct], walk: Callable[[bytes], Any], content: bytes
    ) -> NoReturn:
        """Raises the right error for input that msgspec rejected.

        AWS has different errors for a missing field and for a wrong type. So this decodes the input again with a type
        in which every field is optional.
        """
        try:
            incomplete = decode(content)
        except msgspec.ValidationError as error:  # Names the field and the types, never the value.
            raise SerializationException(str(error).replace(" | null", "")) from None
        except _MALFORMED:
            raise SerializationException(MALFORMED_TEXT) from None
        _search(walk, content)
        self._validator.check(incomplete)
        raise SerializationException(MALFORMED_TEXT)


@cache
def _made_for(kind: type[msgspec.Struct]) -> tuple[type[msgspec.Struct], Validator, bool]:
    """Builds and caches the expensive parts of a decoder.

    They take a tenth of a node's start-up time, and simulations start hundreds of nodes in one process.
    """
    return _all_optional(kind), Validator(kind), _has_floats(kind)


@cache
def _binary_members(kind: type[msgspec.Struct]) -> tuple[str, ...]:
    return tuple(name for name, hint in get_type_hints(kind).items() if hint in (bytes, bytes | None))


def _has_too_many_values(content: bytes) -> bool:
    """Whether JSON has more than `VALUES_MAX` entries, by its commas and brackets outside strings."""
    unescaped = content.replace(b"\\\\", b"").replace(b'\\"', b"") if _BACKSLASH in content else content
    pieces = unescaped.split(b'"', 4 * VALUES_MAX + 1)  # An entry has two strings at most.
    outside = b"".join(pieces[::2])
    entries = outside.count(b",") + outside.count(b"[") + outside.count(b"{")
    return entries > VALUES_MAX or len(pieces) > 4 * VALUES_MAX + 1


def _search(walk: Callable[[bytes], Any], content: bytes) -> None:
    """Raises `SerializationException` for duplicate fields, excessive depth or entries, or unreadable content."""
    try:
        level = [walk(content)]
    except _TooMany:
        raise SerializationException(TOO_MANY_TEXT) from None
    except _Duplicate:
        raise SerializationException(DUPLICATE_TEXT) from None
    except (ValueError, RecursionError, msgpack.UnpackException) as error:
        if "exceeds max_" in str(error):  # msgpack has no class for a list or map over its limit.
            raise SerializationException(TOO_MANY_TEXT) from None
        # UTF-8, json and msgpack raise ValueError. So does msgpack for a map key that is neither string nor bytes.
        raise SerializationException(MALFORMED_TEXT) from None
    for _ in range(DEPTH_MAX):
        level = [member for value in level if isinstance(value, (list, tuple)) for member in value]
        if not level:
            return
    raise SerializationException(MALFORMED_TEXT)


class _Duplicate(Exception):
    """An object has two fields with the same name."""


class _TooMany(Exception):
    """A request has more than `VALUES_MAX` entries."""


class _EntryCounter:
    """Hooks for msgpack that abort parsing as soon as there are too many entries."""

    def __init__(self) -> None:
        self._left = VALUES_MAX

    def see_list(self, values: Any) -> Any:
        self._left -= len(values) or 1
        if self._left < 0:
            raise _TooMany
        return values

    def see_pairs(self, pairs: Any) -> Any:
        return _see_pairs(list(self.see_list(pairs))) if pairs else self.see_list(())

    def see_extension(self, _code: int, _content: bytes) -> None:
        self.see_list(())


def _see_pairs(pairs: list[tuple[Any, Any]]) -> list[Any]:
    """Checks an object for duplicate names. Returns only its values, which the depth check still needs."""
    if len({name for name, _ in pairs}) != len(pairs):
        raise _Duplicate
    return [value for _, value in pairs]


def _see_number(_: str) -> None:
    """Skips numbers without converting them: one of 100,000 digits would take long."""


def _walk_json(content: bytes) -> Any:
    return json.loads(
        content.decode("utf-8"),
        object_pairs_hook=_see_pairs,
        parse_int=_see_number,
        parse_float=_see_number,
    )


def _walk_msgpack(content: bytes) -> Any:
    """Parses msgpack for the search. Map keys must be strings or bytes, whose hashes are salted.

    With other types an attacker could send thousands of keys with the same hash.
    """
    counter = _EntryCounter()
    return msgpack.unpackb(
        content,
        object_pairs_hook=counter.see_pairs,
        list_hook=counter.see_list,
        ext_hook=counter.see_extension,
        timestamp=2,  # Decode timestamps as integers: their own class is slow.
        strict_map_key=True,
        use_list=False,
        max_array_len=VALUES_MAX,
        max_map_len=VALUES_MAX,
    )


def _walk_nothing(_: bytes) -> Any:
    """A no-op parser for `_search`, used if the input was already checked for duplicates."""
    return None


def _all_optional(kind: type[msgspec.Struct]) -> type[msgspec.Struct]:
    """Returns a copy of the type in which every field, also of nested structs, may be missing or null."""
    hints = get_type_hints(kind)
    fields = msgspec.structs.fields(kind)
    return msgspec.defstruct(
        kind.__name__,
        [(field.name, _loosened(hints[field.name]) | None, None) for field in fields],
        rename={field.name: field.encode_name for field in fields},
        frozen=True,
    )


def _loosened(hint: Any) -> Any:
    if isinstance(hint, type) and issubclass(hint, msgspec.Struct):
        return _all_optional(hint)
    if get_origin(hint) in (Union, UnionType):
        return Union[tuple(map(_loosened, get_args(hint)))]  # noqa: UP007  # The union is built at run time.
    if get_origin(hint) is tuple:
        return tuple.__class_getitem__(
            (_loosened(get_args(hint)[0]), ...)
        )  # mypy would mistake `tuple[…]` for a type annotation.
    return hint


def _has_floats(hint: Any) -> bool:
    if isinstance(hint, type) and issubclass(hint, msgspec.Struct):
        return any(map(_has_floats, get_type_hints(hint).values()))
    return hint is float or any(map(_has_floats, get_args(hint)))
