"""A small HTTP/1.1 server on trio and h11, with timeouts.

An `Exchange` is one request and its response. Envelope encryption uses it as a file: `read` returns the request body,
and `write` sends the response body.
"""

import logging
from collections.abc import Awaitable, Callable

import h11
import trio

CONNECTIONS_MAX = 200  # Further connections are closed immediately.
HEAD_BYTES_MAX = 16 * 1024  # Longer request headers are rejected, unless they arrive in a single read.
PORTION_BYTES = 64 * 1024
PORTION_SECONDS_MAX = 30.0  # For the headers, and for each chunk of a body. A whole object may take hours.
DRAIN_SECONDS_MAX = 2.0


class Refused(Exception):
    """Raised by a handler to send an error response with this status and message."""

    def __init__(self, status: int, text: str) -> None:
        super().__init__(text)
        self.status = status
        self.text = text


CONNECTION_FAILED = (h11.RemoteProtocolError, trio.BrokenResourceError, trio.TooSlowError)


class Exchange:
    def __init__(self, stream: trio.SocketStream, connection: h11.Connection, request: h11.Request) -> None:
        self._stream = stream
        self._connection = connection
        self.method = request.method.decode()
        self.target = request.target.decode()
        self.headers = {name.decode(): value.decode("latin-1") for name, value in request.headers}
        self.body_bytes: int | None = int(self.headers.get("content-length", 0))
        if "transfer-encoding" in self.headers:
            self.body_bytes = None  # The length is unknown until the body ends.

    async def read(self, _count: int = PORTION_BYTES, /) -> bytes:
        """Returns about `PORTION_BYTES` of the request body: fewer at its end, and then an empty string."""
        portion = bytearray()
        with trio.fail_after(PORTION_SECONDS_MAX):
            while len(portion) < PORTION_BYTES and self._connection.their_state is h11.SEND_BODY:
                event = await next_event(self._stream, self._connection)
                if isinstance(event, h11.Data):
                    portion += event.data
        return bytes(portion)

    async def write(self, content: memoryview, /) -> int:
        """Sends up to `PORTION_BYTES` of the response body. The first call also sends the status 200."""
        portion = bytes(content[:PORTION_BYTES])
        if not self.is_answered:
            await self._send(h11.Response(status_code=200, headers=[("Content-Type", "application/octet-stream")]))
        await self._send(h11.Data(data=portion))
        return len(portion)

    async def finish(self, status: int = 200, text: str = "") -> None:
        """Completes the response. `status` and `text` are used only if `write` hasn't been called."""
        if self.is_answered:
            await self._send(h11.EndOfMessage())
        else:
            text = "" if self.method == "HEAD" else text
            with trio.fail_after(PORTION_SECONDS_MAX):
                await self._stream.send_all(short_response(self._connection, status, text))

    @property
    def is_answered(self) -> bool:
        """Whether the response has started. After that, the only way to report an error is to close the connection."""
        return self._connection.our_state is not h11.SEND_RESPONSE

    async def _send(self, event: h11.Event) -> None:
        with trio.fail_after(PORTION_SECONDS_MAX):
            await self._stream.send_all(self._connection.send(event) or b"")


async def next_event(stream: trio.SocketStream, connection: h11.Connection) -> object:
    """Waits for the next part of a request."""
    while (event := connection.next_event()) is h11.NEED_DATA:
        if connection.they_are_waiting_for_100_continue:  # Sent only when the handler reads, to skip rejected uploads.
            await stream.send_all(connection.send(h11.InformationalResponse(status_code=100, headers=[])))
        connection.receive_data(await stream.receive_some(PORTION_BYTES))
    return event


def short_response(connection: h11.Connection, status: int, text: str) -> bytes:
    body = f"{text}\n".encode() if text else b""
    headers = [("Content-Type", "text/plain; charset=utf-8"), ("Content-Length", str(len(body)))]
    events = [h11.Response(status_code=status, headers=headers), h11.Data(data=body), h11.EndOfMessage()]
    return b"".join(connection.send(event) or b"" for event in events)


class WebServer:
    def __init__(self, handler: Callable[[Exchange], Awaitable[None]]) -> None:
        """`handler` must finish each exchange, or raise `Refused`."""
        self._handler = handler
        self._connections = 0

    async def serve(self, stream: trio.SocketStream) -> None:
        """Serves one connection, which trio closes afterwards."""
        if self._connections >= CONNECTIONS_MAX:
            return
        self._connections += 1
        connection = h11.Connection(h11.SERVER, max_incomplete_event_size=HEAD_BYTES_MAX)
        try:
            try:
                while await self._exchange(stream, connection):
                    connection.start_next_cycle()
            except h11.RemoteProtocolError as error:
                if connection.our_state in (h11.IDLE, h11.SEND_RESPONSE):
                    await stream.send_all(short_response(connection, error.error_status_hint, "BadRequest"))
            await stream.send_eof()
            with trio.move_on_after(DRAIN_SECONDS_MAX):  # Closing with unread data could discard the response.
                while await stream.receive_some(PORTION_BYTES):
                    pass
        except CONNECTION_FAILED:
            pass
        finally:
            self._connections -= 1

    async def _exchange(self, stream: trio.SocketStream, connection: h11.Connection) -> bool:
        """Handles one request, and returns whether the connection can be reused."""
        with trio.fail_after(PORTION_SECONDS_MAX):
            request = await next_event(stream, connection)
        if not isinstance(request, h11.Request):
            return False
        exchange = Exchange(stream, connection, request)
        if exchange.body_bytes == 0:
            await exchange.read()
        try:
            await self._handler(exchange)
        except CONNECTION_FAILED:
            raise
        except Exception as error:
            if not isinstance(error, Refused):
                logging.exception("%s %s", exchange.method, exchange.target)
                error = Refused(500, "InternalError")
            if exchange.is_answered:
                return False
            await exchange.finish(error.status, error.text)
        return connection.states == {h11.CLIENT: h11.DONE, h11.SERVER: h11.DONE}
