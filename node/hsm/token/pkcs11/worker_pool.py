"""A supervised pool of worker processes that load a PKCS #11 module.

The workers share one queue. An idle worker takes all waiting calls, up to the batch limit, so calls are batched under
load and sent immediately otherwise. A worker that dies or hangs affects only its own batch. A dead worker's batch is
retried by another worker, which is safe because all calls are repeatable. If no worker can start, calls fail
immediately with the startup error.
"""

from collections import deque
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Final

import structlog
import trio

from keycluster.cluster.backoff import Backoff
from keycluster.node.common.concurrency.actors import RESTART_FIRST_S, RESTART_LONGEST_S
from keycluster.node.common.system.helpers import KILLED_WITHIN_S
from keycluster.node.hsm.token.interface import TokenError, TokenFailed
from keycluster.node.hsm.token.pkcs11.messages import Answer, AnyCall, Open, PinRefused, Refusal, values
from keycluster.node.hsm.token.pkcs11.process import (
    ProcessEnded,
    ProcessHangs,
    WorkerProcess,
    worker_process,
)

BATCH_BYTES_MAX: Final = 256 << 10
"""Size limit of a batch with more than one call. Larger batches would leave the other workers idle."""
WAITING_MAX: Final = 4_096
"""Maximum queue length. A token that is this far behind can't respond in time."""
WAITING_SECONDS: Final = 5.0
"""Time allowed for waiting in the queue, in addition to the call's own timeout."""
TRIES: Final = 3
"""Attempts per call. A call during which this many workers die is probably the cause. Two deaths aren't enough
evidence, because two workers can die together for another reason."""
OPENING_TRIES: Final = 5
"""Attempts to open the token at startup. SoftHSM doesn't see its token while another program is logging in."""

log = structlog.get_logger(__name__)


class PendingCall:
    """A call that is queued or in flight."""

    def __init__(self, call: AnyCall) -> None:
        self.call = call
        self.size = call.weight()
        self.tries = 0
        self.is_awaited = True
        self._answered = trio.Event()
        self._answer: Answer = ()

    def answer(self, answer: Answer) -> None:
        self._answer = answer
        self._answered.set()

    def fail(self, why: str) -> None:
        self.answer([Refusal(TokenFailed.__name__, why)])

    async def wait(self) -> Answer:
        """Waits for the response. Always returns: after a timeout, the response is an error."""
        try:
            with trio.move_on_after(self.call.seconds + WAITING_SECONDS):
                await self._answered.wait()
        finally:
            self.is_awaited = False
        if not self._answered.is_set():
            self.fail("the token is too slow")
        return self._answer


