"""An authenticated, pipelined connection to one node.

Callers add their calls to a queue and wait. One task batches queued calls into frames, one matches responses to calls
by number, and one checks deadlines and liveness. There is no lock and no task per call: 64 concurrent callers produce
one frame.

- A call completes exactly once: with its response, at its deadline, or when the connection is lost.
- An abandoned call keeps its number and counts as in flight until its response arrives or the connection closes,
  because the node is still working on it.
- After a call has timed out in flight, calls that are still queued shortly before their deadlines fail without being
  sent, until the connection is idle. Otherwise, in a lasting overload, every call would be sent too late.
- If a node is silent while requests are unanswered, the client pings it, and drops the connection if there is no
  response. So a stopped process or a dropped route costs 1.5 seconds, not a whole timeout.
"""

import contextlib
import math
from collections import deque

import anyio
from msgspec import Raw, Struct

from keycluster.client.environment import Stream
from keycluster.client.errors import DeadlineExceeded
from keycluster.client.runtime import Runtime, Waiter
from keycluster.client.transport import StreamBroken
from keycluster.cluster.marks import Mark
from keycluster.cluster.wire.frames import (
    DEADLINE_MS_MAX,
    FRAME_BYTES_MAX,
    REQUESTS_PER_BATCH,
    FrameMalformed,
    FrameSplitter,
    Reply,
    Request,
    Welcome,
    decode_failure,
    decode_replies,
    encode_requests,
)

_LOST_UNANSWERED = Mark("a connection is lost before the answer to a call", within=("region",))

REQUEST_OVERHEAD_BYTES = 128  # Number, operation, deadline and request id, and the frame's own few bytes.
WATCH_SECONDS = 0.5  # A node that is silent for this long is pinged.
SILENCE_SECONDS_MAX = 1.0  # Ping timeout. With less, a garbage collection pause would look like a crash.
SECOND_LOOK_SECONDS = 0.05  # Lets the reader process data that arrived while the event loop was blocked.
REST_SECONDS_PER_CALL = 2e-6  # Between checks of all deadlines, which would otherwise fill an overloaded client's time.
ROUND_TRIPS_NEEDED = 1.5  # In an overload, a queued call is sent only if it has this much time left.
OVERLOAD_ROUND_TRIPS = 20  # The time for which an overload is assumed after a call has timed out in flight.
SIGN_OF_LIFE = "NodeStatus"  # The ping. Every node responds immediately, and an error response counts too.
_NUMBER_MAX = 2**32 - 1
_EMPTY = Raw(b"\x80")  # An empty map.


class ConnectionLost(Exception):
    """The connection closed before the response arrived. If `was_sent`, the request may have been executed."""

    def __init__(self, reason: str, *, was_sent: bool) -> None:
        super().__init__(reason)
        self.was_sent = was_sent


class NotSentInTime(DeadlineExceeded):
    """A call was still queued when too little of its time was left."""


class _PendingCall(Struct, eq=False):
    operation: str
    body: Raw
    request_id: bytes | None
    deadline: float
    done: Waiter
    number: int = 0  # 0 while the call waits in the queue.
    ended: bool = False
    reply: Reply[Raw] | None = None
    failure: Exception | None = None

    def fail(self, failure: Exception) -> None:
        self.failure = failure
        self.ended = True
        self.done.set()

    def time_out(self) -> None:
        if self.number:
            self.fail(DeadlineExceeded(f"no response to {self.operation} within the timeout"))
        else:
            self.fail(NotSentInTime(f"{self.operation} could not be sent within the timeout"))


