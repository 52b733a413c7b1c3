"""Encodes AWS API requests as AWS's SDKs do, and parses the responses: HTTP/1.1, JSON 1.1, Signature Version 4.

The source is "Create a signed AWS API request" in the AWS IAM User Guide, with headers as botocore sends them. The
headers that describe a call's attempts are added after signing.
"""

import hmac
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from hashlib import sha256
from typing import Any, Final

import httptools
import msgspec

from keycluster.client.credentials import Credentials
from keycluster.cluster.environment import ByteStream
from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.cluster.types import SECOND
from keycluster.cluster.wire.operations import Shape
from keycluster.node.kms.serving.api.sigv4 import derive_signing_key
from keycluster.node.kms.serving.registry import response_type
from keycluster.simulations.workload.api_client import operation_of

CONTENT_TYPE: Final = "application/x-amz-json-1.1"
READ_BYTES: Final = 65_536


def signed_headers(
    credentials: Credentials,
    *,
    service: str,
    region: str,
    host: str,
    target: str,
    body: bytes,
    wall_ns: int,
    token: str = "",
) -> dict[str, str]:
    """Returns the signed headers of a JSON request to an AWS service, including the Authorization header.

    `service` is the name in the credential scope (`kms`), `target` is the operation with its prefix
    (`TrentService.Encrypt`), and `wall_ns` is the current time. `token` is the session token of temporary credentials.
    Without a `target`, the request is a form of the Query protocol, as for IAM and STS.
    """
    date = datetime.fromtimestamp(wall_ns // SECOND, UTC).strftime("%Y%m%dT%H%M%SZ")
    signed = {"content-type": CONTENT_TYPE, "host": host, "x-amz-date": date, "x-amz-target": target}
    if not target:
        signed = {"content-type": "application/x-www-form-urlencoded", "host": host, "x-amz-date": date}
    if token:
        signed = dict(sorted({**signed, "x-amz-security-token": token}.items()))
    names = ";".join(signed)
    lines = "".join(f"{name}:{value}\n" for name, value in signed.items())
    canonical = f"POST\n/\n\n{lines}\n{names}\n{sha256(body).hexdigest()}"
    day = date[:8]
    scope = f"{day}/{region}/{service}/aws4_request"
    to_sign = f"AWS4-HMAC-SHA256\n{date}\n{scope}\n{sha256(canonical.encode()).hexdigest()}"
    secret = credentials.secret_access_key.encode()
    key = derive_signing_key(secret, day=day.encode(), region=region.encode(), service=service.encode())
    signature = hmac.digest(key, to_sign.encode(), "sha256").hex()
    credential = f"{credentials.access_key_id}/{scope}"
    authorization = f"AWS4-HMAC-SHA256 Credential={credential}, SignedHeaders={names}, Signature={signature}"
    return {**signed, "authorization": authorization}


def encode_request(headers: dict[str, str], body: bytes) -> bytes:
    """Encodes a complete HTTP request, a POST to `/`."""
    head = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
    return f"POST / HTTP/1.1\r\n{head}content-length: {len(body)}\r\n\r\n".encode() + body


class Response(msgspec.Struct, frozen=True):
    """A complete HTTP response."""

    status: int
    headers: dict[str, str]
    body: bytes
    keeps_alive: bool

    def shape(self, request: Shape) -> Shape:
        """Decodes the body as the response to `request`. Raises msgspec.MsgspecError if it doesn't match."""
        answer = response_type(OPERATIONS[operation_of(request)])
        return msgspec.json.decode(self.body or b"{}", type=answer)

    def error(self) -> tuple[str, str]:
        """Returns the error's code and message."""
        members: dict[str, Any] = msgspec.json.decode(self.body)
        return members["__type"], members.get("message") or members.get("Message") or ""

    def wall_ns(self) -> int | None:
        """Returns the node's time from the Date header, if there is one."""
        date = self.headers.get("date")
        return None if date is None else int(parsedate_to_datetime(date).timestamp()) * SECOND


class _Collector:
    """llhttp's callbacks for one response."""

    def __init__(self) -> None:
        self.headers: dict[str, str] = {}
        self.body: list[bytes] = []
        self.whole: Response | None = None
        self.parser = httptools.HttpResponseParser(self)

    def on_header(self, name: bytes, value: bytes) -> None:
        self.headers[name.decode().lower()] = value.decode()

    def on_body(self, part: bytes) -> None:
        self.body.append(part)

    def on_message_complete(self) -> None:
        """Builds the response. The keep-alive flag is valid only here, because llhttp then moves on to the next
        message."""
        parser, body = self.parser, b"".join(self.body)
        self.whole = Response(parser.get_status_code(), self.headers, body, parser.should_keep_alive())


async def exchange(stream: ByteStream, content: bytes) -> Response | None:
    """Sends a request and returns its response, or None if the stream closes first.

    Raises trio.BrokenResourceError, or httptools.HttpParserError if the response isn't HTTP.
    """
    await stream.send_all(content)
    collector = _Collector()
    while collector.whole is None:
        part = await stream.receive_some(READ_BYTES)
        if not part:
            return None
        collector.parser.feed_data(part)
    return collector.whole
