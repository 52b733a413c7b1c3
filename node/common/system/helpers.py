"""The production implementation of `Helpers` (cluster/environment.py): worker threads and helper processes."""

import os
import subprocess
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from importlib import import_module

import trio

from keycluster.child import child_command
from keycluster.cluster.environment import HelperFailed
from keycluster.node.common.system.memory_budget import jobs_max
from keycluster.node.common.system.operating_system import IS_LINUX, allowed_cores
from keycluster.node.common.system.resources import usable_memory

HELPER_VARIABLES = ("PATH", "PYTHONPATH", "PYTHONHOME", "LD_LIBRARY_PATH")
"""The only environment variables that a helper process inherits: those that locate Python and its modules. The others
may hold secrets, such as a bucket's credentials."""

KILLED_WITHIN_S = 2.0
"""Time to wait for a killed process to exit. One that hangs in a driver or on a network disk survives even SIGKILL."""

SMALL_QUESTION_BYTES = 64 << 10
"""Requests up to this size run in a thread. A process takes 0.2 s to start, and this many bytes of audit records are
packed in a tenth of that."""


class RealHelpers:
    """Runs each large request in a new process, which inherits only `HELPER_VARIABLES` from the environment.

    A request that takes less time than starting a process runs in a thread instead.
    """

    def __init__(self) -> None:
        self._jobs = trio.CapacityLimiter(jobs_max(usable_memory()))

    @property
    def cores(self) -> int:
        return allowed_cores()

    async def compute[T](self, work: Callable[[], T]) -> T:
        return await trio.to_thread.run_sync(work)

    async def run(self, module: str, question: bytes) -> bytes:
        if len(question) <= SMALL_QUESTION_BYTES:
            return await trio.to_thread.run_sync(_answer, module, question, abandon_on_cancel=True)
        # Audit delivery packs one segment at a time, and must not queue behind tenants' jobs.
        return await _run_process(module, question, trio.TASK_STATUS_IGNORED)

    async def run_when_idle(self, module: str, question: bytes) -> bytes:
        if len(question) <= SMALL_QUESTION_BYTES:
            return await self.run(module, question)
        return await _run_process(module, question, _WhenIdle())

    async def run_apart(self, module: str, question: bytes) -> bytes:
        async with self._jobs:
            return await _run_process(module, question, trio.TASK_STATUS_IGNORED)


@asynccontextmanager
async def piped_process(
    module: str, variables: Mapping[str, str], *, failure: Callable[[str], Exception], process_group: int | None = None
) -> AsyncIterator[trio.Process]:
    """Runs a module with pipes for stdin and stdout, and kills it when the block is left.

    It gets `variables` besides `HELPER_VARIABLES`. If it can't be started, `failure` is raised with a message.
    """
    try:
        process = await trio.lowlevel.open_process(
            child_command(module),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env={**_inherited(), **variables},
            process_group=process_group,
        )
    except OSError as error:
        raise failure(f"{module} could not be started: {error.strerror}") from None
    try:
        yield process
    finally:
        process.kill()
        with trio.move_on_after(KILLED_WITHIN_S, shield=True):
            for pipe in filter(None, (process.stdin, process.stdout)):
                await pipe.aclose()
            await process.wait()


def _inherited() -> dict[str, str]:
    return {name: os.environ[name] for name in HELPER_VARIABLES if name in os.environ}


class _WhenIdle:
    """A trio task status that sets the started process to SCHED_IDLE, so that any other process preempts it."""

    def started(self, value: trio.Process | None = None) -> None:
        if value is not None and IS_LINUX:
            with suppress(OSError):  # The process has already exited, or a sandbox forbids this.
                os.sched_setscheduler(value.pid, os.SCHED_IDLE, os.sched_param(0))


async def _run_process(module: str, question: bytes, starting: trio.TaskStatus[trio.Process]) -> bytes:
    return await run_program(module, child_command(module), question, starting)


async def run_program(
    name: str,
    command: Sequence[str],
    question: bytes = b"",
    starting: trio.TaskStatus[trio.Process] = trio.TASK_STATUS_IGNORED,
) -> bytes:
    """Runs a command with only `HELPER_VARIABLES`, and returns its output. Raises `HelperFailed`, with `name`."""
    try:
        done = await trio.run_process(
            command,
            stdin=question,
            capture_stdout=True,
            capture_stderr=True,
            check=False,
            deliver_cancel=_kill,
            task_status=starting,
            env=_inherited(),
        )
    except OSError as error:
        raise HelperFailed(f"{name} could not be started: {error.strerror}") from None
    if done.returncode != 0:
        last = done.stderr.decode(errors="replace").strip().rpartition("\n")[2]
        raise HelperFailed(f"{name} exited with status {done.returncode}: {last[:500]}")
    return done.stdout


def _answer(module: str, question: bytes) -> bytes:
    try:
        answer: bytes = import_module(module).answer(question)
    except Exception as error:  # noqa: BLE001  # Any exception that would have crashed a helper process.
        raise HelperFailed(f"{module} failed: {type(error).__name__}") from None
    return answer


async def _kill(process: trio.Process) -> None:
    process.kill()