class Connection:
    """Multiplexes calls over one stream. While `run` is running, any number of tasks may call `ask`."""

    def __init__(self, stream: Stream, welcome: Welcome, runtime: Runtime, *, in_flight_max: int) -> None:
        self.request_bytes_max = min(welcome.frame_bytes_max, FRAME_BYTES_MAX) - REQUEST_OVERHEAD_BYTES
        self.ended_while_idle = False
        """Whether the node closed the connection while no call was waiting, which is not a failure."""
        self._in_flight_max = max(1, min(in_flight_max, welcome.requests_in_flight_max))
        self._stream = stream
        self._now = runtime.now
        self._new_waiter = runtime.new_waiter
        self._queue: deque[_PendingCall] = deque()
        self._in_flight: dict[int, _PendingCall | None] = {}  # None: abandoned, but its response is still due.
        self._last_number = 0
        self._timed: tuple[int, float] | None = None  # The number and send time of one request in flight.
        self._round_trip = 0.0  # The seconds that the last timed request took.
        self._missed_at = -math.inf  # When a call last timed out in flight, while others were queued.
        self._wake = runtime.new_waiter()
        self._writer_waits = False  # Whether `_write` waits for `_wake`.
        self._watch_at = math.inf
        self._watch_scope = anyio.CancelScope()
        self._heard_at = runtime.now()
        self._ping_sent_at: float | None = None
        self._suspected_at = math.inf  # When the ping was first found overdue.
        self.is_open = True
        self._lost = ""  # Why the connection ended.
        self._scope = anyio.CancelScope()

    @property
    def in_flight(self) -> int:
        """The number of requests without a response, including abandoned ones."""
        return len(self._in_flight)

    @property
    def queued(self) -> int:
        """The number of calls waiting to be sent."""
        return len(self._queue)

    async def ask(self, operation: str, body: Raw, *, request_id: bytes | None, deadline: float) -> Reply[Raw]:
        """Sends one request and returns its response. `deadline` is a time on the event loop's clock.

        Raises `ConnectionLost` or `DeadlineExceeded`. If the caller is cancelled, a late response is discarded.
        """
        if not self.is_open:
            raise ConnectionLost(self._lost, was_sent=False)
        call = _PendingCall(operation, body, request_id, deadline, self._new_waiter())
        if not (self._in_flight or self._queue):  # Any overload is over, and its round trip is outdated.
            self._missed_at = -math.inf
        self._queue.append(call)
        if self._writer_waits:
            self._wake_writer()
        if deadline < self._watch_at:
            self._watch_until(deadline)
        try:
            await call.done.wait()
        finally:
            if not call.ended:
                self._give_up(call)
        if call.reply is None:
            raise call.failure or ConnectionLost("the connection closed", was_sent=True)
        return call.reply

    async def run(self) -> None:
        """Runs until the connection breaks, is closed or is cancelled. Then fails pending calls and closes the
        stream."""
        try:
            with self._scope:
                async with anyio.create_task_group() as group:
                    group.start_soon(self._write)
                    group.start_soon(self._watch)
                    await self._read()
        finally:
            self._lose("the client closed the connection")
            for call in [*self._in_flight.values(), *self._queue]:
                if call is not None and not call.ended:
                    if call.number > 0:
                        _LOST_UNANSWERED.hit()
                    call.fail(ConnectionLost(self._lost, was_sent=call.number > 0))
            self._in_flight.clear()
            self._queue.clear()
            await self._stream.aclose()

    def close(self) -> None:
        """Makes `run` return."""
        self._lose("the client closed the connection")

    def _lose(self, reason: str) -> None:
        if self.is_open:
            self.is_open = False
            self._lost = reason
            self._scope.cancel()

    # Writing.

    def _wake_writer(self) -> None:
        self._writer_waits = False
        self._wake.set()

    async def _write(self) -> None:
        try:
            while True:
                self._buffer_frame()
                if self._stream.has_output:
                    await self._stream.flush()
                else:
                    self._wake = self._new_waiter()
                    self._writer_waits = True
                    await self._wake.wait()
        except StreamBroken as error:
            self._lose(str(error))

    def _buffer_frame(self) -> bool:
        """Passes a frame of queued calls to the stream. Returns False if none may be sent. Raises `StreamBroken`."""
        # Once the node has said that it is closing, a write that was sent would only have an unknown outcome.
        if requests := self._next_batch() if self.is_open else []:
            self._stream.write_nowait(encode_requests(requests))
        return bool(requests)

    def _next_batch(self) -> list[Request[Raw]]:
        """Takes the next frame's requests from the queue, within the limits on count, bytes and requests in flight."""
        requests: list[Request[Raw]] = []
        queue, in_flight, now = self._queue, self._in_flight, self._now()
        bytes_left = self.request_bytes_max + REQUEST_OVERHEAD_BYTES
        free = self._in_flight_max - len(in_flight)
        room = min(REQUESTS_PER_BATCH, free)
        is_overloaded = len(queue) > free and now - self._missed_at < OVERLOAD_ROUND_TRIPS * self._round_trip
        too_late = now + ROUND_TRIPS_NEEDED * self._round_trip if is_overloaded else now
        while queue and len(requests) < room:
            call = queue[0]
            if call.ended:
                queue.popleft()
                continue
            bytes_left -= len(call.body) + REQUEST_OVERHEAD_BYTES
            if bytes_left < 0:
                break
            queue.popleft()
            if call.deadline <= too_late:  # In an overload or after a suspension. A late write could undo a newer one.
                call.time_out()
                continue
            call.number = number = self._next_number()
            in_flight[number] = call
            # At least 1, even if less than a millisecond is left: the node refuses 0 as malformed.
            deadline_ms = min(max(int((call.deadline - now) * 1000), 1), DEADLINE_MS_MAX)
            requests.append(Request(number, call.operation, deadline_ms, call.request_id, call.body))
        if requests and self._timed is None:
            self._timed = requests[-1].id, now
        return requests

    def _next_number(self) -> int:
        number = self._last_number + 1
        while number > _NUMBER_MAX or number in self._in_flight:
            number = number % _NUMBER_MAX + 1
        self._last_number = number
        return number

    def _give_up(self, call: _PendingCall) -> None:
        call.ended = True
        if call.number in self._in_flight:
            self._in_flight[call.number] = None
        elif call.number == 0:  # Still queued. Removed now, since the queue may not move while the node is silent.
            with contextlib.suppress(ValueError):
                self._queue.remove(call)

    # Reading.

    async def _read(self) -> None:
        splitter = FrameSplitter(FRAME_BYTES_MAX)
        try:
            while content := await self._stream.receive():
                self._heard_at = self._now()
                self._ping_sent_at = None
                self._suspected_at = math.inf
                # Before the callers are woken, so that the node works on queued calls while they take their results.
                if self._writer_waits and (self._queue or self._stream.has_output):
                    self._wake_writer()
                for body in splitter.feed(content):
                    self._take_replies(decode_replies(body))
                if self._timed is not None and self._timed[0] not in self._in_flight:
                    self._round_trip, self._timed = self._heard_at - self._timed[1], None
                # The writer would send one frame, and the next only after all the woken callers have run.
                while self._queue and self._buffer_frame():
                    pass
            self.ended_while_idle = not (self._queue or self._in_flight or splitter.pending)
            self._lose("the node closed the connection")
        except (StreamBroken, FrameMalformed) as error:
            self._lose(str(error))

    def _take_replies(self, replies: list[Reply[Raw]]) -> None:
        in_flight = self._in_flight
        for reply in replies:
            call = in_flight.pop(reply.id, None)
            if call is not None:
                call.reply = reply
                call.ended = True
                call.done.set()
            elif reply.id == 0:
                self._lose(f"the node is closing the connection: {decode_failure(reply.body).message}")

    # Deadlines and liveness.

    def _watch_until(self, deadline: float) -> None:
        """Schedules `_watch` for this deadline, or earlier if the liveness check is due first."""
        self._watch_at = min(deadline, self._now() + WATCH_SECONDS)
        self._watch_scope.deadline = self._watch_at

    async def _watch(self) -> None:
        while True:
            with anyio.CancelScope(deadline=self._watch_at) as self._watch_scope:
                await anyio.sleep_forever()
            now = self._now()
            waiting = [call for call in [*self._in_flight.values(), *self._queue] if call is not None]
            for call in waiting:
                if call.deadline <= now and not call.ended:
                    if call.number and self._queue:
                        self._missed_at = now
                    self._give_up(call)
                    call.time_out()
            self._watch_at = math.inf
            next_deadline = min((call.deadline for call in waiting if not call.ended), default=math.inf)
            # Abandoned requests count too: calls with a short timeout all end before the silence is long enough.
            if self._in_flight or self._queue:
                rested_at = now + len(waiting) * REST_SECONDS_PER_CALL
                self._watch_at = min(max(next_deadline, rested_at), now + self._check_silence(now))

    def _check_silence(self, now: float) -> float:
        """Pings a silent node, or drops its connection. Returns the seconds until the next check.

        An application may block the event loop for longer than the ping timeout. This check then runs before the
        reader, while the response is already in the socket. So an overdue ping is checked a second time.
        """
        if self._ping_sent_at is None:
            if now - self._heard_at >= WATCH_SECONDS:
                self._ping_sent_at = now
                self._send_ping()
        elif now - self._suspected_at >= SECOND_LOOK_SECONDS:
            self._lose("the node is not responding")
        elif now - self._ping_sent_at >= SILENCE_SECONDS_MAX:
            self._suspected_at = min(self._suspected_at, now)
            return SECOND_LOOK_SECONDS
        return WATCH_SECONDS

    def _send_ping(self) -> None:
        """Sends a ping, bypassing the queue and the in-flight limit: an error response proves liveness too."""
        number = self._next_number()
        self._in_flight[number] = None
        try:
            self._stream.write_nowait(encode_requests([Request(number, SIGN_OF_LIFE, DEADLINE_MS_MAX, None, _EMPTY)]))
        except StreamBroken as error:
            self._lose(str(error))
        if self._writer_waits:
            self._wake_writer()
