"""A node's end of one process in which a PKCS #11 module runs (`worker.py`)."""

import os
import subprocess
import sys
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Final

import trio

from keycluster.cluster.wire.frames import FrameSplitter, frame
from keycluster.node.hsm.token.pkcs11.messages import (
    FRAME_BYTES_MAX,
    Answer,
    AnyCall,
    Batch,
    decode_answers,
    encode,
)
from keycluster.node.system.helpers import HELPER_VARIABLES

PROGRAM: Final = "keycluster.node.hsm.token.pkcs11.worker"
RECEIVE_BYTES: Final = 1 << 18
KILLED_WITHIN_S: Final = 2.0
"""A process that hangs in the kernel, in a driver, doesn't even end by SIGKILL. Nobody waits longer for it."""
GRACE_S: Final = 5.0
"""How much longer a process waits for its module than the node for the process, which then knows that it hangs."""


class ProcessEnded(Exception):
    """The process ended before it answered. The text says how."""


class ProcessHangs(ProcessEnded):
    """The process didn't answer in time, and was ended."""


class WorkerProcess:
    """Only one task asks."""

    def __init__(self, process: trio.Process) -> None:
        self.is_open = False
        """Whether it has the token open, and takes calls."""
        self._process = process
        self._frames = FrameSplitter(FRAME_BYTES_MAX)
        self._forget: set[bytes] = set()
        self._is_lost = False

    @property
    def pid(self) -> int:
        return self._process.pid

    @property
    def has_ended(self) -> bool:
        return self._is_lost or self._process.returncode is not None

    def forget(self, name: bytes) -> None:
        """Has the process look for this key anew, from the next batch on."""
        self._forget.add(name)

    async def ask(self, calls: Sequence[AnyCall]) -> Sequence[Answer]:
        """The answers, in the order of the calls. Raises `ProcessEnded`, after which nobody asks again."""
        seconds = max(call.seconds for call in calls)
        forget, self._forget = sorted(self._forget), set()
        with trio.move_on_after(seconds):
            return await self._exchange(frame(encode(Batch(list(calls), seconds + GRACE_S, forget))))
        self._is_lost = True
        raise ProcessHangs(f"the PKCS #11 module didn't answer for {seconds:.0f} s")

    async def _exchange(self, question: bytes) -> Sequence[Answer]:
        questions, answers = self._process.stdin, self._process.stdout
        assert questions is not None
        assert answers is not None
        try:
            await questions.send_all(question)
            while received := await answers.receive_some(RECEIVE_BYTES):
                for body in self._frames.feed(bytes(received)):
                    return decode_answers(body)
        except trio.BrokenResourceError:
            pass
        self._is_lost = True
        raise ProcessEnded("the PKCS #11 module's process ended")

    async def wait(self) -> None:
        await self._process.wait()

    def kill(self) -> None:
        self._process.kill()


@asynccontextmanager
async def worker_process(variables: Mapping[str, str]) -> AsyncIterator[WorkerProcess]:
    """Starts a process, and ends it with the block. `variables` are the module's own, such as SOFTHSM2_CONF."""
    inherited = {name: os.environ[name] for name in HELPER_VARIABLES if name in os.environ}
    try:
        process = await trio.lowlevel.open_process(
            # -P: modules in the folder where the node was started must not be imported.
            [sys.executable, "-P", "-m", PROGRAM],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env={**inherited, **variables},
        )
    except OSError as error:
        raise ProcessEnded(f"no process can be started for the PKCS #11 module: {error.strerror}") from None
    try:
        yield WorkerProcess(process)
    finally:
        process.kill()
        with trio.move_on_after(KILLED_WITHIN_S, shield=True):
            await process.wait()
        for pipe in (process.stdin, process.stdout):
            if pipe is not None:
                await trio.aclose_forcefully(pipe)
