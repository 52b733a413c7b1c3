"""Answers of the query protocol (`query_protocol.py`): XML, with the request's id where SDKs look for it."""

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
"""How these services name errors that KMS has too, and their HTTP status where it differs. All others lose the word
`Exception`, as in AWS's models."""
_EXPIRED: Final = ("ExpiredToken", 403)
"""Temporary credentials whose time is over. With its long name the same error is about an identity token."""
_FAILURES: Final = {"iam": "ServiceFailure", "sts": "InternalFailure"}
"""A node that can't answer now. Only IAM's model has an error for it."""
_POLICIES: Final = frozenset({"PolicyDocument", "AssumeRolePolicyDocument"})
"""IAM returns policies URL-encoded (RFC 3986), and SDKs expect it."""

_ESCAPES: Final[dict[int, str]] = {
    **dict.fromkeys([*range(0x20), *range(0xD800, 0xE000), 0xFFFE, 0xFFFF], "\N{REPLACEMENT CHARACTER}"),
    **{ord("\t"): "\t", ord("\n"): "\n", ord("\r"): "&#13;"},
    **{ord("&"): "&amp;", ord("<"): "&lt;", ord(">"): "&gt;"},
}
"""XML 1.0 has no way to write most control characters. A bare CR would be read as LF."""


def encode_response(title: str, response: msgspec.Struct, *, namespace: str, request_id: str) -> bytes:
    """The body of a success. `title` is AWS's name of the operation."""
    result = f"<{title}Result>{_members(response)}</{title}Result>" if response.__struct_fields__ else ""
    metadata = f"<ResponseMetadata><RequestId>{request_id}</RequestId></ResponseMetadata>"
    return f'<{title}Response xmlns="{namespace}">{result}{metadata}</{title}Response>'.encode()


def encode_error(
    error: KmsError, *, service: str, namespace: str, request_id: str, is_of_credentials: bool = False
) -> tuple[int, bytes]:
    """The HTTP status and the body of a refusal. `is_of_credentials`: it is about who asks, not about what is asked."""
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
        case float():  # Only times are (`shape.py`).
            return f"{datetime.fromtimestamp(int(value), UTC):%Y-%m-%dT%H:%M:%SZ}"
    return _escaped(str(value))


def _escaped(text: str) -> str:
    return text.translate(_ESCAPES)
