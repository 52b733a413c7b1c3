"""Plain and TLS byte streams over non-blocking sockets on trio, optimised for many small messages.

A round trip over `trio.SSLStream` takes about twice as long (decisions/tls-streams.md), because each of its calls
passes several locks and yields to the scheduler once more.

These streams follow four rules:

- One task may receive while another one sends. A second receiver or sender gets `trio.BusyResourceError`.
- `receive_some` yields to other tasks before each read from the socket, and reads at most 64 KiB. So a client that
  floods the node can't keep the event loop busy. Only an accepted connection's first bytes, and those that are
  buffered, are returned without yielding.
- `receive_each` does the same, but in the port's task (`ready_sockets.py`). Its caller is woken only if bytes arrive
  while the receiver is busy.
- `send_all` waits only if the socket's buffer is full. If it is cancelled, the stream is broken, because half a record
  may have been sent.
"""

import contextlib
import socket
import ssl
from collections.abc import Callable
from functools import partial
from typing import cast

import outcome
import trio

from keycluster.cluster.environment import Receiver, SendRest
from keycluster.node.common.identity.pki import public_key_of
from keycluster.node.common.settings.addresses import join_address
from keycluster.node.common.system.operating_system import IS_LINUX
from keycluster.node.common.system.ready_sockets import ReadySockets

SOCKET_READ_BYTES = 65_536
"""The maximum size of one read from a socket: four full TLS records, or about sixty small requests."""

RECORD_BYTES_MAX = 16_384
"""The maximum size of a TLS record. `ssl` reads one record at a time, but allocates the full requested size."""

ONE_REQUEST_READS = 4
"""A connection counts as established after this many reads. One with a single request needs no more, closing included.
"""

_Take = Callable[[bytes], bool | None]
"""A callback for received bytes. It returns the result for `receive_each`, or None to keep receiving."""


