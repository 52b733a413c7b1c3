"""Translates Smithy's RPC v2 CBOR protocol to and from AWS's JSON protocol, for any service that speaks the latter.

The path names the service and the operation. Unlike in JSON, bytes are binary, and a time is a number with a tag.
"""

import re
from io import BytesIO
from typing import Any, Final, NoReturn

import cbor2
import msgspec

from keycluster.cluster.wire.errors import KmsError, SerializationException
from keycluster.cluster.wire.strict import DEPTH_MAX, MALFORMED_TEXT
from keycluster.node.common import http

CONTENT_TYPE: Final = b"application/cbor"
HEADER: Final = b"smithy-protocol"
HEADER_LINE: Final = HEADER + b": rpc-v2-cbor\r\n"
PATH: Final = re.compile(rb"/service/(?:\w+\.)*(?P<service>\w+)/operation/(?P<operation>\w+)")
"""It has no character that a signature would escape."""

_TIME_TAG: Final = 1


class _Tags(dict[int, Any]):
    """Refuses all other tags. With some, a short request would compile a pattern, or expand to gigabytes."""

    def __missing__(self, _tag: int) -> NoReturn:
        raise ValueError


_TAGS: Final = _Tags({_TIME_TAG: lambda seconds, _is_immutable: seconds})


def _undefined_as_null(value: Any) -> None:
    if value is not cbor2.undefined:
        raise TypeError


def request_as_json(body: bytes) -> bytes:
    """Raises SerializationException."""
    if not body:
        return b""
    stream = BytesIO(body)
    try:
        # Only strings are names. A caller could choose lists with one hash, and block the node for a second.
        value = cbor2.load(
            stream, semantic_decoders=_TAGS, max_depth=DEPTH_MAX, allow_duplicate_keys=False, strict_hashable_types=True
        )
        if stream.tell() == len(body):
            return msgspec.json.encode(value, enc_hook=_undefined_as_null)
    except cbor2.CBORError, TypeError, ValueError:  # Their messages may quote a secret.
        pass
    raise SerializationException(MALFORMED_TEXT)


def _encode_time(encoder: cbor2.CBOREncoder, seconds: float) -> None:
    encoder.encode_length(6, _TIME_TAG)  # The major type of a tag.
    encoder.encode_float(seconds)


def encode_response(response: msgspec.Struct) -> bytes:
    """Every field of the type `float` is a time. The round trip converts those that hold an integer."""
    typed = msgspec.msgpack.decode(msgspec.msgpack.encode(response), type=type(response))
    return cbor2.dumps(msgspec.to_builtins(typed, builtin_types=(bytes,)), encoders={float: _encode_time})


def encode_error(error: KmsError, namespace: str) -> bytes:
    """Unlike in JSON, an error's type has the namespace of its service's model."""
    return cbor2.dumps(msgspec.json.decode(http.encode_error(error)) | {"__type": f"{namespace}#{error.code}"})