class WorkerPool:
    """A pool of `count` identical worker processes."""

    def __init__(self, opening: Open, *, variables: Mapping[str, str], count: int, batches: bool) -> None:
        """Creates the pool, without starting its workers.

        If `batches` is true, a worker may take several queued calls in one batch. Pass false for a pool that runs slow
        calls, such as key generation.
        """
        self._opening = opening
        self._variables = variables
        self._count = count
        self._batches = batches
        self._waiting: deque[PendingCall] = deque()
        self._idle = trio.lowlevel.ParkingLot()
        self._processes: set[WorkerProcess] = set()
        self._may_run = trio.Event()
        self._may_run.set()
        self._is_wanted = trio.Event()
        self.trouble = ""
        """The reason why no worker can start, or ""."""
        self.model = self.serial = ""

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Runs the pool. Signals `task_status` once every worker has opened the token, or raises `TokenFailed`."""
        async with trio.open_nursery() as nursery:
            async with trio.open_nursery() as starting:
                for _ in range(self._count):
                    starting.start_soon(nursery.start, self._supervise_worker, nursery)
            task_status.started()

    async def run_on_demand(self) -> None:
        """Runs the pool, but starts its workers only when the first call is queued or `warm_up` is called.

        Unlike `run`, it doesn't raise if a worker can't open the token. The queued calls get the error instead.
        """
        await self._is_wanted.wait()
        async with trio.open_nursery() as nursery:
            for _ in range(self._count):
                nursery.start_soon(self._supervise_worker, nursery)

    def warm_up(self) -> None:
        self._is_wanted.set()

    async def ask(self, call: AnyCall) -> Sequence[bytes]:
        """Executes the call and returns the response's values. Raises `TokenError`."""
        return values(await self.put(call).wait())

    def put(self, call: AnyCall) -> PendingCall:
        """Queues the call. It always gets a response, which may be an error."""
        self._is_wanted.set()
        asked = PendingCall(call)
        if self.trouble and not self._has_open():
            asked.fail(self.trouble)
        elif len(self._waiting) >= WAITING_MAX:
            asked.fail(f"{WAITING_MAX:,} calls are already queued for the token")
        else:
            self._waiting.append(asked)
            self._idle.unpark()
        return asked

    def forget(self, name: bytes) -> None:
        """Tells all workers to drop their cached handles for this key."""
        for process in self._processes:
            process.forget(name)

    def pids(self) -> Sequence[int]:
        return sorted(process.pid for process in self._processes if process.is_open)

    @asynccontextmanager
    async def stopped(self) -> AsyncIterator[None]:
        """Stops all workers for the duration of the block."""
        self._may_run = trio.Event()
        try:
            for process in tuple(self._processes):
                process.kill()
                with trio.move_on_after(KILLED_WITHIN_S):
                    await process.wait()
            yield
        finally:
            self._may_run.set()

    async def _supervise_worker(self, nursery: trio.Nursery, task_status: trio.TaskStatus[None] | None = None) -> None:
        """Keeps one worker running, and restarts it with exponential backoff.

        At startup, pass `task_status` to be told when the worker has opened the token. Until then, a failure is raised
        after at most `OPENING_TRIES` attempts. A worker whose PIN was rejected is never restarted.
        """
        backoff = Backoff(first_s=RESTART_FIRST_S, longest_s=RESTART_LONGEST_S)
        tries = OPENING_TRIES
        while True:
            await self._may_run.wait()
            try:
                async with worker_process(self._variables) as process:
                    nursery.start_soon(self._wake_at_end, process)
                    await self._open(process)
                    if task_status is not None:
                        task_status.started()
                        task_status = None
                    if await self._serve(process):
                        backoff.reset()
            except (ProcessEnded, TokenError) as error:
                tries -= 1
                if task_status is not None and (not tries or type(error) is not TokenFailed):
                    raise (error if isinstance(error, TokenError) else TokenFailed(str(error))) from None
                log.warning("a new PKCS #11 process can't open the token", reason=str(error))
                if isinstance(error, PinRefused):
                    await trio.sleep_forever()
            await trio.sleep(backoff.take())

    async def _wake_at_end(self, process: WorkerProcess) -> None:
        """Waits for a worker process to exit, and then wakes all idle tasks so that the worker's supervisor notices."""
        await process.wait()
        self._idle.unpark_all()

    async def _open(self, process: WorkerProcess) -> None:
        self._processes.add(process)
        try:
            answer = await self._ask_to_open(process)
        except (ProcessEnded, TokenError) as error:
            self._processes.discard(process)
            self.trouble = str(error)
            while self._waiting and not self._has_open():
                self._waiting.popleft().fail(self.trouble)
            raise
        self.model, self.serial = (member.decode() for member in answer)
        self.trouble = ""
        process.is_open = True

    async def _ask_to_open(self, process: WorkerProcess) -> Sequence[bytes]:
        if not self._may_run.is_set():
            raise ProcessEnded("the token is being erased")
        [answer] = await process.ask([self._opening])
        return values(answer)

    def _has_open(self) -> bool:
        return any(process.is_open for process in self._processes)

    async def _serve(self, process: WorkerProcess) -> bool:
        """Sends calls to the worker until it exits. Returns whether it responded to any."""
        has_answered = False
        try:
            while not process.has_ended:
                if batch := self._next_batch():
                    has_answered |= await self._carry_out(batch, process)
                else:
                    await self._idle.park()
        finally:
            self._processes.discard(process)
            self._idle.unpark()  # Pass on a wake-up that this task may have consumed.
        if self._may_run.is_set():
            log.warning("a PKCS #11 process exited; restarting it", pid=process.pid)
        return has_answered

    def _next_batch(self) -> Sequence[PendingCall]:
        batch: list[PendingCall] = []
        size = 0
        while self._waiting and (not batch or (self._batches and size + self._waiting[0].size <= BATCH_BYTES_MAX)):
            asked = self._waiting.popleft()
            if asked.is_awaited:
                batch.append(asked)
                size += asked.size
        return batch

    async def _carry_out(self, batch: Sequence[PendingCall], process: WorkerProcess) -> bool:
        """Executes the batch. Returns whether the worker responded."""
        try:
            answers = await process.ask([asked.call for asked in batch])
        except ProcessHangs as error:
            for asked in batch:
                asked.fail(str(error))
            return False
        except ProcessEnded as error:
            for asked in reversed(batch):
                asked.tries += 1
                if asked.tries == TRIES:
                    asked.fail(str(error))
                else:
                    self._waiting.appendleft(asked)
            return False
        for asked, answer in zip(batch, answers, strict=True):
            asked.answer(answer)
        return True
