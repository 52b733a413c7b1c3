"""p11-kit's RPC protocol, from the server's side, without I/O.

Each side first sends one byte, a version. After that a frame is three 4-byte numbers (a tag that pairs request and
response, the size of the options, the size of the body), the options and the body. A body is the number of the call, a
signature that lists the types of the values, and the values. Numbers are big-endian.

p11-kit has no specification of this format, and has changed it without regard to the version that was agreed. So a
request is decoded by the version that the client offered: 0 up to p11-kit 0.24, 1 up to 0.25.5, and 2 from 0.25.6.
"""

import re
import struct
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from keycluster.client.hsm.pkcs11.mechanisms import MECHANISMS, RequestedMechanism
from keycluster.client.hsm.pkcs11.types import Pkcs11Error, Template, Value
from keycluster.cluster.wire.pkcs11 import CKA, CKR

VERSION: Final = 0
"""The version that the server selects. All clients accept it, and it has the functions of PKCS #11 2.40."""
HANDSHAKE: Final = b"PRIVATE-GNOME-KEYRING-PKCS11-PROTOCOL-V-1"
HEADER: Final = struct.Struct(">III")
FRAME_BYTES_MAX: Final = 64 << 20
"""Limits the input of one call. C_SignUpdate and C_DigestUpdate can be repeated for more."""
TEMPLATE_ATTRIBUTES_MAX: Final = 256
TEMPLATE_DEPTH_MAX: Final = 4

_NULL: Final = 0xFFFF_FFFF
_ULONG_BYTES: Final = 8
_U32: Final = struct.Struct(">I")
_U64: Final = struct.Struct(">Q")
_FLAGGED_LENGTH: Final = struct.Struct(">BI")

# A table in the client determines an attribute's encoding. All types that aren't listed here are byte arrays.
_BOOLEANS: Final = frozenset(
    (0x1, 0x2, 0x86, *range(0x103, 0x10D), *range(0x162, 0x166), 0x170, 0x171, 0x200, 0x202, 0x210, 0x301, 0x302, 0x405)
)
_NUMBERS: Final = frozenset(
    (0x0, 0x80, 0x87, 0x88, 0x100, 0x121, 0x133, 0x134, 0x160, 0x161, 0x166, 0x201, 0x300, *range(0x400, 0x405))
) | {0x406, 0x500}
_TEMPLATES: Final = frozenset((CKA.WRAP_TEMPLATE, CKA.UNWRAP_TEMPLATE, CKA.DERIVE_TEMPLATE))


class Length(NamedTuple):
    """The length of a PKCS #11 call's output, which is returned in place of the output itself.

    This happens if the application asked only for the length, or supplied too small a buffer.
    """

    value: int


@dataclass(frozen=True, slots=True)
class Call:
    """Describes a PKCS #11 function in p11-kit's RPC protocol, with the type signatures of its request and response.

    A signature is a string of type codes: `u` number, `y` byte, `v` version, `s` padded string, `M` mechanism and `A`
    attribute. The prefix `a` means an array of that type. The prefix `f` means the size of the caller's buffer for such
    an array.
    """

    number: int
    name: str
    """The method of `Library`."""
    request: str
    response: str


CALLS: Final = {
    call.number: call
    for call in (
        Call(1, "initialize", "ayyay", ""),
        Call(2, "finalize", "", ""),
        Call(3, "get_info", "", "vsusv"),
        Call(4, "get_slot_list", "yfu", "au"),
        Call(5, "get_slot_info", "u", "ssuvv"),
        Call(6, "get_token_info", "u", "ssssuuuuuuuuuuuvvs"),
        Call(7, "get_mechanism_list", "ufu", "au"),
        Call(8, "get_mechanism_info", "uu", "uuu"),
        Call(10, "open_session", "uu", "u"),
        Call(11, "close_session", "u", ""),
        Call(12, "close_all_sessions", "u", ""),
        Call(13, "get_session_info", "u", "uuuu"),
        Call(15, "set_pin", "uayay", ""),
        Call(18, "login", "uuay", ""),
        Call(19, "logout", "u", ""),
        Call(20, "create_object", "uaA", "u"),
        Call(21, "copy_object", "uuaA", "u"),
        Call(22, "destroy_object", "uu", ""),
        Call(23, "get_object_size", "uu", "u"),
        Call(24, "get_attribute_value", "uufA", "aAu"),
        Call(25, "set_attribute_value", "uuaA", ""),
        Call(26, "find_objects_init", "uaA", ""),
        Call(27, "find_objects", "ufu", "au"),
        Call(28, "find_objects_final", "u", ""),
        Call(29, "encrypt_init", "uMu", ""),
        Call(30, "encrypt", "uayfy", "ay"),
        Call(31, "encrypt_update", "uayfy", "ay"),
        Call(32, "encrypt_final", "ufy", "ay"),
        Call(33, "decrypt_init", "uMu", ""),
        Call(34, "decrypt", "uayfy", "ay"),
        Call(35, "decrypt_update", "uayfy", "ay"),
        Call(36, "decrypt_final", "ufy", "ay"),
        Call(37, "digest_init", "uM", ""),
        Call(38, "digest", "uayfy", "ay"),
        Call(39, "digest_update", "uay", ""),
        Call(41, "digest_final", "ufy", "ay"),
        Call(42, "sign_init", "uMu", ""),
        Call(43, "sign", "uayfy", "ay"),
        Call(44, "sign_update", "uay", ""),
        Call(45, "sign_final", "ufy", "ay"),
        Call(48, "verify_init", "uMu", ""),
        Call(49, "verify", "uayay", ""),
        Call(50, "verify_update", "uay", ""),
        Call(51, "verify_final", "uay", ""),
        Call(58, "generate_key", "uMaA", "u"),
        Call(59, "generate_key_pair", "uMaAaA", "uu"),
        Call(62, "derive_key", "uMuaA", "u"),
        Call(63, "seed_random", "uay", ""),
        Call(64, "generate_random", "ufy", "ay"),
    )
}
"""The supported functions. All others return CKR_FUNCTION_NOT_SUPPORTED."""