class PlainStream:
    """A stream over a connected socket. It owns the socket: `aclose` or `close` closes it."""

    __slots__ = ("_broken", "_closed", "_has_waited", "_may_read", "_port", "_reader", "_reads", "_sending", "_socket",
                 "peer_address")  # fmt: skip

    peer_public_key: bytes | None = None
    peer_certificate: bytes | None = None
    tls = "", ""

    def __init__(self, connected: socket.socket, port: ReadySockets | None = None) -> None:
        """`port` is the poller of the listener that accepted the socket, if any."""
        connected.setblocking(False)
        is_tcp = connected.family in (socket.AF_INET, socket.AF_INET6)
        if is_tcp:
            # Otherwise the last small response of a batch waits 40 ms for the other side's delayed ACK.
            with contextlib.suppress(OSError):  # macOS refuses after a reset, which the first receive reports.
                connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._socket = connected
        self._port = port
        self._reader: trio.lowlevel.Task | None = None
        """The task that is waiting in `read_each` while the port's task reads on its behalf."""
        self._reads = 0
        self._sending = False
        self._broken = False
        self._closed = False
        self._may_read = port is not None
        """Whether to try the next read without waiting. A new client's first bytes have usually arrived already."""
        self._has_waited = False
        """Whether trio has ever polled this socket. Otherwise telling it of the closing costs a failed system call."""
        self.peer_address = _peer_address(connected) if is_tcp else "local:0"

    def fileno(self) -> int:
        return self._socket.fileno()

    async def receive_some(self, count_max: int) -> bytes:
        while not self._closed:
            # Waiting first avoids a read that nearly always finds nothing, and lets other tasks run.
            if not self._may_read:
                self._has_waited = True
                await trio.lowlevel.wait_readable(self._socket)
            self._may_read = False
            if not self._closed and (content := self.receive_now(min(count_max, SOCKET_READ_BYTES))) is not None:
                return content
        raise trio.ClosedResourceError

    def receive_now(self, count_max: int, flags: int = 0) -> bytes | None:
        """Reads once from the socket. Returns None if nothing has arrived."""
        try:
            return self._socket.recv(count_max, flags)
        except BlockingIOError:
            return None
        except OSError as error:
            raise trio.BrokenResourceError(f"receiving failed: {error.strerror}") from error

    async def receive_each(self, receiver: Receiver, count_max: int) -> bool:
        return await self.read_each(receiver, receiver.take, count_max)

    async def read_each(self, receiver: Receiver, take: _Take, count_max: int) -> bool:
        """Like `receive_each`, but passes the bytes to `take`, which forwards them to `receiver`."""
        if self._port is None or self._closed:
            content = await self.receive_some(count_max)
            return bool(content) and take(content) is not False
        if self._reader is not None:
            raise trio.BusyResourceError("another task is receiving on this stream")
        try:
            read = partial(self._read, receiver, take, min(count_max, SOCKET_READ_BYTES))
            self._port.watch(self._socket.fileno(), read, receiver.proceed)
        except OSError as error:
            raise trio.BrokenResourceError(f"receiving failed: {error.strerror}") from error
        self._reader = trio.lowlevel.current_task()
        return cast(bool, await trio.lowlevel.wait_task_rescheduled(self._stop_reading))

    def _read(self, receiver: Receiver, take: _Take, count_max: int) -> None:
        """Reads once from the socket, in the port's task, and wakes the waiting task if there is a result."""
        self._reads += 1
        if self._reads > ONE_REQUEST_READS and self._port is not None:
            self._port.traffic.reads[0] += 1
        try:
            if receiver.is_busy:
                result: bool | None = True
            elif (content := self.receive_now(count_max)) is None:
                return
            else:
                result = take(content) if content else False
        except Exception as error:  # noqa: BLE001  # Raised again in the waiting task.
            self._wake_reader(outcome.Error(error))
        else:
            if result is not None:
                self._wake_reader(outcome.Value(result))

    def _wake_reader(self, result: outcome.Outcome[bool]) -> None:
        reader = self._reader
        if reader is not None:  # Handling the bytes may have cancelled the waiting task.
            self._stop_reading(None)
            trio.lowlevel.reschedule(reader, result)

    def _stop_reading(self, _raise_cancel: object) -> trio.lowlevel.Abort:
        self._reader = None
        cast(ReadySockets, self._port).forget(self._socket.fileno())
        return trio.lowlevel.Abort.SUCCEEDED

    async def send_all(self, content: bytes | bytearray | memoryview) -> None:
        rest = self.send_now(content)
        if rest is not None:
            await rest()

    def send_now(self, content: bytes | bytearray | memoryview) -> SendRest | None:
        if self._sending:
            raise trio.BusyResourceError("another task is sending on this stream")
        if self._closed or self._broken:
            raise trio.ClosedResourceError if self._closed else trio.BrokenResourceError
        self._broken = True  # Until everything is sent: a cancelled call leaves half a message behind.
        sent = self.send_some(content)
        if sent == len(content):
            self._broken = False
            return None
        self._sending = True
        return partial(self._send_rest, memoryview(content)[sent:])

    @property
    def is_closed(self) -> bool:
        return self._closed

    async def aclose(self) -> None:
        self.close()
        await trio.lowlevel.checkpoint()

    def break_when_unanswered(self, seconds: int) -> None:
        """Has the kernel close the connection if the other side acknowledges nothing for `seconds`, busy or idle.

        Otherwise, while the network is down, TCP retransmits for a quarter of an hour with growing back-off. Once the
        network is back, the bytes might still wait for minutes. On macOS all nodes are on one machine, and need none
        of this.
        """
        if IS_LINUX and self._socket.family in (socket.AF_INET, socket.AF_INET6):
            self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, seconds * 1_000)
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, seconds)
            self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1)

    def close(self) -> None:
        """Closes the socket; tasks that wait on it get `trio.ClosedResourceError`."""
        if not self._closed:
            self._closed = True
            if self._reader is not None:
                self._wake_reader(outcome.Error(trio.ClosedResourceError()))
            if self._has_waited:
                trio.lowlevel.notify_closing(self._socket)
            self._socket.close()

    def send_last(self, content: bytes) -> None:
        """Sends as much as the socket accepts without blocking, unless an earlier message is incomplete."""
        if content and not (self._sending or self._broken or self._closed):
            with contextlib.suppress(trio.BrokenResourceError):
                self.send_some(content)

    async def _send_rest(self, left: memoryview) -> None:
        try:
            while left:
                if self._closed:
                    raise trio.ClosedResourceError
                self._has_waited = True
                await trio.lowlevel.wait_writable(self._socket)
                sent = self.send_some(left)
                left = left[sent:]
            self._broken = False
        finally:
            self._sending = False

    def send_some(self, content: bytes | bytearray | memoryview) -> int:
        """Sends as much as the socket accepts without blocking, and returns the number of bytes."""
        try:
            return self._socket.send(content)
        except BlockingIOError:
            return 0
        except OSError as error:
            if self._closed:
                raise trio.ClosedResourceError from None
            raise trio.BrokenResourceError(f"sending failed: {error.strerror}") from error


