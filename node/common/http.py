"""Parses HTTP requests and encodes responses: HTTP/1.1 (RFC 9112) as the AWS API uses it, without I/O.

llhttp (through httptools) does the parsing. It is strict: two lengths, a length together with chunks, folded headers
and bare line feeds are errors. It has no limits, so this module limits the size of the head, the number of headers, the
size of the body and the number of requests per socket read. A malformed or ambiguous request gets an error and closes
the connection.
"""

from email.utils import formatdate
from typing import Final

import httptools
import msgspec

from keycluster.cluster.wire.errors import (
    AccessDeniedException,
    KmsError,
    SerializationException,
    UnknownOperationException,
    without_trace,
)
from keycluster.node.common.server_limits import READ_BYTES, ServerLimits

CONTENT_TYPE: Final = b"application/x-amz-json-1.1"
CONTINUE: Final = b"HTTP/1.1 100 Continue\r\n\r\n"
REASONS: Final = {
    200: b"OK",
    201: b"Created",
    400: b"Bad Request",
    403: b"Forbidden",
    404: b"Not Found",
    409: b"Conflict",
    413: b"Content Too Large",
    417: b"Expectation Failed",
    431: b"Request Header Fields Too Large",
    500: b"Internal Server Error",
    501: b"Not Implemented",
}

_ONCE: Final = frozenset((b"host", b"authorization", b"content-type", b"expect"))
"""Headers that, like every x-amz-* header, may occur only once, because a duplicate would be ambiguous."""

_CAPITAL_MESSAGE: Final = (AccessDeniedException, SerializationException)
"""The AWS error types whose message goes in a capitalised `Message` field. All other errors use `message`."""


class HttpMalformed(SerializationException):
    """The bytes are not HTTP, or not a form of HTTP that this server accepts."""


class HeadTooLarge(SerializationException):
    status = 431


class BodyTooLarge(SerializationException):
    status = 413


class ExpectationFailed(SerializationException):
    status = 417


class CodingUnknown(SerializationException):
    status = 501


class NoSuchResource(UnknownOperationException):
    """The service doesn't use the method, or the path is not the root."""

    status = 404


class HttpRequest:
    """One complete request. Header names are lower case. The values of repeated headers are joined with commas."""

    __slots__ = ("body", "headers", "keeps_alive", "method", "target")

    def __init__(
        self, method: bytes, target: bytes, headers: dict[bytes, bytes], body: bytes, keeps_alive: bool
    ) -> None:
        self.method: Final = method
        self.target: Final = target
        self.headers: Final = headers
        self.body: Final = body
        self.keeps_alive: Final = keeps_alive