def decode_request(body: bytes, offered_version: int) -> tuple[Call, list[Any]]:
    """Decodes a p11-kit RPC request into the PKCS #11 function to call and its arguments. Raises only `Pkcs11Error`."""
    reader = _Reader(body, offered_version)
    try:
        number = reader.u32()
        if number not in CALLS:
            raise Pkcs11Error(CKR.FUNCTION_NOT_SUPPORTED)
        prefix, fields = _REQUESTS[number]
        if not body.startswith(prefix):
            raise _malformed("its signature is wrong")
        reader.position = len(prefix)
        arguments = [None if reader.is_abandoned else read(reader) for read in fields]
    except struct.error:
        raise _malformed("it is truncated") from None
    if reader.position != len(body) and not reader.is_abandoned:
        raise _malformed("it has trailing bytes")
    return CALLS[number], arguments


def encode_response(tag: int, call: Call, values: Sequence[Any]) -> bytes:
    prefix, fields = _RESPONSES[call.number]
    body = prefix + b"".join([write(value) for write, value in zip(fields, values, strict=True)])
    return HEADER.pack(tag, 0, len(body)) + body


def encode_error(tag: int, code: CKR) -> bytes:
    body = _prefix(0, "u") + _U64.pack(code)
    return HEADER.pack(tag, 0, len(body)) + body


def value_bytes(value: Value) -> int:
    """Returns the size of an attribute's value in the application's memory."""
    if isinstance(value, bytes):
        return len(value)
    if isinstance(value, tuple):
        return len(value) * _ULONG_BYTES
    return 1 if isinstance(value, bool) else _ULONG_BYTES


def _malformed(reason: str) -> Pkcs11Error:
    return Pkcs11Error(CKR.DEVICE_ERROR, f"a request from p11-kit is malformed: {reason}")