class TlsStream:
    """TLS over a `PlainStream`, through OpenSSL's memory buffers. Complete the handshake before anything else.

    Python's `ssl` gets no socket. This class moves the bytes itself, so that nothing ever blocks inside OpenSSL.
    """

    __slots__ = ("_flush_waiters", "_flushing", "_incoming", "_outgoing", "_plain", "_sending", "_tls",
                 "is_established", "peer_address", "peer_certificate", "peer_public_key")  # fmt: skip

    def __init__(self, plain: PlainStream, context: ssl.SSLContext, *, server_hostname: str | None = None) -> None:
        self._plain = plain
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        server_side = context.protocol == ssl.PROTOCOL_TLS_SERVER
        self._tls = context.wrap_bio(
            self._incoming, self._outgoing, server_side=server_side, server_hostname=server_hostname
        )
        self._sending = False
        self._flushing = False
        self._flush_waiters = trio.lowlevel.ParkingLot()
        self.is_established = False
        self.peer_address = plain.peer_address
        self.peer_certificate: bytes | None = None
        self.peer_public_key: bytes | None = None

    async def handshake(self) -> None:
        """Performs the TLS handshake of an outgoing connection. A port's handshakes are in `acceptor.py`.

        Raises `ssl.SSLError` (after sending an alert to the other side), `trio.BrokenResourceError` or
        `CertificateRefused`.
        """
        while True:
            try:
                self.step()
            except ssl.SSLError:
                self._plain.send_last(self.take_output())  # The alert.
                raise
            await self._flush()
            if self.is_established:
                break
            if not await self._fetch():
                raise trio.BrokenResourceError("the other side hung up during the TLS handshake")
        self.identify_peer()

    def feed(self, received: bytes) -> int:
        """Adds input for the next `step`. Returns the size of all input that waits for it."""
        self._incoming.write(received)
        return self._incoming.pending

    def step(self) -> None:
        """Processes the received part of the handshake. It doesn't use the socket, so it may run in a thread."""
        try:
            self._tls.do_handshake()
        except ssl.SSLWantReadError:
            return
        self.is_established = True

    def take_output(self) -> bytes:
        """Returns the bytes that `step` has produced for the other side."""
        return self._outgoing.read()

    def identify_peer(self) -> None:
        """Reads the other side's certificate after the handshake. Raises `CertificateRefused`."""
        self.peer_certificate = self._tls.getpeercert(binary_form=True)
        if self.peer_certificate is not None:
            self.peer_public_key = public_key_of(self.peer_certificate)

    def awaits_only_finished(self) -> bool:
        """Whether the rest of a server's handshake is symmetric. A session has its cipher once the keys are agreed."""
        return self._tls.cipher() is not None and self._tls.context.verify_mode == ssl.CERT_NONE

    @property
    def tls(self) -> tuple[str, str]:
        cipher = self._tls.cipher()
        return self._tls.version() or "", "" if cipher is None else cipher[0]

    async def receive_some(self, count_max: int) -> bytes:
        while True:
            content = self._read_nowait(count_max)
            if content is not None:
                return content
            if self._outgoing.pending:
                await self._flush()  # OpenSSL responds to a key update by itself.
            if not await self._fetch():
                return b""

    async def receive_each(self, receiver: Receiver, count_max: int) -> bool:
        content = self._read_nowait(count_max)
        if content is not None:
            if content:
                receiver.take(content)
            if not content or self._has_buffered():
                return bool(content)
            receiver.proceed()  # A first request often arrives with the end of the handshake.
        elif self._outgoing.pending:
            await self._flush()
        return await self._plain.read_each(receiver, partial(self._decrypt, receiver, count_max), SOCKET_READ_BYTES)

    def _decrypt(self, receiver: Receiver, count_max: int, encrypted: bytes) -> bool | None:
        self._incoming.write(encrypted)
        content = self._read_nowait(count_max)
        if content:
            receiver.take(content)
        elif content is not None:
            return False
        return self._has_buffered() or None

    def _has_buffered(self) -> bool:
        """Whether OpenSSL holds bytes for reading or sending, which polling the socket doesn't reveal."""
        return bool(self._incoming.pending or self._outgoing.pending or self._tls.pending())

    async def send_all(self, content: bytes | bytearray | memoryview) -> None:
        rest = self.send_now(content)
        if rest is not None:
            await rest()

    def send_now(self, content: bytes | bytearray | memoryview) -> SendRest | None:
        if self._sending:
            raise trio.BusyResourceError("another task is sending on this stream")
        if not content:
            return None
        try:
            self._tls.write(content)  # Writes to a memory buffer, which takes all of it.
        except ssl.SSLError as error:
            if self._plain.is_closed:
                raise trio.ClosedResourceError from None
            raise trio.BrokenResourceError(f"TLS failed: {error.reason}") from error
        rest = None
        if not self._flushing:
            rest = self._plain.send_now(self._outgoing.read())
            if rest is None:
                return None
            self._flushing = True
        self._sending = True
        return partial(self._send_rest, rest)

    async def _send_rest(self, begun: SendRest | None) -> None:
        """Finishes a send that had to wait. `begun` sends the remaining bytes. It is None if nothing was sent yet,
        because the receiving task was flushing."""
        try:
            await (self._flush() if begun is None else self._flush_behind(begun))
        finally:
            self._sending = False

    async def aclose(self) -> None:
        self.close()
        await trio.lowlevel.checkpoint()

    def close(self) -> None:
        """Closes the socket, after a close_notify if that doesn't block: some clients treat its absence as an error."""
        if not (self._sending or self._flushing):
            # OpenSSL wants the other side's close_notify; we don't wait for it.
            with contextlib.suppress(ssl.SSLError):
                self._tls.unwrap()
            self._plain.send_last(self._outgoing.read())
        self._plain.close()

    def _read_nowait(self, count_max: int) -> bytes | None:
        """Decrypts up to `count_max` of the received bytes, from several TLS records if necessary.

        Returns None if OpenSSL needs more bytes first, and b"" at the end of the stream.
        """
        if not self._incoming.pending and not self._tls.pending():
            return None  # Asking OpenSSL would cost an exception for every message.
        try:
            first = self._tls.read(min(count_max, RECORD_BYTES_MAX))
            if not self._incoming.pending or not first:
                return first
            records = [first]
            count_left = count_max - len(first)
            with contextlib.suppress(ssl.SSLWantReadError):
                while count_left > 0 and self._incoming.pending:
                    if not (record := self._tls.read(min(count_left, RECORD_BYTES_MAX))):
                        break
                    records.append(record)
                    count_left -= len(record)
            return b"".join(records)
        except ssl.SSLWantReadError:
            return None
        except ssl.SSLError as error:
            if self._plain.is_closed:
                raise trio.ClosedResourceError from None
            raise trio.BrokenResourceError(f"TLS failed: {error.reason}") from error

    async def _fetch(self) -> bool:
        encrypted = await self._plain.receive_some(SOCKET_READ_BYTES)
        self._incoming.write(encrypted)
        return bool(encrypted)

    async def _flush(self) -> None:
        """Sends OpenSSL's pending output. Receiver and sender both call this, and take turns to keep the order."""
        while self._flushing:
            await self._flush_waiters.park()
        self._flushing = True
        await self._flush_behind(None)

    async def _flush_behind(self, begun: SendRest | None) -> None:
        """Finishes the partial send `begun`, if any, and sends all pending TLS output. The caller has set `_flushing`,
        and this clears it."""
        try:
            if begun is not None:
                await begun()
            while encrypted := self._outgoing.read():
                await self._plain.send_all(encrypted)
        finally:
            self._flushing = False
            self._flush_waiters.unpark_all()


def _peer_address(connected: socket.socket) -> str:
    try:
        host, port = connected.getpeername()[:2]
    except OSError:  # The other side has disconnected already. The first receive reports it.
        return "unknown:0"
    return join_address(host, port)
