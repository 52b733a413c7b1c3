"""A node is a tree of supervised actors on trio (design.md, "Actors").

An actor's logic is a plain class; this module keeps it running. Actors start one after the other, each once the one
before it has reported that it is ready. They stop in reverse order.

When an actor fails, its spec decides. `RESTART` restarts it with back-off (maintenance, for example). `STOP_NODE` ends
the node: an actor that holds state could serve something wrong if it went on. Some errors end the node in any actor,
because a retry can't help: reading a damaged store again doesn't repair it.

No actor outlives the supervisor's nursery.
"""

from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from enum import StrEnum
from typing import Generic, TypeVar

import structlog
import trio

M = TypeVar("M")

RESTART_FIRST_S = 0.05  # Too short for a person to notice, long enough that an actor that always fails burns no core.
RESTART_LONGEST_S = 5.0
HEALTHY_AFTER_S = 10.0  # An actor that ran this long starts over with the shortest back-off.
STOP_DEADLINE_S = 5.0  # How long `stop` waits for a cancelled actor before it goes on to the next one.

log = structlog.get_logger(__name__)


def next_look(every_s: float) -> float:
    """When an actor looks next that does so at this interval, on trio's clock.

    All that are due wake the process together: waking up costs an idle node more than the looks.
    """
    return (trio.current_time() // every_s + 1) * every_s


class MailboxFull(Exception):
    """The actor is behind. The sender has to drop the message or answer its own caller with a throttling error."""


class Mailbox(Generic[M]):
    """A bounded queue into one actor. `tell` never waits. Only the actor itself calls `take_all`."""

    def __init__(self, *, capacity: int) -> None:
        self._capacity = capacity
        self._messages: deque[M] = deque()
        self._waiting = trio.Event()

    def __len__(self) -> int:
        return len(self._messages)

    def tell(self, message: M) -> None:
        """Raises MailboxFull at capacity."""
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


class PendingReply(Generic[M]):
    """The answer to one question: the actor sets it once, and the task that asked waits for it."""

    __slots__ = ("_answer", "_answered")

    def __init__(self) -> None:
        self._answered = trio.Event()
        self._answer: M | None = None

    def answer(self, value: M) -> None:
        """Sets the answer. Only the first one counts, because a forwarded command may be answered twice."""
        if not self._answered.is_set():
            self._answer = value
            self._answered.set()

    async def wait(self) -> M:
        await self._answered.wait()
        return self._answer  # type: ignore[return-value]  # Set together with the event; M itself may be None.


class OnFailure(StrEnum):
    """What the supervisor does when an actor ends with an exception."""

    RESTART = "restart"
    STOP_NODE = "stop node"


@dataclass(frozen=True, slots=True)
class ActorSpec:
    """`run` calls `task_status.started()` once the actor is ready, and then runs until it is cancelled.

    If `run` returns by itself, the actor has ended and isn't restarted.
    """

    name: str
    run: Callable[..., Awaitable[None]]
    on_failure: OnFailure


class Supervisor:
    """Starts actors in order, handles their failures as their specs say, and stops them in reverse order."""

    def __init__(self, nursery: trio.Nursery, *, fatal: tuple[type[Exception], ...] = ()) -> None:
        """`fatal`: exceptions that end the node whatever the actor's spec says."""
        self._nursery = nursery
        self._fatal = fatal
        self._running: list[tuple[ActorSpec, trio.CancelScope, trio.Event]] = []
        self.restarts = 0

    async def start(self, spec: ActorSpec) -> None:
        """Returns once the actor has reported that it is ready."""
        scope = trio.CancelScope()
        ended = trio.Event()
        await self._nursery.start(self._supervise, spec, scope, ended)
        self._running.append((spec, scope, ended))

    async def stop(self) -> None:
        """Cancels the actors one after the other, the last started first, and waits for each to end.

        After `STOP_DEADLINE_S` it logs a warning and goes on to the next actor.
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
        pause = RESTART_FIRST_S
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
                        pause = RESTART_FIRST_S
                    self.restarts += 1
                    await trio.sleep(pause)
                    pause = min(pause * 2, RESTART_LONGEST_S)
        finally:
            ended.set()

    def _is_fatal(self, error: Exception) -> bool:
        if isinstance(error, ExceptionGroup):
            return error.subgroup(self._fatal) is not None
        return isinstance(error, self._fatal)


class _OnceStatus:
    """A task status that a restarted actor may report to again. Trio allows one report, and only the first matters."""

    def __init__(self, status: trio.TaskStatus[None]) -> None:
        self._status = status
        self._reported = False

    def started(self, value: None = None) -> None:
        if not self._reported:
            self._reported = True
            self._status.started(value)


def describe(error: BaseException) -> str:
    """Describes an exception in one line for the log: its type and message, without a traceback.

    For an exception group it lists the exceptions inside, and equal ones only once.
    """
    if isinstance(error, BaseExceptionGroup):
        return "; ".join(dict.fromkeys(describe(inner) for inner in error.exceptions))
    text = str(error).replace("\n", " ")
    return f"{type(error).__name__}: {text}" if text else type(error).__name__
