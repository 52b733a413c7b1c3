"""Downloads a small document over HTTPS from a server that may be slow, broken or hostile.

Only the addresses that the caller allows are ever dialled. llhttp (through httptools) parses the response.
"""

import re
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Final
from urllib.parse import urljoin

import httptools
import trio

from keycluster.cluster.environment import ByteStream, DialError, DialHttps

BODY_BYTES_MAX: Final = 131_072
RESPONSE_BYTES_MAX: Final = 2 * BODY_BYTES_MAX
"""The limit on a whole response, with its headers and chunk framing."""
REDIRECTS_MAX: Final = 3
URL_CHARACTERS_MAX: Final = 2_048
QUOTED_CHARACTERS_MAX: Final = 120

_READ_BYTES: Final = 16_384
_REDIRECTS: Final = (301, 302, 303, 307, 308)
_HOST: Final = r"([a-z0-9_.-]{1,253}|\[[0-9a-f:.]{2,45}\])(?::([0-9]{1,5}))?"
_URL: Final = re.compile(rf'https://({_HOST})(/[!"$-~]*)?', re.ASCII | re.IGNORECASE)
"""Matches no user name, fragment, space or control character, so that every parser would find the same host."""


class FetchFailed(Exception):
    """A download or its content was unusable. The message gives the cause in ASCII, and contains no secrets."""


def address_of(url: str) -> str:
    """Returns the `host:port` of an HTTPS URL. Raises `FetchFailed`."""
    found = _parse(url)
    return f"{found[2].lower()}:{int(found[3] or 443)}"


def quoted(value: object) -> str:
    """Quotes a value that a server sent, short and safe for terminals and logs."""
    text = ascii(value)
    return text if len(text) <= QUOTED_CHARACTERS_MAX else f"{text[:QUOTED_CHARACTERS_MAX]}..."


def _parse(url: str) -> re.Match[str]:
    found = _URL.fullmatch(url) if len(url) <= URL_CHARACTERS_MAX else None
    if found is None or not 0 < int(found[3] or 443) < 65_536:
        raise FetchFailed(f"{quoted(url)} is not a valid https:// URL")
    return found


@dataclass(frozen=True, slots=True)
class HttpsClient:
    """Sends GET requests to the allowed `host:port` addresses. The caller sets the deadline."""

    dial: DialHttps
    allowed: Collection[str]
    ca_certificates: tuple[bytes, ...] = ()
    bearer_token: str = field(default="", repr=False)

    async def get(self, url: str) -> bytes:
        """Returns the document at `url`. Follows redirects only within its host and port. Raises `FetchFailed`."""
        address = address_of(url)
        if address not in self.allowed:
            raise FetchFailed(f"{quoted(url)} is on the host {address}, which is not an allowed host of this issuer")
        for _ in range(REDIRECTS_MAX + 1):
            response = await self._exchange(address, url)
            if response.status == 200:
                return bytes(response.body)
            if response.status not in _REDIRECTS or not response.location:
                hint = ": it needs a valid bearer token that may read this URL" if response.status in (401, 403) else ""
                raise FetchFailed(f"{quoted(url)} responds with HTTP status {response.status}{hint}")
            url = _redirected(url, response.location)
        raise FetchFailed(f"{address} redirects more than {REDIRECTS_MAX} times")

    async def _exchange(self, address: str, url: str) -> _Response:
        try:
            stream = await self.dial(address, self.ca_certificates)
        except DialError as error:
            raise FetchFailed(str(error).encode("ascii", "replace").decode()) from None
        try:
            await stream.send_all(self._request(url))
            return await _receive(stream, url)
        except trio.BrokenResourceError:
            raise FetchFailed(f"the connection to {address} broke before the response was complete") from None
        finally:
            await stream.aclose()

    def _request(self, url: str) -> bytes:
        found = _parse(url)
        lines = [
            f"GET {found[4] or '/'} HTTP/1.1",
            f"Host: {found[1]}",
            "User-Agent: keycluster",
            "Accept: application/json, application/jwk-set+json",
            "Accept-Encoding: identity",
            "Cache-Control: no-cache",
            "Connection: close",
            *([f"Authorization: Bearer {self.bearer_token}"] if self.bearer_token else []),
        ]
        return "\r\n".join([*lines, "", ""]).encode()


def _redirected(url: str, location: str) -> str:
    try:
        target = urljoin(url, location)
        if address_of(target) == address_of(url):
            return target
    except ValueError, FetchFailed:
        pass
    raise FetchFailed(f"{quoted(url)} redirects to {quoted(location)}: only https:// on the same host is followed")


class _Response:
    """Collects one final response from the parser's callbacks."""

    def __init__(self) -> None:
        self.parser = httptools.HttpResponseParser(self)
        self.status = 0
        self.location = ""
        self.body = bytearray()
        self.is_delimited = False  # If not, the end of the connection ends the body.
        self.is_complete = False

    def on_header(self, name: bytes, value: bytes) -> None:
        if self.is_complete:
            return
        if name.lower() == b"location":
            self.location = value.decode("latin-1").strip()
        self.is_delimited |= name.lower() in (b"content-length", b"transfer-encoding")

    def on_headers_complete(self) -> None:
        if self.status < 200:  # An interim response, such as 103 Early Hints, is followed by another.
            self.status = self.parser.get_status_code()
            self.is_complete = self.status > 200  # Only a successful response's body is of use.

    def on_body(self, body: bytes) -> None:
        if not self.is_complete:
            self.body += body

    def on_message_complete(self) -> None:
        self.is_complete = self.status >= 200


async def _receive(stream: ByteStream, url: str) -> _Response:
    response, received = _Response(), 0
    while not response.is_complete:
        content = await stream.receive_some(_READ_BYTES)
        if not content:
            if response.status == 200 and not response.is_delimited:
                break
            raise trio.BrokenResourceError
        received += len(content)
        try:
            response.parser.feed_data(content)
        except httptools.HttpParserError, httptools.HttpParserUpgrade:
            if not response.is_complete:
                raise FetchFailed(f"{quoted(url)} sends a malformed HTTP response") from None
        if received > RESPONSE_BYTES_MAX or len(response.body) > BODY_BYTES_MAX:
            raise FetchFailed(f"{quoted(url)} sends more than {BODY_BYTES_MAX:,} bytes")
    return response
