"""Encodes responses of the query protocol (`query_protocol.py`): XML, with the request id where SDKs expect it."""

from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Any, Final
from urllib.parse import quote

import msgspec

from keycluster.cluster.wire.errors import ExpiredTokenException, KmsError

CONTENT_TYPE: Final = b"text/xml"

_CODES: Final = {
    "AccessDeniedException": ("AccessDenied", 403),
    "ExpiredTokenException": ("ExpiredTokenException", 400),
    "InvalidSignatureException": ("SignatureDoesNotMatch", 403),
    "LimitExceededException": ("LimitExceeded", 409),
    "MissingAuthenticationTokenException": ("MissingAuthenticationToken", 403),
    "SerializationException": ("MalformedInput", None),
    "UnknownOperationException": ("InvalidAction", None),
    "UnrecognizedClientException": ("InvalidClientTokenId", 403),
    "ValidationException": ("ValidationError", 400),
}
"""IAM's and STS's names for errors that KMS also has, and their HTTP status if it differs. All other names just drop
the `Exception` suffix, as in AWS's models."""
_EXPIRED: Final = ("ExpiredToken", 403)
"""The error for expired temporary credentials. Its long name, ExpiredTokenException, refers to an identity token."""
_FAILURES: Final = {"iam": "ServiceFailure", "sts": "InternalFailure"}
"""Each service's error code for a node that can't serve right now. Only IAM's model defines one."""
_POLICIES: Final = frozenset({"Document", "PolicyDocument", "AssumeRolePolicyDocument"})
"""Fields that hold policies. IAM returns these URL-encoded (RFC 3986), and SDKs expect that."""
_EMPTY_RESULTS: Final = frozenset({"UpdateRole"})
"""Operations whose model has a result without fields. The SDK for Go fails if the empty element is missing."""

_ESCAPES: Final[dict[int, str]] = {
    **dict.fromkeys([*range(0x20), *range(0xD800, 0xE000), 0xFFFE, 0xFFFF], "\N{REPLACEMENT CHARACTER}"),
    **{ord("\t"): "\t", ord("\n"): "\n", ord("\r"): "&#13;"},
    **{ord("&"): "&amp;", ord("<"): "&lt;", ord(">"): "&gt;"},
}
"""XML escapes. XML 1.0 can't represent most control characters, and a bare CR would be read as LF."""


def encode_response(title: str, response: msgspec.Struct, *, namespace: str, request_id: str) -> bytes:
    """Encodes the body of a successful response. `title` is AWS's name for the operation."""
    has_result = response.__struct_fields__ or title in _EMPTY_RESULTS
    result = f"<{title}Result>{_members(response)}</{title}Result>" if has_result else ""
    metadata = f"<ResponseMetadata><RequestId>{request_id}</RequestId></ResponseMetadata>"
    return f'<{title}Response xmlns="{namespace}">{result}{metadata}</{title}Response>'.encode()


def encode_error(
    error: KmsError, *, service: str, namespace: str, request_id: str, is_of_credentials: bool = False
) -> tuple[int, bytes]:
    """Returns the HTTP status and body of an error. `is_of_credentials` marks an authentication failure."""
    code, status = _CODES.get(error.code, (error.code.removesuffix("Exception"), None))
    if is_of_credentials and isinstance(error, ExpiredTokenException):
        code, status = _EXPIRED
    status = status or error.status
    fault = "Sender"
    if status == 500:
        code, fault = _FAILURES[service], "Receiver"
    message = f"<Message>{_escaped(error.message)}</Message>" if error.message else ""
    said = f"<Type>{fault}</Type><Code>{code}</Code>{message}"
    content = f"<Error>{said}</Error><RequestId>{request_id}</RequestId>"
    return status, f'<ErrorResponse xmlns="{namespace}">{content}</ErrorResponse>'.encode()


def _members(shape: msgspec.Struct) -> str:
    return "".join(_elements(shape))


def _elements(shape: msgspec.Struct) -> Iterator[str]:
    for name, value in zip(shape.__struct_encode_fields__, msgspec.structs.astuple(shape), strict=True):
        if value is not None:
            written = quote(value, safe="") if name in _POLICIES else _content(value)
            yield f"<{name}>{written}</{name}>"


def _content(value: Any) -> str:
    match value:
        case msgspec.Struct():
            return _members(value)
        case tuple():
            return "".join(f"<member>{_content(member)}</member>" for member in value)
        case bool():
            return "true" if value else "false"
        case float():  # Only timestamps are floats (`shape.py`).
            return f"{datetime.fromtimestamp(int(value), UTC):%Y-%m-%dT%H:%M:%SZ}"
    return _escaped(str(value))


def _escaped(text: str) -> str:
    return text.translate(_ESCAPES)
