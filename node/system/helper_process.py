"""The production implementation of `HelperProcess` (cluster/environment.py), and the helper's side of its pipes.

Each message is preceded by its length, in four bytes (big-endian).
"""

import os
import resource
import select
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Final

import trio

from keycluster.cluster.environment import HelperFailed, HelperProcess
from keycluster.node.system.helpers import HELPER_VARIABLES

LENGTH_BYTES: Final = 4
MESSAGE_BYTES_MAX: Final = 4 << 20
NICENESS: Final = 10
"""Not SCHED_IDLE: a process can't leave that again, and on a busy machine it would never respond."""
BUCKET_VARIABLES: Final = ("AWS_", "SSL_CERT_")
"""Prefixes of the environment variables that a helper needs to read the node's bucket."""


class _Process:
    def __init__(self, module: str, process: trio.Process) -> None:
        self._module = module
        self._stdin, self._stdout = process.stdin, process.stdout

    async def send(self, message: bytes) -> None:
        try:
            if self._stdin is not None:
                await self._stdin.send_all(len(message).to_bytes(LENGTH_BYTES) + message)
        except trio.BrokenResourceError:
            raise HelperFailed(f"{self._module} has exited") from None

    async def receive(self) -> bytes:
        length = int.from_bytes(await self._read(LENGTH_BYTES))
        if length > MESSAGE_BYTES_MAX:
            raise HelperFailed(f"{self._module} sent a message of {length:,} bytes")
        return await self._read(length)

    async def _read(self, count: int) -> bytes:
        content = bytearray()
        while len(content) < count:
            part = b"" if self._stdout is None else await self._stdout.receive_some(count - len(content))
            if not part:
                raise HelperFailed(f"{self._module} has exited")
            content += part
        return bytes(content)


@asynccontextmanager
async def open_helper(module: str) -> AsyncIterator[HelperProcess]:
    """Runs `python -m module` until the block is left. Raises `HelperFailed`."""
    inherited = {
        name: value
        for name, value in os.environ.items()
        if name in HELPER_VARIABLES or name.startswith(BUCKET_VARIABLES)
    }
    try:
        process = await trio.lowlevel.open_process(
            [sys.executable, "-P", "-m", module],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env=inherited,
            process_group=0,  # Ctrl-C in a terminal is for the node, which then stops its helpers.
        )
    except OSError as error:
        raise HelperFailed(f"{module} could not be started: {error.strerror}") from None
    try:
        yield _Process(module, process)
    finally:
        process.kill()
        with trio.move_on_after(5, shield=True):  # A process that waits for a hung network disk may not die.
            for pipe in filter(None, (process.stdin, process.stdout)):
                await pipe.aclose()
            await process.wait()


def yield_to_node(*, memory_bytes_max: int) -> None:
    """Lowers this helper's CPU priority, limits its memory, and makes it the first choice of the OOM killer."""
    with suppress(OSError):  # A sandbox may forbid any of these.
        os.nice(NICENESS)
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    with suppress(OSError, ValueError):
        resource.setrlimit(resource.RLIMIT_DATA, (memory_bytes_max, memory_bytes_max))
    with suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text("1000")


def has_message(seconds: float) -> bool:
    """Whether the node sends a message, or exits, within this time."""
    return bool(select.select([sys.stdin], [], [], seconds)[0])


def receive_message() -> bytes:
    """Waits for the node's next message. Exits if the node has."""
    return _read_input(int.from_bytes(_read_input(LENGTH_BYTES)))


def _read_input(count: int) -> bytes:
    content = b""
    while len(content) < count:
        part = os.read(sys.stdin.fileno(), count - len(content))  # Unbuffered, for the sake of `has_message`.
        if not part:
            raise SystemExit
        content += part
    return content


def send_message(message: bytes) -> None:
    """Sends a message to the node. Exits if the node has."""
    left = memoryview(len(message).to_bytes(LENGTH_BYTES) + message)
    try:
        while left:
            left = left[os.write(sys.stdout.fileno(), left) :]
    except BrokenPipeError:
        raise SystemExit from None
