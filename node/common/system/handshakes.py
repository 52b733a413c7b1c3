"""Shares a port's capacity for TLS handshakes between source addresses (decisions/tls-streams.md).

The client chooses what a handshake costs the server, by its key exchange group and its certificates, and it needs no
credentials to do so. So only steps that are known to be short run on the event loop, for a bounded share of its time.
All others run in a thread, where OpenSSL releases the GIL.

A connection that waits for its turn with a ClientHello of up to 4 KiB takes about 17 KiB of memory. It counts towards
the port's limit on all connections, but not towards the limit on half-open connections.
"""

import operator
import threading
from collections import OrderedDict
from collections.abc import Callable, Iterator
from functools import lru_cache
from ipaddress import ip_network
from math import inf
from time import monotonic, thread_time
from typing import Final, Protocol

import trio

from keycluster.node.common.system.ready_sockets import Traffic

SHORT_STEP_BYTES_MAX: Final = 4_096
"""No step with more input is short: parsing a hello of 64 KiB can take 10 ms. One with ML-KEM-768 has under 2 KiB."""
TURN_SECONDS: Final = 0.001
"""The CPU time after which no further step starts in one turn of the event loop."""
LOOP_SHARE: Final = 0.1
"""The fraction of the event loop's time that steps get while established connections are in use. Accepting a
connection, serving its first request and closing it take about three times as much again."""
BURST_SECONDS: Final = 0.002
"""The CPU time that steps may take beyond their share, so that a single handshake never waits."""
IN_USE_SECONDS: Final = 1.0
"""Established connections count as in use for this long after a read, so that a light load is protected too."""
BACKLOG_SECONDS: Final = 1.0
"""Once a source's oldest step has waited this long, its newest goes first. Under a lasting overload, the clients of the
oldest would all have given up by their turn."""
SOURCES_REMEMBERED: Final = 4_096
"""The most sources whose CPU time is remembered. Beyond it, the one that was served longest ago is forgotten."""
IPV6_PREFIX_BITS: Final = 64
"""One machine usually gets a whole network of this size."""

Step = Callable[[], None]
"""Processes the received part of a handshake."""
Resume = Callable[[Exception | None], None]
"""Is called on the event loop after a step, with its exception if it has failed."""


def source_of(address: str) -> str:
    """Returns the IPv4 address or the IPv6 network of a `host:port`."""
    host = address.rpartition(":")[0]
    return _network_of(host) if host.startswith("[") else host


@lru_cache(maxsize=SOURCES_REMEMBERED)
def _network_of(host: str) -> str:
    return str(ip_network((host[1:-1].partition("%")[0], IPV6_PREFIX_BITS), strict=False))


class HalfOpen(Protocol):
    """A connection whose handshake hasn't finished."""

    source: str

    def abort(self) -> None: ...


class _BySource[T: HalfOpen]:
    """A set of connections, grouped by source."""

    def __init__(self) -> None:
        self.sources: dict[T, str] = {}
        self._groups: dict[str, dict[T, None]] = {}  # Each in order of arrival.

    def add(self, connection: T) -> None:
        self.sources[connection] = connection.source
        self._groups.setdefault(connection.source, {})[connection] = None

    def discard(self, connection: T) -> None:
        source = self.sources.pop(connection, None)
        if source is not None:
            del self._groups[source][connection]
            if not self._groups[source]:
                del self._groups[source]

    def oldest_of_largest_source(self) -> T:
        largest = max(self._groups.values(), key=len)
        return next(iter(largest))


class HalfOpenConnections[T: HalfOpen]:
    """A port's connections whose handshake hasn't finished. The source that has the most loses its oldest first."""

    def __init__(self, limit: int) -> None:
        """`limit` spares the connections whose hello is queued, because their delay is the server's."""
        self.evicted = 0
        self._limit = limit
        self._all = _BySource[T]()
        self._limited = _BySource[T]()

    def __len__(self) -> int:
        return len(self._all.sources)

    def __iter__(self) -> Iterator[T]:
        return iter(self._all.sources)

    def add(self, connection: T) -> None:
        """Adds a connection, or moves it to the end of the source that it has now."""
        if connection in self._all.sources:
            self.discard(connection)
        if len(self._limited.sources) >= self._limit:
            self._evict(self._limited)
        self._all.add(connection)
        self._limited.add(connection)

    def note_queued(self, connection: T) -> None:
        """Exempts a connection from the limit until it is added again."""
        self._limited.discard(connection)

    def discard(self, connection: T) -> None:
        self._all.discard(connection)
        self._limited.discard(connection)

    def evict(self) -> None:
        """Closes one connection, whether its hello is queued or not."""
        self._evict(self._all)

    def _evict(self, among: _BySource[T]) -> None:
        connection = among.oldest_of_largest_source()
        self.discard(connection)
        self.evicted += 1
        connection.abort()


