"""The production implementation of `Helpers` (cluster/environment.py): worker threads and helper processes."""

import os
import sys
from collections.abc import Callable
from contextlib import suppress
from importlib import import_module
from typing import TypeVar

import trio

from keycluster.cluster.environment import HelperFailed

T = TypeVar("T")

HELPER_VARIABLES = ("PATH", "PYTHONPATH", "PYTHONHOME", "LD_LIBRARY_PATH")
"""The only environment variables that a helper process inherits: those that locate Python and its modules. The others
may hold secrets, such as a bucket's credentials."""

SMALL_QUESTION_BYTES = 64 << 10
"""Requests up to this size run in a thread. A process takes 0.2 s to start, and this many bytes of audit records are
packed in a tenth of that."""


class RealHelpers:
    """Runs each large request in a new process, which inherits only `HELPER_VARIABLES` from the environment.

    A request that takes less time than starting a process runs in a thread instead.
    """

    @property
    def cores(self) -> int:
        return len(os.sched_getaffinity(0))

    async def compute(self, work: Callable[[], T]) -> T:
        return await trio.to_thread.run_sync(work)

    async def run(self, module: str, question: bytes) -> bytes:
        if len(question) <= SMALL_QUESTION_BYTES:
            return await trio.to_thread.run_sync(_answer, module, question, abandon_on_cancel=True)
        return await self.run_apart(module, question)

    async def run_when_idle(self, module: str, question: bytes) -> bytes:
        if len(question) <= SMALL_QUESTION_BYTES:
            return await self.run(module, question)
        return await _run_process(module, question, _WhenIdle())

    async def run_apart(self, module: str, question: bytes) -> bytes:
        return await _run_process(module, question, trio.TASK_STATUS_IGNORED)


class _WhenIdle:
    """A trio task status that sets the started process to SCHED_IDLE, so that any other process preempts it."""

    def started(self, value: trio.Process | None = None) -> None:
        if value is not None:
            with suppress(OSError):  # The process has already exited, or a sandbox forbids this.
                os.sched_setscheduler(value.pid, os.SCHED_IDLE, os.sched_param(0))


async def _run_process(module: str, question: bytes, starting: trio.TaskStatus[trio.Process]) -> bytes:
    try:
        done = await trio.run_process(
            [sys.executable, "-P", "-m", module],  # -P: don't import modules from the working directory.
            stdin=question,
            capture_stdout=True,
            capture_stderr=True,
            check=False,
            deliver_cancel=_kill,
            task_status=starting,
            env={name: os.environ[name] for name in HELPER_VARIABLES if name in os.environ},
        )
    except OSError as error:
        raise HelperFailed(f"{module} could not be started: {error.strerror}") from None
    if done.returncode != 0:
        last = done.stderr.decode(errors="replace").strip().rpartition("\n")[2]
        raise HelperFailed(f"{module} exited with status {done.returncode}: {last[:500]}")
    return done.stdout


def _answer(module: str, question: bytes) -> bytes:
    try:
        answer: bytes = import_module(module).answer(question)
    except Exception as error:  # noqa: BLE001  # Any exception that would have crashed a helper process.
        raise HelperFailed(f"{module} failed: {type(error).__name__}") from None
    return answer


async def _kill(process: trio.Process) -> None:
    process.kill()
