"""The node's handle on one worker process that loads a PKCS #11 module (`worker.py`)."""

from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Final

import trio

from keycluster.cluster.wire.frames import FrameSplitter, frame
from keycluster.node.common.pkcs11.child import GRACE_S, RECEIVE_BYTES
from keycluster.node.common.system.helpers import piped_process
from keycluster.node.hsm.token.pkcs11.messages import (
    FRAME_BYTES_MAX,
    Answer,
    AnyCall,
    Batch,
    decode_answers,
    encode,
)

PROGRAM: Final = "keycluster.node.hsm.token.pkcs11.worker"


class ProcessEnded(Exception):
    """The PKCS #11 worker process exited before it responded. The message says how."""


class ProcessHangs(ProcessEnded):
    """The PKCS #11 worker process didn't respond in time, and was killed."""


class WorkerProcess:
    """Sends batches of calls to one worker process. Only one task may use it."""

    def __init__(self, process: trio.Process) -> None:
        self.is_open = False
        """Whether the process has opened the token and accepts calls."""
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
        """Tells the process, with the next batch, to drop its cached handle for this key."""
        self._forget.add(name)

    async def ask(self, calls: Sequence[AnyCall]) -> Sequence[Answer]:
        """Sends a batch of calls to the PKCS #11 worker process, and returns its responses in the same order.

        Raises `ProcessEnded` if the process exits or times out. This object can't be used after that.
        """
        seconds = max(call.seconds for call in calls)
        forget, self._forget = sorted(self._forget), set()
        with trio.move_on_after(seconds):
            return await self._exchange(frame(encode(Batch(list(calls), seconds + GRACE_S, forget))))
        self._is_lost = True
        raise ProcessHangs(f"the PKCS #11 module didn't respond within {seconds:.0f} s")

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
        raise ProcessEnded("the PKCS #11 module's process exited")

    async def wait(self) -> None:
        await self._process.wait()

    def kill(self) -> None:
        self._process.kill()


@asynccontextmanager
async def worker_process(variables: Mapping[str, str]) -> AsyncIterator[WorkerProcess]:
    """Runs a worker process, which loads a PKCS #11 module, for the duration of the block.

    `variables` are environment variables for the module, such as SOFTHSM2_CONF.
    """
    async with piped_process(PROGRAM, variables, failure=ProcessEnded) as process:
        yield WorkerProcess(process)
