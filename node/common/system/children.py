"""The production implementation of `Children` (cluster/environment.py): child processes and their inherited resources.

A child receives the numbers of its file descriptors in one command-line argument. Secrets are sent later, over its
stream.

The kernel kills the children when their parent exits. They all hold a lock in the data directory, and the node's next
process waits for that lock: it must not report a write as applied while one of them could still serve.
"""

import mmap
import os
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from fcntl import LOCK_EX, LOCK_NB, flock
from pathlib import Path
from typing import Final, TextIO

import msgspec
import trio

from keycluster.cluster.environment import FolderInUse, Parent, ProcessUsage
from keycluster.node.common.system.descriptors import open_memory_file
from keycluster.node.common.system.environment import FILE_MODE
from keycluster.node.common.system.hand_over import Inlet, Outlet
from keycluster.node.common.system.hardening import child_environment, die_with_parent
from keycluster.node.common.system.known_addresses import load_addresses
from keycluster.node.common.system.network import RealNetwork
from keycluster.node.common.system.process_usage import SHARED_BYTES, SharedUsage, exited_children_usage, total
from keycluster.node.common.system.ready_sockets import TRAFFIC_BYTES
from keycluster.node.common.system.streams import PlainStream

LOCK_NAME: Final = "servers.lock"
GONE_S_MAX: Final = 10.0
LOOK_AGAIN_S: Final = 0.01


class _Inheritance(msgspec.Struct, frozen=True):
    parent: int
    """The parent's pid. The other integer fields of this class are file descriptors."""
    stream: int
    memory: int
    usage: int
    inlets: dict[str, tuple[int, int]]
    data: bytes
    """The data directory's path."""


class RealChild:
    """Implements `Child` for an operating system process."""

    def __init__(self, process: subprocess.Popen[bytes], stream: PlainStream, opened: ExitStack) -> None:
        """`opened` holds the child's resources, and is closed once the process has exited."""
        self.pid = process.pid
        self.stream = stream
        self._process = process
        self._opened = opened

    def kill(self) -> None:
        self._process.kill()

    async def ended(self) -> str:
        while (status := self._process.poll()) is None:  # noqa: ASYNC110  # Called only when exit is imminent.
            await trio.sleep(LOOK_AGAIN_S)
        self._opened.close()
        return f"status {status}" if status >= 0 else signal.strsignal(-status) or f"signal {-status}"


class RealChildren:
    """Implements `Children` for one node. Call `close` after the node has stopped."""

    def __init__(self, command: Sequence[str], *, data: Path, network: RealNetwork, log: TextIO | None = None) -> None:
        """`command` starts a child. It gets one extra argument, which the child passes to `inherit`. Children log to
        `log`, by default to stderr."""
        self.own_pid = os.getpid()
        self._command = command
        self._data = data
        self._network = network
        self._log = log
        self._memory = self._lock = -1
        self._usages: dict[subprocess.Popen[bytes], SharedUsage] = {}
        self._opened = ExitStack()
        self.close = self._opened.close

    def usage(self) -> ProcessUsage:
        self._forget_reaped()
        return total([exited_children_usage(), *(shared.read() for shared in self._usages.values())])

    def _forget_reaped(self) -> None:
        self._usages = {process: shared for process, shared in self._usages.items() if process.returncode is None}

    def share_memory(self, size: int) -> memoryview:
        self._lock = os.open(self._data / LOCK_NAME, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, FILE_MODE)
        self._opened.callback(os.close, self._lock)
        flock(self._lock, LOCK_EX | LOCK_NB)
        self._memory = open_memory_file("keycluster-board")
        self._opened.callback(os.close, self._memory)
        os.ftruncate(self._memory, TRAFFIC_BYTES + size)
        return _map_memory(self._memory, self._network)

    def start(self, *, addresses: Sequence[str], takes: Callable[[], bool]) -> RealChild:
        with ExitStack() as opened:
            ours, theirs = socket.socketpair()
            stream = PlainStream(ours)
            opened.callback(stream.close)
            opened.callback(theirs.close)
            outlets = {address: self._outlet(address, takes, opened) for address in addresses}
            inlets = {address: outlet.theirs for address, outlet in outlets.items()}
            usage = open_memory_file("keycluster-usage")
            opened.callback(os.close, usage)
            os.ftruncate(usage, SHARED_BYTES)
            shared = SharedUsage(memoryview(mmap.mmap(usage, SHARED_BYTES)))
            inheritance = _Inheritance(self.own_pid, theirs.fileno(), self._memory, usage, inlets, bytes(self._data))
            # Don't use trio: it starts processes in a thread, and the kernel kills a child when that thread exits. The
            # child gets its own process group so that a terminal's Ctrl-C doesn't reach it: the node shuts it down
            # cleanly.
            process = subprocess.Popen(  # noqa: S603  # No untrusted input.
                [*self._command, msgspec.json.encode(inheritance).decode()],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=self._log,
                pass_fds=[
                    theirs.fileno(),
                    self._memory,
                    usage,
                    self._lock,
                    *(one for two in inlets.values() for one in two),
                ],
                env=dict(child_environment()),
                process_group=0,
            )
            self._forget_reaped()
            self._usages[process] = shared
            theirs.close()
            for outlet in outlets.values():
                outlet.passed_on()
            return RealChild(process, stream, opened.pop_all())

    def _outlet(self, address: str, takes: Callable[[], bool], opened: ExitStack) -> Outlet:
        outlet, outlets = Outlet(takes), self._network.outlets.setdefault(address, [])
        opened.callback(outlet.close)
        outlets.append(outlet)
        opened.callback(outlets.remove, outlet)
        return outlet


def inherit(word: str) -> tuple[Parent, RealNetwork]:
    """Opens, in a child, the resources from `RealChildren.start`. Raises `SystemExit` if the parent has exited."""
    given = msgspec.json.decode(word, type=_Inheritance)
    die_with_parent(given.parent, signal_number=signal.SIGKILL)
    load_addresses(Path(os.fsdecode(given.data)))
    network = RealNetwork({address: Inlet(descriptors) for address, descriptors in given.inlets.items()})
    return Parent(PlainStream(socket.socket(fileno=given.stream)), _map_memory(given.memory, network)), network


def _map_memory(descriptor: int, network: RealNetwork) -> memoryview:
    """Maps the node's shared memory, gives the network its part, and returns the rest."""
    memory = memoryview(mmap.mmap(descriptor, 0))
    network.traffic.share(memory[:TRAFFIC_BYTES])
    return memory[TRAFFIC_BYTES:]


def inherited_usage(word: str) -> SharedUsage:
    """Maps, in a child, the shared memory in which it publishes its resource usage."""
    return SharedUsage(memoryview(mmap.mmap(msgspec.json.decode(word, type=_Inheritance).usage, 0)))


def outlive_children(data: Path) -> None:
    """Blocks until the children of the node's previous process have exited. Raises `FolderInUse` or `OSError`."""
    deadline = time.monotonic() + GONE_S_MAX
    with suppress(FileNotFoundError), (data / LOCK_NAME).open("r+b") as file:
        while True:
            with suppress(BlockingIOError):
                return flock(file, LOCK_EX | LOCK_NB)
            if time.monotonic() > deadline:
                raise FolderInUse(f"{data} is still in use by a request server of the node's previous process")
            time.sleep(LOOK_AGAIN_S)
