"""Blocking HTTP requests to identity providers, with limits on their time and size. They follow no redirect."""

import io
import ipaddress
import socket
import ssl
from collections.abc import Buffer, Mapping
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPException, HTTPResponse
from typing import Final, cast, override
from urllib.parse import urlencode, urlsplit

from keycluster.client.redaction import hides_locals
from keycluster.host.dialling.clock import monotonic
from keycluster.host.dialling.proxy import Proxy
from keycluster.host.dialling.resolver import LOOKUP_S_MAX, RESOLVER

REQUEST_S_MAX: Final = 10.0
"""The timeout of a whole request, which starts after its host name has been resolved."""
RESPONSE_BYTES_MAX: Final = 1 << 20
_CERTIFICATE_DATE_ERRORS: Final = (9, 10)
"""OpenSSL's codes for a certificate that isn't valid yet, and for one that has expired."""


class SignOnFailed(Exception):
    """The message is shown to the user. It contains no token, code or secret."""


class Unavailable(SignOnFailed):
    """The server can't be reached, or has a fault that may pass."""


@dataclass(frozen=True, slots=True)
class Route:
    """How to reach and verify a server."""

    tls: ssl.SSLContext
    ca_source: str
    """Where the CAs in `tls` come from, for error messages."""
    proxy: Proxy | None = None


def is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def is_protected(url: str) -> bool:
    """Whether a secret may be sent to this URL: over TLS, or within this machine."""
    try:
        parts = urlsplit(url)
    except ValueError:
        return False
    host = parts.hostname or ""
    return bool(host) and (parts.scheme == "https" or (parts.scheme == "http" and is_loopback(host)))


@hides_locals
def request(
    url: str, route: Route, form: Mapping[str, str] | None = None, headers: Mapping[str, str] | None = None
) -> tuple[int, bytes]:
    """Posts a form, or without one gets the URL. Returns the status and the body. Raises `SignOnFailed`."""
    if not is_protected(url) or not url.isprintable():
        raise SignOnFailed(f"{url[:200]!r} isn't an https URL")
    try:
        status, body = _exchange(url, route, form, headers or {})
    except (OSError, HTTPException, ValueError) as error:
        reason = _reason(error, route.ca_source)
    else:
        if len(body) > RESPONSE_BYTES_MAX:
            raise SignOnFailed(f"the response of {url} is too large")
        return status, body
    raise Unavailable(f"{url} can't be reached: {reason}")  # Without a context, whose frames would hold the form.


def _exchange(url: str, route: Route, form: Mapping[str, str] | None, headers: Mapping[str, str]) -> tuple[int, bytes]:
    parts = urlsplit(url)
    has_tls = parts.scheme == "https"
    host, port = parts.hostname or "", parts.port or (443 if has_tls else 80)
    # Plain HTTP, which is allowed on loopback, never goes to the proxy: it could read the request.
    proxy = route.proxy if has_tls and route.proxy is not None and route.proxy.serves(host, port) else None
    first = urlsplit(f"//{proxy.address}") if proxy else parts
    addresses = RESOLVER.resolve_blocking(first.hostname or "", LOOKUP_S_MAX)
    deadline = monotonic() + REQUEST_S_MAX
    with ExitStack() as closing:
        stream = closing.enter_context(_connect(addresses, first.port or port, deadline))
        if proxy is not None:
            _open_tunnel(_TimedSocket(stream, deadline), proxy, host, port)
        if has_tls:
            stream.settimeout(_seconds_until(deadline))
            stream = closing.enter_context(route.tls.wrap_socket(stream, server_hostname=host))
        connection = HTTPConnection(host, port)
        connection.sock = cast(socket.socket, _TimedSocket(stream, deadline))
        target = (parts.path or "/") + (f"?{parts.query}" if parts.query else "")
        common = {"Host": parts.netloc.rpartition("@")[2], "User-Agent": "keycluster", **headers}
        if form is None:
            connection.request("GET", target, headers=common)
        else:
            common["Content-Type"] = "application/x-www-form-urlencoded"
            connection.request("POST", target, urlencode(form).encode(), common)
        with connection.getresponse() as response:
            return response.status, response.read(RESPONSE_BYTES_MAX + 1)


def _connect(addresses: tuple[str, ...], port: int, deadline: float) -> socket.socket:
    """Leaves time for the next address, because one that drops packets would use up all of it."""
    *others, last = addresses
    for address in others:
        with suppress(OSError):
            return socket.create_connection((address, port), _seconds_until(deadline) / 3)
    return socket.create_connection((last, port), _seconds_until(deadline))


def _open_tunnel(stream: _TimedSocket, proxy: Proxy, host: str, port: int) -> None:
    server = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
    headers = "".join(f"{name}: {value}\r\n" for name, value in {"Host": server, **proxy.headers}.items())
    stream.sendall(f"CONNECT {server} HTTP/1.1\r\n{headers}\r\n".encode())
    with HTTPResponse(cast(socket.socket, stream), method="CONNECT") as response:
        response.begin()
        if response.status // 100 != 2:
            raise OSError(f"the proxy {proxy.address} responds with the status {response.status}")


class _TimedSocket:
    """The methods that `http.client` calls. A socket's own timeout would start again with each byte that arrives."""

    def __init__(self, stream: socket.socket, deadline: float) -> None:
        self._stream = stream
        self._deadline = deadline

    def timed(self) -> socket.socket:
        self._stream.settimeout(_seconds_until(self._deadline))
        return self._stream

    def sendall(self, content: bytes) -> None:
        self.timed().sendall(content)

    def makefile(self, _mode: str) -> io.BufferedReader:
        return io.BufferedReader(_Reader(self))

    def close(self) -> None:
        """Does nothing: `http.client` may call it before the body has been read."""


class _Reader(io.RawIOBase):
    def __init__(self, stream: _TimedSocket) -> None:
        self._stream = stream

    @override
    def readable(self) -> bool:
        return True

    @override
    def readinto(self, buffer: Buffer, /) -> int:
        return self._stream.timed().recv_into(buffer)


def _seconds_until(deadline: float) -> float:
    if (seconds := deadline - monotonic()) <= 0:
        raise TimeoutError
    return seconds


def _reason(error: Exception, ca_source: str) -> str:
    if isinstance(error, ssl.SSLCertVerificationError):
        is_date = error.verify_code in _CERTIFICATE_DATE_ERRORS
        advice = (
            "Check this machine's clock, and the certificate's dates" if is_date else f"Check the CA in {ca_source}"
        )
        return f"its certificate isn't accepted ({error.verify_message}). {advice}"
    if isinstance(error, ssl.SSLError):
        return f"TLS failed ({error.reason})"
    if isinstance(error, TimeoutError):
        return f"no response within {REQUEST_S_MAX:.0f} s"
    if isinstance(error, OSError):
        return error.strerror or str(error)
    # These errors' messages quote the response.
    return "its response isn't HTTP" if isinstance(error, HTTPException) else "the URL is malformed"
