"""The production implementation of `HelperProcess` (cluster/environment.py), and the helper's side of its pipes.

Each message is preceded by its length, in four bytes (big-endian).
"""

import os
import resource
import select
import sys
import threading
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Final

import trio

from keycluster.cluster.environment import ROUTE, HelperFailed, HelperProcess, Renewable, present
from keycluster.node.common.system.helpers import piped_process
from keycluster.node.common.system.operating_system import IS_LINUX

LENGTH_BYTES: Final = 4
MESSAGE_BYTES_MAX: Final = 4 << 20
NICENESS: Final = 10
"""Not SCHED_IDLE: a process can't leave that again, and on a busy machine it would never respond."""
READER_VARIABLES: Final = ("AWS_", "TMPDIR", *ROUTE)
"""Prefixes of the environment variables that a helper needs to read the node's bucket, and for temporary files."""
FRUGAL_VARIABLES: Final = {"MALLOC_ARENA_MAX": "1", "MALLOC_MMAP_THRESHOLD_": "1048576", "TOKIO_WORKER_THREADS": "2"}
"""Free heap space and threads' stacks count against the memory limit, and would grow with the machine's cores."""
STACK_BYTES: Final = 1 << 20


class _Process:
    def __init__(self, module: str, process: trio.Process, is_outdated: Callable[[], bool]) -> None:
        self._module = module
        self._is_outdated = is_outdated
        self._stdin, self._stdout = process.stdin, process.stdout

    @property
    def is_outdated(self) -> bool:
        return self._is_outdated()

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
async def open_helper(
    module: str, variables: Renewable[Mapping[str, str]] = os.environ
) -> AsyncIterator[HelperProcess]:
    """Runs `python -m module` until the block is left. Raises `HelperFailed`."""

    def current() -> dict[str, str]:
        return {name: value for name, value in present(variables).items() if name.upper().startswith(READER_VARIABLES)}

    given = current()
    # With its own process group: Ctrl-C in a terminal is for the node, which then stops its helpers.
    async with piped_process(module, given | FRUGAL_VARIABLES, failure=HelperFailed, process_group=0) as process:
        yield _Process(module, process, lambda: current() != given)


def yield_to_node(*, memory_bytes_max: int) -> None:
    """Lowers this helper's CPU priority. On Linux, also limits its memory and offers it first to the OOM killer."""
    with suppress(OSError):  # A sandbox may forbid any of these.
        os.nice(NICENESS)
    if not IS_LINUX:
        return
    with suppress(OSError):
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    threading.stack_size(STACK_BYTES)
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
