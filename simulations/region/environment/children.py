"""The `Children` interface: a node's request servers as simulated processes, which can be paused and killed
individually."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from random import Random
from typing import Final

import trio

from keycluster.cluster.environment import Environment, Parent, ProcessUsage
from keycluster.node.kms.processes.run import serve_for
from keycluster.node.kms.request_server import RequestServer
from keycluster.simulations.region.environment.local_stream import LocalStream, local_pair
from keycluster.simulations.region.environment.network import HostNetwork
from keycluster.simulations.region.environment.process import Process
from keycluster.simulations.region.environment.wire import Wire

START_S: Final = (0.01, 0.5)
"""The range of the time that a process takes to load its modules."""


class SimChild:
    """A simulated child process, implementing the `Child` interface."""

    def __init__(self, name: str, pid: int, streams: tuple[LocalStream, LocalStream]) -> None:
        self.pid = pid
        self.process = Process(name)
        self.stream, self.own_end = streams
        self.server: RequestServer | None = None
        """The process's request server. None before it is wired up and after the process has exited."""
        self.gone = trio.Event()

    def kill(self) -> None:
        if not self.gone.is_set():
            self.server = None
            self.own_end.close()
            self.process.kill()

    async def ended(self) -> str:
        await self.gone.wait()
        return "Killed" if self.process.killed else "ended by itself"


@dataclass(frozen=True, slots=True)
class Machine:
    """The parts of a node's machine that its child processes use."""

    wire: Wire
    nursery: trio.Nursery
    environment: Callable[[str], Environment]
    """Returns an environment for a named purpose, like `SimNode.environment`."""
    wired: Callable[[RequestServer], None]
    failed: Callable[[Exception], None]
    """Called with the exception that terminated a process that wasn't killed."""


class SimChildren:
    """The child processes of one incarnation of a node."""

    own_pid = 1

    def __init__(self, name: str, machine: Machine, *, network: HostNetwork, rng: Random) -> None:
        self.living: list[SimChild] = []
        self._name = name
        self._machine = machine
        self._network = network
        self._rng = rng
        self._pid = self.own_pid
        self._memory = memoryview(b"")

    def usage(self) -> ProcessUsage:
        return ProcessUsage()

    def share_memory(self, size: int) -> memoryview:
        self._memory = memoryview(bytearray(size))
        return self._memory

    def start(self, *, addresses: Sequence[str], takes: Callable[[], bool]) -> SimChild:
        self._pid += 1
        child = SimChild(f"{self._name}/{self._pid}", self._pid, local_pair(self._machine.wire, self._rng))
        environment = self._machine.environment(child.process.name)
        environment = replace(environment, network=self._network.for_child(addresses, takes))
        self.living.append(child)
        self._machine.nursery.start_soon(self._live, child, environment)
        return child

    def kill(self) -> None:
        """Kills all children, as the kernel does when their parent exits."""
        for child in self.living:
            child.kill()

    async def are_gone(self) -> None:
        while self.living:
            await self.living[0].gone.wait()

    async def _live(self, child: SimChild, environment: Environment) -> None:
        def wired(server: RequestServer) -> None:
            child.server = server
            self._machine.wired(server)

        async def main() -> None:
            await trio.sleep(self._rng.uniform(*START_S))
            await serve_for(Parent(child.own_end, self._memory), environment, wired)

        try:
            await child.process.run(main)
        except Exception as error:  # noqa: BLE001  # Any exception that ends a process goes to the checks.
            self._machine.failed(error)
        finally:
            child.server = None
            child.own_end.close()
            self.living.remove(child)
            child.gone.set()
