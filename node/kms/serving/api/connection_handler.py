"""The connection loop shared by both APIs: read, schedule the work, wait for the audit records to reach the disk,
write, and read again.

None of these steps wakes the connection's task, which would cost more than most requests do. The task that polls the
port's sockets passes in the bytes that it has read, and the work runs either in that task or in the one that is running
the scheduler's queued work. Responses are written by the task that synced their audit records. So a
`ConnectionHandler`'s methods run in other tasks and must not wait. Their exceptions are re-raised by `listen` in the
connection's task.

Nothing more is read until the requests already read have been responded to. This provides backpressure against a client
that doesn't read its responses.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable
from functools import partial

import trio

from keycluster.cluster.environment import ByteStream, SendRest
from keycluster.node.common.server_limits import READ_BYTES, ServerLimits
from keycluster.node.kms.audit.gate import Leave, Released
from keycluster.node.kms.serving.api.connections import ConnectionDeadlines
from keycluster.node.kms.serving.api.fair_scheduler import FairScheduler


class ConnectionHandler(ABC):
    """Base class for the server's side of one connection. It starts its tasks in `nursery`."""

    def __init__(
        self, stream: ByteStream, nursery: trio.Nursery, *, scheduler: FairScheduler, limits: ServerLimits
    ) -> None:
        self.deadlines = ConnectionDeadlines(nursery.cancel_scope)
        self.is_busy = False
        self._stream = stream
        self._nursery = nursery
        self._scheduler = scheduler
        self._limits = limits
        self._line = ""
        """The scheduler queue for this connection's requests: the account's, or a separate one for an operator."""
        self._work: Callable[[], None] | None = None
        """Work that `take` has prepared, and that `proceed` will pass to the scheduler."""
        self._listening = trio.CancelScope()
        self._freed = trio.lowlevel.ParkingLot()
        self._is_over = False
        self._errors: list[Exception] = []

    @abstractmethod
    def take(self, content: bytes) -> None:
        """Handles the bytes from one socket read. It isn't called again while `is_busy` is set."""

    def proceed(self) -> None:
        work, self._work = self._work, None
        if work is not None:
            self._scheduler.run_soon(self._line, work, self._nursery)

    async def listen(self) -> None:
        """Reads until the client closes the connection or `_end` is called. No work runs afterwards."""
        try:
            with self._listening:
                while await self._stream.receive_each(self, READ_BYTES):
                    self.proceed()
                    if self.is_busy:
                        await self._freed.park()
        finally:
            self._is_over = True
            self._scheduler.withdraw(self._line, self._nursery)
            if self._errors:  # Raise even if cancelled: the error may be one that stops the node.
                raise self._errors.pop()

    def _free(self) -> None:
        """Resumes reading, once the requests read so far have been responded to."""
        self.is_busy = False
        if self._freed:
            self._freed.unpark()

    def _end(self) -> None:
        self._is_over = True
        self._listening.cancel()

    def _in_turn[*Arguments](self, work: Callable[[*Arguments], None], *arguments: *Arguments) -> None:
        """Sets the work that `proceed` will schedule, and pauses reading until `_free` or `_end` is called. Call it
        from `take`."""
        self.is_busy = True
        self._work = partial(self._step, work, *arguments)

    def _later[*Arguments](self, send: Callable[[*Arguments, Released], None], *arguments: *Arguments) -> Leave:
        """Returns a callback for when the responses' audit records are on disk. It calls `send` with `arguments` and
        the responses."""
        return lambda released: self._step(send, *arguments, released)

    def _step[*Arguments](self, work: Callable[[*Arguments], None], *arguments: *Arguments) -> None:
        """Runs `work` in the current task, unless the connection is closed. Exceptions are passed to `listen`."""
        if self._is_over:
            return
        try:
            work(*arguments)
        except Exception as error:  # noqa: BLE001  # The error belongs to the connection's task.
            self._errors.append(error)
            self._end()

    def _write(self, content: bytes, then: Callable[[], None]) -> None:
        """Writes `content`, and calls `then` once the kernel has accepted all of it, usually immediately."""
        rest = self._stream.send_now(content)
        if rest is None:
            then()
        else:
            self.deadlines.write_within(self._limits.write_seconds)
            self._nursery.start_soon(self._write_rest, rest, then)

    async def _write_rest(self, rest: SendRest, then: Callable[[], None]) -> None:
        await rest()
        self.deadlines.written()
        self._step(then)
