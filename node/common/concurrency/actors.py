"""Supervised actors on trio. A node is a tree of them (design.md, "Actors").

An actor's logic is a plain class; this module keeps it running. Actors start in sequence, each after the previous one
has reported that it is ready, and stop in reverse order.

An actor's spec decides how a failure is handled. `RESTART` restarts it with backoff (maintenance, for example).
`STOP_NODE` stops the node, because an actor that holds state could serve wrong results if it continued. Some errors
stop the node from any actor, because a retry can't help: rereading a damaged store doesn't repair it.

No actor outlives the supervisor's nursery.
"""

from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from enum import StrEnum

import structlog
import trio

from keycluster.cluster.backoff import Backoff

RESTART_FIRST_S = 0.05  # Too short to notice, but keeps an actor that always fails from using up a core.
RESTART_LONGEST_S = 5.0
HEALTHY_AFTER_S = 10.0  # After an actor has run this long, its backoff is reset.
STOP_DEADLINE_S = 5.0  # Time that `stop` waits for a cancelled actor before moving on to the next one.

log = structlog.get_logger(__name__)


def next_look(every_s: float) -> float:
    """Returns the next multiple of `every_s` on trio's clock, as the deadline of a periodic check.

    Aligned deadlines wake the process once for all checks that are due: on an idle node, waking up costs more than the
    checks.
    """
    return (trio.current_time() // every_s + 1) * every_s


class MailboxFull(Exception):
    """The actor is overloaded. The sender must drop the message or return a throttling error to its own caller."""


class Mailbox[M]:
    """A bounded queue into one actor. `tell` never waits. Only the actor itself calls `take_all`."""

    def __init__(self, *, capacity: int) -> None:
        self._capacity = capacity
        self._messages: deque[M] = deque()
        self._waiting = trio.Event()

    def __len__(self) -> int:
        return len(self._messages)

    def tell(self, message: M) -> None:
        """Queues a message. Raises MailboxFull if the mailbox is full."""
        if len(self._messages) >= self._capacity:
            raise MailboxFull
        self._messages.append(message)
        self._waiting.set()

    async def take_all(self) -> list[M]:
        """Waits for at least one message and returns all that are queued."""
        while not self._messages:
            self._waiting = trio.Event()
            await self._waiting.wait()
        taken = list(self._messages)
        self._messages.clear()
        return taken


class PendingReply[M]:
    """A future for the response to one request: the actor sets it once, and the requesting task waits for it."""

    __slots__ = ("_answer", "_answered")

    def __init__(self) -> None:
        self._answered = trio.Event()
        self._answer: M | None = None

    def answer(self, value: M) -> None:
        """Sets the response. Later calls are ignored, because a forwarded command may get two responses."""
        if not self._answered.is_set():
            self._answer = value
            self._answered.set()

    async def wait(self) -> M:
        await self._answered.wait()
        return self._answer  # type: ignore[return-value]  # Set together with the event; M itself may be None.


class OnFailure(StrEnum):
    """The supervisor's policy for an actor that raises an exception."""

    RESTART = "restart"
    STOP_NODE = "stop node"


@dataclass(frozen=True, slots=True)
class ActorSpec:
    """Describes an actor. `run` must call `task_status.started()` once it is ready, and then run until cancelled.

    If `run` returns, the actor has finished and isn't restarted.
    """

    name: str
    run: Callable[..., Awaitable[None]]
    on_failure: OnFailure


class Supervisor:
    """Starts actors in order, handles their failures according to their specs, and stops them in reverse order."""

    def __init__(self, nursery: trio.Nursery, *, fatal: tuple[type[Exception], ...] = ()) -> None:
        """Exceptions of the `fatal` types stop the node regardless of the actor's spec."""
        self._nursery = nursery
        self._fatal = fatal
        self._running: list[tuple[ActorSpec, trio.CancelScope, trio.Event]] = []
        self.restarts = 0

    async def start(self, spec: ActorSpec) -> None:
        """Starts an actor and returns once it has reported that it is ready."""
        scope = trio.CancelScope()
        ended = trio.Event()
        await self._nursery.start(self._supervise, spec, scope, ended)
        self._running.append((spec, scope, ended))

    async def stop(self) -> None:
        """Cancels the actors in reverse order of starting, and waits for each to exit.

        After `STOP_DEADLINE_S` it logs a warning and moves on to the next actor.
        """
        with trio.CancelScope(shield=True):
            while self._running:
                spec, scope, ended = self._running.pop()
                scope.cancel()
                with trio.move_on_after(STOP_DEADLINE_S):
                    await ended.wait()
                if not ended.is_set():
                    log.warning("actor did not stop in time", actor=spec.name)

    async def _supervise(
        self,
        spec: ActorSpec,
        scope: trio.CancelScope,
        ended: trio.Event,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        first = _OnceStatus(task_status)
        backoff = Backoff(first_s=RESTART_FIRST_S, longest_s=RESTART_LONGEST_S)
        try:
            with scope:
                while True:
                    began = trio.current_time()
                    try:
                        await spec.run(task_status=first)
                    except Exception as error:
                        if spec.on_failure is OnFailure.STOP_NODE or self._is_fatal(error):
                            raise
                        log.warning("actor failed and is restarted", actor=spec.name, error=describe(error))
                    else:
                        return
                    if trio.current_time() - began > HEALTHY_AFTER_S:
                        backoff.reset()
                    self.restarts += 1
                    await trio.sleep(backoff.take())
        finally:
            ended.set()

    def _is_fatal(self, error: Exception) -> bool:
        if isinstance(error, ExceptionGroup):
            return error.subgroup(self._fatal) is not None
        return isinstance(error, self._fatal)


class _OnceStatus:
    """A task status that ignores repeated `started` calls from a restarted actor, since trio allows only one."""

    def __init__(self, status: trio.TaskStatus[None]) -> None:
        self._status = status
        self._reported = False

    def started(self, value: None = None) -> None:
        if not self._reported:
            self._reported = True
            self._status.started(value)


def describe(error: BaseException) -> str:
    """Describes an exception in one line for the log: its type and message, without a traceback.

    For an exception group, lists the exceptions inside without duplicates.
    """
    if isinstance(error, BaseExceptionGroup):
        return "; ".join(dict.fromkeys(describe(inner) for inner in error.exceptions))
    text = str(error).replace("\n", " ")
    return f"{type(error).__name__}: {text}" if text else type(error).__name__
