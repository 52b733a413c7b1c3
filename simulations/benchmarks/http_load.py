"""A closed-loop HTTP load generator: each connection sends its next request when the previous response has arrived."""

import selectors
import socket
import ssl
import time
from collections.abc import Callable
from dataclasses import dataclass
from itertools import pairwise
from math import inf
from typing import Final

import httptools

from keycluster.simulations.benchmarks.light import READ_BYTES

RESPONSE_S_MAX: Final = 30.0
X25519: Final = "X25519"
P384: Final = "secp384r1"


@dataclass(frozen=True, slots=True)
class HttpLoad:
    """The requests to send to one server, and their concurrency."""

    address: str
    next_request: Callable[[], bytes]
    connections: int = 1
    tls: ssl.SSLContext | None = None
    reconnects: bool = False
    """Whether each request gets a new connection, with a full TLS handshake."""


def client_tls(group: str = X25519) -> ssl.SSLContext:
    """Returns the TLS context for a load on the benchmark's own servers.

    It offers one key exchange group, so that results don't depend on the machine's OpenSSL configuration. It doesn't
    verify the certificate, or the load generator would need more CPU time for a handshake than the servers.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.set_groups(group)
    return context


class _Connection:
    """A non-blocking connection with one request in flight. The `on_` methods are llhttp's callbacks."""

    def __init__(self, load: HttpLoad) -> None:
        host, _, port = load.address.rpartition(":")
        plain = socket.create_connection((host, int(port)), RESPONSE_S_MAX)
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        plain.setblocking(False)
        self.socket = (
            plain
            if load.tls is None
            else load.tls.wrap_socket(plain, server_hostname=host, do_handshake_on_connect=False)
        )
        self._parser = httptools.HttpResponseParser(self)
        self._unsent = self.body = b""
        self.is_complete = self.stays_open = False

    def send(self, request: bytes) -> None:
        self._unsent, self.body, self.is_complete = request, b"", False
        self._flush()

    def receive(self) -> None:
        """Continues the handshake or reads the response. Raises ValueError for an error response."""
        if self._unsent:
            self._flush()
            return
        try:
            content = self.socket.recv(READ_BYTES)
        except BlockingIOError, ssl.SSLWantReadError:
            return
        if not content:
            raise ConnectionError("the connection was closed")
        try:
            self._parser.feed_data(content)
        except httptools.HttpParserError as error:
            raise ValueError(f"not HTTP: {error}") from None
        if self.is_complete and (status := self._parser.get_status_code()) >= 300:
            raise ValueError(f"HTTP {status}: {self.body.decode('latin-1')}")

    def _flush(self) -> None:
        try:
            self.socket.sendall(self._unsent)  # A request is far smaller than the socket's buffer, which is empty.
        except ssl.SSLWantReadError:
            return  # The handshake waits for the server.
        self._unsent = b""

    def on_body(self, body: bytes) -> None:
        self.body += body

    def on_message_complete(self) -> None:
        self.is_complete, self.stays_open = True, self._parser.should_keep_alive()


def call(address: str, request: bytes, tls: ssl.SSLContext | None = None) -> bytes:
    """Sends one request and returns the response's body. Raises OSError, or ValueError for an error response."""
    return _run(HttpLoad(address, lambda: request, tls=tls), lambda: False)[1]


def send_for(load: HttpLoad, seconds: float) -> int:
    """Sends requests for `seconds`, waits for the outstanding responses, and returns their total. Raises as `call`."""
    end = time.perf_counter() + seconds
    return _run(load, lambda: time.perf_counter() < end)[0]


def latencies_for(load: HttpLoad, seconds: float, connected: Callable[[], None], *, lead_s: float) -> list[float]:
    """Like `send_for` for a load of one connection, but returns the seconds that each request took.

    `connected` is called after a first request. Those that start in the next `lead_s` aren't measured either.
    """
    times: list[float] = []
    begins = inf

    def responded() -> bool:
        nonlocal begins
        if begins == inf:
            connected()
            begins = time.perf_counter() + lead_s
        if (now := time.perf_counter()) >= begins:
            times.append(now)
        return len(times) < 2 or now < begins + seconds

    _run(load, responded)
    return [end - start for start, end in pairwise(times)]


def _run(load: HttpLoad, responded: Callable[[], bool]) -> tuple[int, bytes]:
    """Returns the number of responses and the last one's body. After each, `responded` says whether to go on."""
    responses, body = 0, b""
    with selectors.DefaultSelector() as selector:

        def connect() -> None:
            connection = _Connection(load)
            selector.register(connection.socket, selectors.EVENT_READ, connection)
            connection.send(load.next_request())

        try:
            for _ in range(load.connections):
                connect()
            while selector.get_map():
                ready = selector.select(RESPONSE_S_MAX)
                if not ready:
                    raise TimeoutError(f"no response in {RESPONSE_S_MAX:.0f} s")
                for key, _ in ready:
                    connection: _Connection = key.data
                    connection.receive()
                    if not connection.is_complete:
                        continue
                    responses, body, continues = responses + 1, connection.body, responded()
                    if continues and connection.stays_open and not load.reconnects:
                        connection.send(load.next_request())
                        continue
                    selector.unregister(connection.socket)
                    connection.socket.close()
                    if continues:
                        connect()
        finally:
            for key in selector.get_map().values():
                key.data.socket.close()
    return responses, body