class _Reader:
    """Decodes the values in one p11-kit RPC request. Reading past the request's end raises `struct.error`."""

    def __init__(self, body: bytes, offered_version: int) -> None:
        self._body = body
        self._version = offered_version
        self.position = 0
        self.is_abandoned = False
        """Whether decoding has stopped at an unknown mechanism, whose parameters have an unknown size.

        Later arguments are then None.
        """

    def _take(self, count: int) -> bytes:
        start, self.position = self.position, self.position + count
        if self.position > len(self._body):
            raise struct.error
        return self._body[start : self.position]

    def byte(self) -> int:
        return self._take(1)[0]

    def u32(self) -> int:
        value: int = _U32.unpack_from(self._body, self.position)[0]
        self.position += 4
        return value

    def number(self) -> int:
        value: int = _U64.unpack_from(self._body, self.position)[0]
        self.position += 8
        return value

    def string(self) -> bytes:
        length = self.u32()
        return b"" if length == _NULL else self._take(length)

    def byte_array(self) -> bytes:
        if self.byte():
            return self.string()
        if self.u32():
            raise Pkcs11Error(CKR.ARGUMENTS_BAD)  # A null pointer with a length.
        return b""

    def buffer_size(self) -> int | None:
        """Reads the size of the caller's output buffer. Returns None if the caller has no buffer."""
        size = self.u32()
        return 0 if size == _NULL else size or None

    def mechanism(self) -> RequestedMechanism | None:
        """Reads a CK_MECHANISM with its parameters. Returns None for a null pointer."""
        number = self.u32()
        if number == _NULL:
            return None
        if number not in MECHANISMS:
            self.is_abandoned = True
            return RequestedMechanism(number, ())
        layout = MECHANISMS[number].parameter_layout
        if self._version < 2 and not layout:
            self.string()
        elif self._version >= 2 and layout and not self.byte():
            layout = ""
        return RequestedMechanism(number, tuple([self.number() if each == "u" else self.string() for each in layout]))

    def _count(self, depth: int) -> range:
        count = self.u32()
        if count > TEMPLATE_ATTRIBUTES_MAX or depth > TEMPLATE_DEPTH_MAX:
            raise Pkcs11Error(CKR.ARGUMENTS_BAD, f"a template has over {TEMPLATE_ATTRIBUTES_MAX} attributes, or loops")
        return range(count)

    def template(self, depth: int = 0) -> Template:
        template: Template = {}
        for _ in self._count(depth):
            attribute = self.u32()
            if not self.byte():
                raise Pkcs11Error(CKR.ATTRIBUTE_VALUE_INVALID)
            self.u32()  # The size in the application's memory.
            template[attribute] = self._value(attribute, depth)
        return template

    def _value(self, attribute: int, depth: int) -> Value:
        if attribute in _BOOLEANS:
            return bool(self.byte())
        if attribute in _NUMBERS:
            return self.number()
        if attribute == CKA.ALLOWED_MECHANISMS:
            return tuple(self.number() for _ in self._count(depth))
        if attribute in _TEMPLATES and (attribute != CKA.DERIVE_TEMPLATE or self._version > 0):
            return tuple(self.template(depth + 1))  # No object has these attributes, so the values don't matter.
        value = self.string()
        return any(value) if attribute == CKA.DESTROYABLE else value

    def attribute_buffers(self, depth: int = 0) -> list[tuple[int, int]]:
        """Returns the type and the buffer size of each attribute that C_GetAttributeValue asks for."""
        count = self._count(depth)
        # Nested templates have buffers of their own from p11-kit 0.25.4, which the version doesn't show.
        has_nested = len(self._body) - self.position > 8 * len(count)
        buffers = []
        for _ in count:
            attribute, size = self.u32(), self.u32()
            if has_nested and size and attribute in _TEMPLATES:
                self.attribute_buffers(depth + 1)
            buffers.append((attribute, size))
        return buffers


def _string(value: bytes) -> bytes:
    return _U32.pack(len(value)) + value


def _byte_array(value: bytes | Length) -> bytes:
    if isinstance(value, Length):
        return _FLAGGED_LENGTH.pack(0, value.value)
    return _FLAGGED_LENGTH.pack(1, len(value)) + value


def _number_array(value: Sequence[int] | Length) -> bytes:
    if isinstance(value, Length):
        return _FLAGGED_LENGTH.pack(0, value.value)
    return _FLAGGED_LENGTH.pack(1, len(value)) + b"".join(map(_U64.pack, value))


def _attributes(values: Sequence[tuple[int, Value | None]]) -> bytes:
    """Encodes attributes and their values for a response. None becomes CK_UNAVAILABLE_INFORMATION."""
    parts = [_U32.pack(len(values))]
    for attribute, value in values:
        parts.append(_U32.pack(attribute))
        if value is None:
            parts.append(b"\0")
            continue
        parts.append(_FLAGGED_LENGTH.pack(1, value_bytes(value)))
        if isinstance(value, bytes):
            parts.append(_string(value))
        elif isinstance(value, tuple):
            parts.append(_number_array(value)[1:])
        elif isinstance(value, bool):
            parts.append(bytes([value]) if attribute in _BOOLEANS else _string(bytes([value])))
        else:
            parts.append(_U64.pack(value))
    return b"".join(parts)


def _prefix(number: int, signature: str) -> bytes:
    return _U32.pack(number) + _string(signature.encode())


def _types(signature: str) -> list[str]:
    return re.findall("[af]?.", signature)


_READERS: Final[dict[str, Callable[[_Reader], Any]]] = {
    "u": _Reader.number,
    "y": _Reader.byte,
    "ay": _Reader.byte_array,
    "fy": _Reader.buffer_size,
    "fu": _Reader.buffer_size,
    "M": _Reader.mechanism,
    "aA": _Reader.template,
    "fA": _Reader.attribute_buffers,
}
_WRITERS: Final[dict[str, Callable[[Any], bytes]]] = {
    "u": _U64.pack,
    "v": bytes,
    "s": _string,
    "ay": _byte_array,
    "au": _number_array,
    "aA": _attributes,
}
_REQUESTS: Final = {
    number: (_prefix(number, call.request), [_READERS[each] for each in _types(call.request)])
    for number, call in CALLS.items()
}
_RESPONSES: Final = {
    number: (_prefix(number, call.response), [_WRITERS[each] for each in _types(call.response)])
    for number, call in CALLS.items()
}
