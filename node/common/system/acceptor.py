"""Takes a port's new connections through their PROXY header and their TLS handshake, without a task for each.

A task, with its timeout and its waits, would cost more than the handshake's cryptography. Here, a handshake is a
generator that yields whenever it has to wait. It is resumed by the task that polls the port's sockets
(`ready_sockets.py`), or once the scheduler has run its step (`handshakes.py`). Two tasks enforce all timeouts.
"""

import select
import socket
import ssl
from collections import OrderedDict
from collections.abc import Callable, Generator, Iterable
from contextlib import closing
from dataclasses import dataclass
from itertools import count
from typing import Final

import trio

from keycluster.cluster.environment import ServeLimits
from keycluster.node.common.identity.pki import CertificateRefused
from keycluster.node.common.system.handshakes import (
    SHORT_STEP_BYTES_MAX,
    HalfOpenConnections,
    HandshakeScheduler,
    source_of,
)
from keycluster.node.common.system.ready_sockets import ReadySockets
from keycluster.node.common.system.streams import SOCKET_READ_BYTES, PlainStream, TlsStream
from keycluster.node.common.system.tls_contexts import ServerContexts

HALF_OPEN_WHEN_FULL: Final = 64
"""The limit on half-open connections while a port has fewer than this many free slots."""
HEADER_SECONDS: Final = 3.0
"""The timeout of a PROXY header. It is shorter than that of the whole handshake, so that the log can name the cause."""

type Waits[T] = Generator[None, None, T]
"""A part of a handshake, for `yield from`."""


@dataclass(slots=True)
class PortStatistics:
    """Counters for one listening port since it opened. `connections` and `half_open` are gauges."""

    connections: int = 0
    half_open: int = 0
    accepted: int = 0
    over_limit: int = 0
    """Connections that were closed on accept, because `connections_max` was reached."""
    evicted: int = 0
    """Half-open connections that were closed to admit newer ones."""
    handshakes_failed: int = 0
    """Failed TLS handshakes, including timeouts and evictions."""


@dataclass(frozen=True, slots=True)
class Opening:
    """The steps between accepting a port's connection and calling its handler."""

    tls: ServerContexts | None
    prepare: Callable[[Handshake], Iterable[None]] | None = None
    """Runs before the TLS handshake, for example to read a PROXY header."""
    needs_current_certificate: bool = False


class _Timeouts:
    """Timeouts of equal length. They expire in the order in which they were started, so one timer serves them all."""

    def __init__(self, seconds: float, expire: Callable[[Handshake], None]) -> None:
        self._seconds = seconds
        self._expire = expire
        self._deadlines: OrderedDict[Handshake, float] = OrderedDict()

    def start(self, handshake: Handshake) -> None:
        self._deadlines[handshake] = trio.current_time() + self._seconds
        self._deadlines.move_to_end(handshake)

    def stop(self, handshake: Handshake) -> None:
        self._deadlines.pop(handshake, None)

    async def run(self) -> None:
        while True:
            # A timeout that starts during this sleep ends after it.
            await trio.sleep_until(next(iter(self._deadlines.values()), trio.current_time() + self._seconds))
            now = trio.current_time()
            while self._deadlines and next(iter(self._deadlines.values())) <= now:
                self._expire(self._deadlines.popitem(last=False)[0])


class Acceptor:
    """One port's handshakes. Call `close` once `run` has returned and no connection is added any more."""

    def __init__(
        self,
        opening: Opening,
        limits: ServeLimits,
        statistics: PortStatistics,
        ready: ReadySockets,
        ended: Callable[[PlainStream | TlsStream | None], None],
    ) -> None:
        """`ended` gets each connection's stream, or None if the client was too slow, evicted or rejected."""
        self.opening = opening
        self.ready = ready
        self.scheduler = HandshakeScheduler()
        self.timeouts = _Timeouts(limits.handshake_seconds, Handshake.abort)
        self.header_timeouts = _Timeouts(HEADER_SECONDS, lambda handshake: handshake.resume(TimeoutError()))
        self.half_open = HalfOpenConnections[Handshake](limits.half_open_max)
        self._limits = limits
        self._statistics = statistics
        self._ended = ended
        self._bugs, self._next_bug = trio.open_memory_channel[Exception](1)

    async def run(self) -> None:
        """Runs the steps and timeouts until cancelled. Raises a handshake's unexpected exception."""
        # Closing empties the queue, for which the scheduler's thread would otherwise delay the cancellation.
        async with trio.open_nursery() as nursery:
            with closing(self):
                nursery.start_soon(self.timeouts.run)
                nursery.start_soon(self.header_timeouts.run)
                nursery.start_soon(self.scheduler.run, self.ready.traffic)
                raise await self._next_bug.receive()

    def add(self, plain: PlainStream) -> None:
        """Starts the handshake of a connection that `statistics` already counts."""
        if self.opening.tls is None and self.opening.prepare is None:
            self._ended(plain)
            return
        is_nearly_full = self._limits.connections_max - self._statistics.connections < HALF_OPEN_WHEN_FULL
        if is_nearly_full and len(self.half_open) >= HALF_OPEN_WHEN_FULL:
            self.half_open.evict()
        handshake = Handshake(self, plain)
        self.half_open.add(handshake)
        self.timeouts.start(handshake)
        self._count_half_open()
        handshake.resume()

    def end(self, handshake: Handshake, stream: PlainStream | TlsStream | None) -> None:
        self.timeouts.stop(handshake)
        self.half_open.discard(handshake)
        self._count_half_open()
        if stream is None:
            self._statistics.handshakes_failed += 1
        self._ended(stream)

    def report(self, bug: Exception) -> None:
        """Makes `run` raise the exception, unless it has an earlier one."""
        if not self._bugs.statistics().current_buffer_used:
            self._bugs.send_nowait(bug)

    def close(self) -> None:
        """Closes the connections whose handshake hasn't finished."""
        for handshake in list(self.half_open):
            handshake.abort()

    def _count_half_open(self) -> None:
        self._statistics.half_open, self._statistics.evicted = len(self.half_open), self.half_open.evicted