class HandshakeScheduler:
    """Runs the steps of one port's handshakes. Callers pass them to the queue `short` or `long`."""

    def __init__(self) -> None:
        self.short = StepQueue()
        self.long = StepQueue()

    async def run(self, traffic: Traffic) -> None:
        """Serves both queues until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._run_in_thread)
            await self._run_on_loop(traffic)

    async def _run_on_loop(self, traffic: Traffic) -> None:
        paid_at, used_at, reads = -inf, -inf, 0
        while True:
            await self.short.wait_for_steps()
            spent = 0.0
            while spent < TURN_SECONDS and (seconds := self.short.run_next(operator.call)) is not None:
                spent += seconds
            now = trio.current_time()
            paid_at = max(paid_at, now - BURST_SECONDS / LOOP_SHARE) + spent / LOOP_SHARE
            if reads != traffic.reads[0]:
                reads, used_at = traffic.reads[0], now
            if now - used_at > IN_USE_SECONDS:
                paid_at = min(paid_at, now)  # Nobody else wanted the time.
            if paid_at > now:
                await trio.sleep_until(paid_at)

    async def _run_in_thread(self) -> None:
        token = trio.lowlevel.current_trio_token()
        limiter = trio.CapacityLimiter(1)  # Other threads mustn't delay this one, nor the other way round.

        def drain() -> None:
            while self.long.run_next(token.run_sync_soon) is not None:
                pass

        while True:
            await self.long.wait_for_steps()
            await trio.to_thread.run_sync(drain, thread_name="TLS handshakes", limiter=limiter)


class StepQueue:
    """Handshake steps that wait to be run. The source that has used the least CPU time goes next.

    This is start-time fair queueing: a source that was idle starts level with the one that was served last, so it can't
    save up time. One thread at a time may call `run_next`.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._waiting: dict[str, OrderedDict[Step, tuple[Resume, float]]] = {}
        """Each source's steps, with the time at which they become a backlog."""
        self._used: dict[str, float] = {}  # Only `run_next` touches this and `_level`.
        self._level = 0.0
        self._runner = trio.lowlevel.ParkingLot()

    def put(self, source: str, step: Step, resume: Resume, *, has_begun: bool = False) -> None:
        """Queues a step. A handshake that `has_begun` goes before the source's others, so that an overloaded port still
        finishes some."""
        with self._lock:
            steps = self._waiting.setdefault(source, OrderedDict())
            steps[step] = resume, inf if has_begun else monotonic() + BACKLOG_SECONDS
            steps.move_to_end(step, last=not has_begun)
        if self._runner:
            self._runner.unpark()

    def withdraw(self, source: str, step: Step) -> None:
        """Removes a step. If it has started already, its `resume` is still called."""
        with self._lock:
            self._take(source, step)

    async def wait_for_steps(self) -> None:
        """Returns in a later turn of the event loop, once there are steps."""
        if self._waiting:
            await trio.lowlevel.checkpoint()
        else:
            await self._runner.park()

    def run_next(self, call_on_loop: Callable[[Resume, Exception | None], None]) -> float | None:
        """Runs one step and resumes its handshake. Returns the step's CPU time, or None if none waits."""
        with self._lock:
            if not self._waiting:
                return None
            source = min(self._waiting, key=self._start_of)
            steps = self._waiting[source]
            step, (resume, backlog_at) = next(iter(steps.items()))
            if monotonic() > backlog_at:
                step, (resume, _) = next(reversed(steps.items()))
            self._take(source, step)
        began = thread_time()
        try:
            step()
        except Exception as error:  # noqa: BLE001  # It belongs to the handshake.
            seconds = thread_time() - began
            call_on_loop(resume, error)
        else:
            seconds = thread_time() - began
            call_on_loop(resume, None)
        self._charge(source, seconds)
        return seconds

    def _take(self, source: str, step: Step) -> None:
        steps = self._waiting.get(source)
        if steps is not None and steps.pop(step, None) is not None and not steps:
            del self._waiting[source]

    def _start_of(self, source: str) -> float:
        return max(self._used.get(source, 0.0), self._level)

    def _charge(self, source: str, seconds: float) -> None:
        self._level = self._start_of(source)
        self._used.pop(source, None)
        self._used[source] = self._level + seconds
        if len(self._used) > SOURCES_REMEMBERED:
            del self._used[next(iter(self._used))]
