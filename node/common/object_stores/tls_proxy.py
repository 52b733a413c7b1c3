"""HTTPS through an `https://` proxy, for `urllib`, which would send its CONNECT and the password in the clear."""

import io
import ssl
from collections.abc import Callable
from contextlib import closing
from functools import partial
from http import HTTPStatus
from http.client import HTTPS_PORT, HTTPConnection, HTTPResponse, HTTPSConnection
from typing import Any, Final, override
from urllib.error import URLError
from urllib.request import HTTPSHandler, Request

_RECEIVE_BYTES: Final = 1 << 16


class TlsProxyHandler(HTTPSHandler):
    """Opens a tunnel for each request. The context verifies both the proxy and the server."""

    def __init__(self, address: str, headers: dict[str, str], context: ssl.SSLContext) -> None:
        super().__init__(context=context)
        self._address, self._headers, self._trust = address, headers, context

    @override
    def https_open(self, req: Request) -> HTTPResponse:
        try:
            return self.do_open(partial(self._connect), req)
        except URLError:
            raise
        except OSError as error:  # `do_open` doesn't expect its factory to connect.
            raise URLError(error) from None

    def _connect(self, host: str, *, timeout: float) -> HTTPConnection:
        server = HTTPSConnection(host, context=self._trust)
        target = host if host.endswith(f":{server.port}") else f"{host}:{HTTPS_PORT}"
        with closing(HTTPSConnection(self._address, timeout=timeout, context=self._trust)) as proxy:
            proxy.request("CONNECT", target, headers={"Host": target, **self._headers})
            with HTTPResponse(proxy.sock) as response:  # `getresponse` might close the connection.
                response.begin()
            if response.status != HTTPStatus.OK:
                raise OSError(f"the proxy refuses it with status {response.status}")
            tunnel: Any = _NestedSocket(proxy.sock, self._trust, server.host)
            server.sock, proxy.sock = tunnel, None
        return server


class _NestedSocket:
    """TLS inside TLS, with the methods that `http.client` calls. `wrap_socket` would bypass the outer layer."""

    def __init__(self, outer: ssl.SSLSocket, context: ssl.SSLContext, host: str) -> None:
        self._outer = outer
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_hostname=host)
        self._complete(self._tls.do_handshake)

    def sendall(self, content: bytes) -> None:
        self._complete(partial(self._tls.write, content))

    def makefile(self, _mode: str) -> io.BufferedReader:
        return io.BufferedReader(_Reader(self._receive, self._outer))

    def close(self) -> None:
        self._outer.close()

    def _receive(self, size: int) -> bytes:
        try:
            return self._complete(partial(self._tls.read, size))
        except ssl.SSLEOFError:  # As `SSLSocket` does, because many servers close without an alert.
            return b""

    def _complete[T](self, step: Callable[[], T]) -> T:
        while True:
            try:
                return step()
            except ssl.SSLWantReadError:
                pass
            finally:
                self._outer.sendall(self._outgoing.read())
            if received := self._outer.recv(_RECEIVE_BYTES):
                self._incoming.write(received)
            else:
                self._incoming.write_eof()


class _Reader(io.RawIOBase):
    def __init__(self, receive: Callable[[int], bytes], outer: ssl.SSLSocket) -> None:
        self._receive = receive
        # `urllib` closes the socket before the body is read. An open file defers that.
        self._file = outer.makefile("rb")

    @override
    def readable(self) -> bool:
        return True

    @override
    def readinto(self, buffer: Any) -> int:
        content = self._receive(len(buffer))
        buffer[: len(content)] = content
        return len(content)

    @override
    def close(self) -> None:
        self._file.close()
        super().close()