class Handshake:
    """One connection, from its acceptance until its stream is ready for the handler."""

    __slots__ = ("_acceptor", "_may_read", "_waits", "_watched", "plain", "source")

    def __init__(self, acceptor: Acceptor, plain: PlainStream) -> None:
        self.plain = plain
        self.source = source_of(plain.peer_address)
        self._acceptor = acceptor
        self._may_read = True
        """Whether to try the next read without waiting. A new client's first bytes have usually arrived already."""
        self._watched = False
        self._waits = self._open()

    def resume(self, error: Exception | None = None) -> None:
        """Continues until the next wait. `error` is raised at the present one."""
        if self.plain.is_closed:  # It was aborted while its step ran in the thread.
            return
        self._stop_watching()
        try:
            if error is None:
                next(self._waits)
            else:
                self._waits.throw(error)
        except StopIteration as done:
            self._acceptor.end(self, done.value)
        except ssl.SSLError, trio.BrokenResourceError, CertificateRefused:
            self.abort()
        except Exception as bug:  # noqa: BLE001  # The caller may be trio's own task, which mustn't fail.
            self.abort()
            self._acceptor.report(bug)

    def abort(self) -> None:
        """Closes the connection. This leaves OpenSSL's state alone, which the thread may be using."""
        self._stop_watching()
        self._waits.close()
        self.plain.close()
        self._acceptor.end(self, None)

    def receive(self, count_max: int, flags: int = 0) -> Waits[bytes]:
        """Returns b"" at the end of the stream. Each read waits for its turn, except the first and one after `peek`."""
        while True:
            if not self._may_read:
                self._watch(select.POLLIN)
                yield
            self._may_read = False
            if (content := self.plain.receive_now(count_max, flags)) is not None:
                return content

    def peek(self, count_max: int) -> Waits[bytes]:
        """Like `receive`, but leaves the bytes to be received again."""
        content = yield from self.receive(count_max, socket.MSG_PEEK)
        self._may_read = True
        return content

    def within_header_timeout[T](self, waits: Waits[T]) -> Waits[T]:
        """Raises `TimeoutError` after `HEADER_SECONDS`."""
        self._acceptor.header_timeouts.start(self)
        try:
            return (yield from waits)
        finally:
            self._acceptor.header_timeouts.stop(self)

    def _open(self) -> Waits[PlainStream | TlsStream]:
        opening = self._acceptor.opening
        if opening.prepare is not None:
            address = self.plain.peer_address
            yield from opening.prepare(self)
            if self.plain.peer_address != address:  # A PROXY header names the real source.
                self.source = source_of(self.plain.peer_address)
                self._acceptor.half_open.add(self)
        if opening.tls is None:
            return self.plain
        received = yield from self._receive_tls()
        context, short_steps = opening.tls.for_hello(received)
        shown, stream = opening.tls.certificate(), TlsStream(self.plain, context)
        for number in count(1):
            is_small = stream.feed(received) <= SHORT_STEP_BYTES_MAX
            try:
                if is_small and number > 1 and stream.awaits_only_finished():
                    stream.step()  # It costs no more than reading a request.
                else:
                    yield from self._queue_step(stream, number, is_small=is_small, is_short=number <= short_steps)
            except ssl.SSLError:
                self.plain.send_last(stream.take_output())  # The alert.
                raise
            output = stream.take_output()
            while output and (output := output[self.plain.send_some(output) :]):
                self._watch(select.POLLOUT)
                yield
            if stream.is_established:
                break
            received = yield from self._receive_tls()
        stream.identify_peer()
        if opening.needs_current_certificate and opening.tls.certificate() != shown:
            raise trio.BrokenResourceError("the certificate was renewed during the handshake")
        return stream

    def _receive_tls(self) -> Waits[bytes]:
        if received := (yield from self.receive(SOCKET_READ_BYTES)):
            return received
        raise trio.BrokenResourceError("the other side hung up during the TLS handshake")

    def _queue_step(self, stream: TlsStream, number: int, *, is_small: bool, is_short: bool) -> Waits[None]:
        acceptor = self._acceptor
        queue = acceptor.scheduler.short if is_small and is_short else acceptor.scheduler.long
        queue.put(self.source, stream.step, self.resume, has_begun=number > 1)
        is_hello = is_small and number == 1
        if is_hello:
            acceptor.half_open.note_queued(self)
        try:
            yield
        except GeneratorExit:
            queue.withdraw(self.source, stream.step)
            raise
        if is_hello:
            acceptor.half_open.add(self)
            acceptor.timeouts.start(self)  # Or a long queue would let no handshake finish.

    def _watch(self, events: int) -> None:
        try:
            self._acceptor.ready.watch(self.plain.fileno(), self.resume, None, events)
        except OSError as error:
            raise trio.BrokenResourceError(f"waiting failed: {error.strerror}") from error
        self._watched = True

    def _stop_watching(self) -> None:
        if self._watched:
            self._watched = False
            self._acceptor.ready.forget(self.plain.fileno())
