"""What both APIs do alike on a connection: read, work in turn, wait at the gate, write, and read again.

None of these takes a step of the connection's task, which would cost more than most requests. The port's task hands
over what it has read, and the work is done there too, or by whoever drives the scheduler. Answers are written by the
task that has synced their records. So the methods of a conversation run in other tasks than its own, and must not wait.
What they raise, `listen` raises in the connection's task.

Nothing more is read until what was read is answered. So a client that reads no answers can't have more made.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable
from functools import partial
from typing import TypeVarTuple

import trio

from keycluster.cluster.environment import ByteStream, SendRest
from keycluster.node.api.connections import ConnectionDeadlines
from keycluster.node.api.fair_scheduler import FairScheduler
from keycluster.node.api.limits import READ_BYTES, ServerLimits
from keycluster.node.audit.gate import Leave, Released

Arguments = TypeVarTuple("Arguments")


class ConnectionHandler(ABC):
    """A server's side of one connection. Tasks that it starts go into `nursery`."""

    def __init__(
        self, stream: ByteStream, nursery: trio.Nursery, *, scheduler: FairScheduler, limits: ServerLimits
    ) -> None:
        self.deadlines = ConnectionDeadlines()
        self.is_busy = False
        self._stream = stream
        self._nursery = nursery
        self._scheduler = scheduler
        self._limits = limits
        self._line = ""
        """Where its requests wait for their turn: with the account's, but an operator has a line of its own."""
        self._work: Callable[[], None] | None = None
        """What `take` has left for `proceed`."""
        self._listening = trio.CancelScope()
        self._freed = trio.lowlevel.ParkingLot()
        self._is_over = False
        self._errors: list[Exception] = []

    @abstractmethod
    def take(self, content: bytes) -> None:
        """Takes what one read brought. While it has `is_busy` set, nothing more comes."""

    def proceed(self) -> None:
        work, self._work = self._work, None
        if work is not None:
            self._scheduler.run_soon(self._line, work, self._nursery)

    async def listen(self) -> None:
        """Reads until the client has closed the connection, or until `_end`. No step is taken afterwards."""
        try:
            with self._listening:
                while await self._stream.receive_each(self, READ_BYTES):
                    self.proceed()
                    if self.is_busy:
                        await self._freed.park()
        finally:
            self._is_over = True
            self._scheduler.withdraw(self._line, self._nursery)
            if self._errors:  # Also when cancelled: it may be one that stops the node.
                raise self._errors.pop()

    def _free(self) -> None:
        """What was read is answered."""
        self.is_busy = False
        if self._freed:
            self._freed.unpark()

    def _end(self) -> None:
        self._is_over = True
        self._listening.cancel()

    def _in_turn(self, work: Callable[[*Arguments], None], *arguments: *Arguments) -> None:
        """For `take`: has the work done when its turn comes. `_free` or `_end` must follow."""
        self.is_busy = True
        self._work = partial(self._step, work, *arguments)

    def _later(self, send: Callable[[*Arguments, Released], None], *arguments: *Arguments) -> Leave:
        """For the gate: `send` gets the arguments, and then the answers."""
        return lambda released: self._step(send, *arguments, released)

    def _step(self, work: Callable[[*Arguments], None], *arguments: *Arguments) -> None:
        """Does the work in whichever task this is, unless the conversation is over."""
        if self._is_over:
            return
        try:
            work(*arguments)
        except Exception as error:  # noqa: BLE001  # It isn't this task's.
            self._errors.append(error)
            self._end()

    def _write(self, content: bytes, then: Callable[[], None]) -> None:
        """Calls `then` once the system has taken all of it. Usually that is at once."""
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