class HttpParser:
    """An incremental HTTP parser for one connection. Once `refusal` is set, it must not be fed again."""

    def __init__(self, limits: ServerLimits) -> None:
        self.refusal: KmsError | None = None
        """The error with which to close the connection, after responding to the requests before it."""
        self.is_within_request = False
        self.wants_continue = False
        """The client waits for `CONTINUE` before it sends the body. The server resets this when it sends `CONTINUE`."""
        self._limits = limits
        self._fields_max = 2 * limits.headers_max
        self._parser = httptools.HttpRequestParser(self)
        self._whole: list[HttpRequest] = []
        self._in_head = False
        self._head_received = 0
        self._target = b""
        self._fields: list[bytes] = []
        """Alternating header names and values, as received. Includes trailers, which count against the limits."""
        self._fields_checked = 0
        self._headers: dict[bytes, bytes] = {}
        self._body = bytearray()

    @property
    def headers(self) -> dict[bytes, bytes]:
        """The headers received so far for the latest request."""
        return _by_name(self._fields) if self._in_head else self._headers

    @property
    def pending(self) -> int:
        """The number of bytes buffered for an incomplete request."""
        return self._head_received + len(self._body) if self.is_within_request else 0

    def feed(self, content: bytes) -> list[HttpRequest]:
        """Parses received bytes and returns the requests that are now complete, in order."""
        try:
            while content:
                try:
                    self._parser.feed_data(content)
                    break
                except httptools.HttpParserUpgrade as offered:
                    content = self._without_offer(content[offered.args[0] :])
        except httptools.HttpParserError as error:
            # If a callback rejected the request, httptools wraps its exception, and `refusal` is already set.
            self.refusal = self.refusal or HttpMalformed(f"The HTTP request can't be read: {type(error).__name__}")
        if self.is_within_request and self._is_too_long():
            self.refusal = self.refusal or HeadTooLarge("The headers are too long")
        if self._in_head:
            # llhttp reports a header only once it is complete, so an endless one is limited by the bytes received.
            self._head_received += len(content)
            if self._head_received > self._limits.head_bytes_max + READ_BYTES:
                self.refusal = self.refusal or HeadTooLarge("The headers are too long")
        whole, self._whole = self._whole, []
        return whole

    def close(self) -> None:
        """Frees the buffers now. llhttp has a reference cycle with this object, so they would otherwise wait for GC."""
        self._target, self._fields, self._headers, self._body = b"", [], {}, bytearray()
        self._parser = httptools.HttpRequestParser(None)
        if self.refusal is not None:
            without_trace(self.refusal)

    def _without_offer(self, rest: bytes) -> bytes:
        """Returns the latest request without its Upgrade header, followed by the bytes after its head, for reparsing.

        A server may ignore an upgrade offer (RFC 9110, 7.8), but llhttp assumes that it was accepted and reports the
        request without its body.
        """
        request = self._whole.pop()
        if request.method == b"CONNECT":
            self.refusal = HttpMalformed("CONNECT is not supported")
            return b""
        self._parser = httptools.HttpRequestParser(self)
        lines = [b"%b: %b\r\n" % header for header in request.headers.items() if header[0] != b"upgrade"]
        return b"%b %b HTTP/1.1\r\n%b\r\n%b" % (request.method, request.target, b"".join(lines), rest)

    def _is_too_long(self) -> bool:
        return sum(map(len, self._fields), len(self._target)) > self._limits.head_bytes_max

    def _merged(self) -> dict[bytes, bytes]:
        """Returns the headers with the values of repeated names joined. Rejects duplicates of single-value headers."""
        headers: dict[bytes, bytes] = {}
        for name, value in zip(map(bytes.lower, self._fields[::2]), self._fields[1::2], strict=True):
            if name in headers and (name in _ONCE or name.startswith(b"x-amz-")):
                self._refuse(HttpMalformed(f"Header {name.decode('ascii', 'replace')} occurs twice"))
            headers[name] = headers[name] + b"," + value.strip() if name in headers else value.strip()
        return headers

    def _refuse(self, refusal: KmsError) -> None:
        self.refusal = refusal
        raise refusal  # An exception in a callback stops llhttp.

    # llhttp's callbacks.

    def on_message_begin(self) -> None:
        self._target, self._fields, self._body = b"", [], bytearray()
        self._head_received = 0
        self._in_head = self.is_within_request = True
        if len(self._whole) >= self._limits.pipelined_max:
            self._refuse(HttpMalformed("Too many pipelined requests"))

    def on_url(self, part: bytes) -> None:
        self._target += part

    def on_header(self, name: bytes, value: bytes) -> None:
        fields = self._fields
        fields += name, value
        if len(fields) > self._fields_max:
            self._refuse(HeadTooLarge("There are too many headers"))

    def on_headers_complete(self) -> None:
        self._in_head = False
        self._fields_checked = count = len(self._fields)
        self._headers = headers = _by_name(self._fields)
        if self._is_too_long():
            self._refuse(HeadTooLarge("The headers are too long"))
        if 2 * len(headers) < count:
            self._headers = headers = self._merged()
        if b"transfer-encoding" in headers and headers[b"transfer-encoding"].lower() != b"chunked":
            self._refuse(CodingUnknown("Only the chunked transfer coding is supported"))
        if int(headers.get(b"content-length", b"0")) > self._limits.body_bytes_max:
            self._refuse(BodyTooLarge("The body is too long"))
        expected = headers.get(b"expect")
        if expected is not None:
            if expected.lower() != b"100-continue":
                self._refuse(ExpectationFailed("Only Expect: 100-continue is supported"))
            self.wants_continue = self._parser.get_http_version() != "1.0"  # HTTP/1.0 has no interim responses.

    def on_body(self, part: bytes) -> None:
        self.wants_continue = False
        if len(self._body) + len(part) > self._limits.body_bytes_max:
            self._refuse(BodyTooLarge("The body is too long"))
        self._body += part

    def on_message_complete(self) -> None:
        if len(self._fields) > self._fields_checked and self._is_too_long():
            self._refuse(HeadTooLarge("The headers are too long"))
        self.is_within_request = self.wants_continue = False
        parser = self._parser
        self._whole.append(
            HttpRequest(parser.get_method(), self._target, self._headers, bytes(self._body), parser.should_keep_alive())
        )


def _by_name(fields: list[bytes]) -> dict[bytes, bytes]:
    """Builds the header dict, in which the last duplicate wins. `map` and `zip` avoid a Python-level loop."""
    return dict(zip(map(bytes.lower, fields[::2]), map(bytes.strip, fields[1::2]), strict=True))


_encode_json = msgspec.json.Encoder().encode


def encode_response(response: msgspec.Struct) -> bytes:
    """Encodes the body of a successful response. A response without fields has an empty body, as in AWS."""
    return _encode_json(response) if response.__struct_fields__ else b""


def encode_error(error: KmsError) -> bytes:
    """Encodes the body of an error as AWS does."""
    if not error.message:
        return _encode_json({"__type": error.code})
    member = "Message" if isinstance(error, _CAPITAL_MESSAGE) else "message"
    return _encode_json({"__type": error.code, member: error.message})


def encode_http(
    status: int,
    body: bytes,
    *,
    request_id: str,
    date: bytes,
    keeps_alive: bool,
    to_head: bool = False,
    content_type: bytes = CONTENT_TYPE,
) -> bytes:
    """Encodes a complete HTTP response. `date` is the header line from `date_line`, or empty.

    `to_head` means that the request was a HEAD. Its response has no body, because the client would read one as the next
    response (RFC 9110, 9.3.2).
    """
    return b"HTTP/1.1 %d %b\r\nx-amzn-RequestId: %b\r\nContent-Type: %b\r\n%bContent-Length: %d\r\n%b\r\n%b" % (
        status,
        REASONS[status],
        request_id.encode(),
        content_type,
        date,
        len(body),
        b"" if keeps_alive else b"Connection: close\r\n",
        b"" if to_head else body,
    )


def date_line(seconds: int) -> bytes:
    """Formats the Date header for a Unix time. SDKs use it to correct for clock skew."""
    return b"Date: " + formatdate(seconds, usegmt=True).encode() + b"\r\n"
