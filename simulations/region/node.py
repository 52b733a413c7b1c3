"""One simulated node: the product's own `Node` in a simulated environment.

A *life* is one process of the node, from its start until it crashes, is stopped, or exits by itself. This module
decides whether such an exit is *excused* by a fault. After bit rot a node should reject its disk; without a fault it
should never exit.

A crash first takes down the network, so that nothing later is heard. Then the disk loses or tears unsynced writes, and
finally the process is killed. Its tasks still unwind, but can reach neither network nor disk. Its request servers'
processes die with it.
"""

import random
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from functools import partial
from pathlib import Path
from typing import Protocol, override

import trio

from keycluster.cluster.consensus.replica import StateDiverged
from keycluster.cluster.consensus.witness import RolledBack
from keycluster.cluster.environment import Environment
from keycluster.cluster.invariant import InvariantBroken
from keycluster.cluster.raft.messages import Entry
from keycluster.cluster.schema.commands import Outcome
from keycluster.cluster.store.errors import StoreDamaged, StoreError, StoreFailed
from keycluster.cluster.store.log import FILE_NAME as LOG_NAME
from keycluster.cluster.store.state import FILE_NAME as STATE_NAME
from keycluster.cluster.types import NodeId
from keycluster.node.common.concurrency.actors import describe
from keycluster.node.common.seals.sealing import SEALED_NAME, NodeSecrets, SealError, open_secrets
from keycluster.node.common.seals.source import open_seal
from keycluster.node.common.system.hardening import Hardening
from keycluster.node.kms.config import NodeConfig
from keycluster.node.kms.member import Member
from keycluster.node.kms.request_server import RequestServer
from keycluster.node.kms.run import Node
from keycluster.node.kms.upkeep.consensus.peers import RejectedByPeer
from keycluster.node.kms.upkeep.consensus.raft_driver import DEFAULT_RETENTION
from keycluster.node.kms.upkeep.consensus.state_applier import Touched
from keycluster.node.kms.upkeep.data_directory import lock_data, open_stores
from keycluster.node.kms.upkeep.membership.release import THIS_RELEASE
from keycluster.simulations.disk import CrashDisk
from keycluster.simulations.region.environment.children import Machine, SimChild, SimChildren
from keycluster.simulations.region.environment.clock import SimClock
from keycluster.simulations.region.environment.entropy import SimEntropy
from keycluster.simulations.region.environment.helpers import SimHelpers
from keycluster.simulations.region.environment.network import SimNetwork
from keycluster.simulations.region.environment.objects import SimObjectStore
from keycluster.simulations.region.environment.process import Process
from keycluster.simulations.region.environment.wire import Wire

DISK_S = 0.0003  # The latency of a synced write on a data centre SSD.
MACHINE_PAUSED_CHANCE = 0.5  # Otherwise only the member's process is paused, not its request servers.


class NodeState(StrEnum):
    DOWN = "down"
    UP = "up"
    BROKEN = "broken"  # The node must not be started from its disk again, and is replaced.


class ExpectedExit(StrEnum):
    """Faults that may explain why a node exits by itself."""

    DISK_FAILS = "its disk fails"
    OLD_DISK = "its disk is an old copy"
    NO_SEAL = "its seal is away"
    REMOVED = "it is removed"


_EXCUSES: tuple[tuple[type[Exception], frozenset[ExpectedExit]], ...] = (
    (StoreFailed, frozenset({ExpectedExit.DISK_FAILS})),
    (RolledBack, frozenset({ExpectedExit.OLD_DISK})),
    (SealError, frozenset({ExpectedExit.NO_SEAL})),
    (RejectedByPeer, frozenset({ExpectedExit.REMOVED})),
    (OSError, frozenset({ExpectedExit.DISK_FAILS})),
)
"""The faults that excuse each fatal error, apart from bit rot (`SimNode.rotten`). An error that isn't listed is always
a finding."""

_BREAKS = (StoreDamaged, RolledBack, RejectedByPeer)
"""A node that exited with one of these errors must not be started from the same disk."""

_WAL = "-wal"


@dataclass(frozen=True, slots=True)
class NodeExit:
    """The error with which a node exited, and whether an injected fault explains it."""

    text: str
    excused: bool
    broken: bool


class NodeWatch(Protocol):
    """An observer that is notified of events in a node, within the same step of the event loop."""

    def started(self, node: SimNode) -> None: ...

    def wired(self, node: SimNode, server: RequestServer) -> None:
        """Called when a request server in another process is about to run."""
        ...

    def server_failed(self, node: SimNode, ending: NodeExit) -> None:
        """Called when a request server's process has exited with an error."""
        ...

    def disk_failed(self, node: SimNode, path: Path | None) -> None:
        """Called when a write or sync of this file has just failed."""
        ...

    def opened(self, node: SimNode, secrets: NodeSecrets) -> None:
        """Called with the node's secrets when it has opened its data directory."""
        ...

    def moved(
        self, node: SimNode, entries: Sequence[Entry], outcomes: Sequence[Outcome | None], touched: Touched
    ) -> None:
        """Called when entries have been applied and are visible."""
        ...

    def replaced(self, node: SimNode) -> None:
        """Called when a snapshot has been installed."""
        ...

    def stepped(self, node: SimNode) -> None: ...

    def paused(self, node: SimNode) -> None: ...

    def resumed(self, node: SimNode) -> None: ...

    def stopped(self, node: SimNode, why: str) -> None:
        """Called when the node has crashed or stopped on request."""
        ...

    def ended(self, node: SimNode, ending: NodeExit) -> None:
        """Called when the node has exited by itself."""
        ...


class WatchedMember(Member):
    """The product's member, extended to report its steps to a `NodeWatch`."""

    watch: NodeWatch
    owner: SimNode

    @override
    def state_moved(self, entries: Sequence[Entry], outcomes: Sequence[Outcome | None], touched: Touched) -> None:
        super().state_moved(entries, outcomes, touched)
        self.watch.moved(self.owner, entries, outcomes, touched)

    @override
    def state_replaced(self) -> None:
        super().state_replaced()
        self.watch.replaced(self.owner)

    @override
    def stepped(self) -> None:
        super().stepped()
        self.watch.stepped(self.owner)


class WatchedNode(Node):
    """The product's node, with a watched member."""

    member_type = WatchedMember
    member: WatchedMember


@dataclass(slots=True, eq=False)
class NodeIncarnation:
    """One run of a node's process, from its start to its exit or crash."""

    number: int
    process: Process
    children: SimChildren
    stop: trio.Event = field(default_factory=trio.Event)
    gone: trio.Event = field(default_factory=trio.Event)
    node: WatchedNode | None = None
    """None until the data directory is open."""
    killed: bool = False


class SimNode:
    """A machine with its disk, its clock and at most one running node."""

    def __init__(
        self,
        config: NodeConfig,
        *,
        disk: CrashDisk,
        clock: SimClock,
        wire: Wire,
        network: SimNetwork,
        nursery: trio.Nursery,
        watch: NodeWatch,
        seed: str,
        objects: SimObjectStore,
        archive: SimObjectStore,
    ) -> None:
        self.config = config
        self._objects = objects
        self.archive = archive
        """The archive's store, as this machine sees it from its next start on."""
        self.name: NodeId = config.node
        self.disk = disk
        self.clock = clock
        self.state = NodeState.DOWN
        self.excuses: set[ExpectedExit] = set()
        self.rotten: set[Path] = set()
        """Files with bit rot that the node may still detect."""
        self.is_damaged = False
        """Whether a database was damaged while the node ran. The checks then neither read nor trust its state."""
        self.release = THIS_RELEASE
        """The installed release, which the node runs from its next start on."""
        self.retention = DEFAULT_RETENTION
        self.wal_pages_large: int | None = None
        self.life: NodeIncarnation | None = None
        self.lives = 0
        self._delays_s: dict[int, float] = {}
        self.disk.delay_s = DISK_S
        self.disk.on_failure = self._disk_failed
        self.on_disk_failure: Callable[[], object] = _nothing
        self._failed_in: int | None = None  # The life in which the disk last failed.
        self._wire = wire
        self._network = network
        self._nursery = nursery
        self._watch = watch
        self._seed = seed
        self._pauses = random.Random(f"{seed}/pauses/{self.name}")
        self._paused_too: list[SimChild] = []
        self._remains: list[trio.Event] = []  # An event for each life whose tasks haven't all ended.

    @property
    def running(self) -> WatchedNode | None:
        """The product's node while it is open, even if it is about to exit. Otherwise None."""
        return self.life.node if self.life is not None else None

    @property
    def serves(self) -> bool:
        """Whether the node may serve a request from its state now."""
        running = self.running
        return running is not None and running.member.replica.may_serve(self.clock.now())

    @property
    def servers(self) -> list[RequestServer]:
        """The running request servers, starting with the one in the member's process."""
        if self.life is None or self.life.node is None:
            return []
        others = (child.server for child in self.life.children.living)
        return [self.life.node.request_server, *filter(None, others)]

    @property
    def is_stopping(self) -> bool:
        """Whether the node was asked to stop. It may still serve for a while."""
        return self.life is not None and self.life.stop.is_set()

    @property
    def is_paused(self) -> bool:
        return self.life is not None and self.life.process.paused

    def environment(self, purpose: str) -> Environment:
        """Returns the environment for one process on this machine. Each `purpose` gets its own randomness."""
        return Environment(
            clock=self.clock,
            entropy=SimEntropy(f"{self._seed}/{self.name}/{purpose}"),
            disk=self.disk.mount(),
            network=self._network.of(self.name),
            helpers=SimHelpers(),
            audit_disk=self.disk.mount(),
            open_bucket=lambda bucket: self._objects if bucket == self.config.audit.objects else self.archive,
        )

    def start(self) -> None:
        """Starts the node as a supervisor would, without waiting for it. Must not be called from within a step of the
        node."""
        if self.state is not NodeState.DOWN:
            return
        if self.disk.is_well:
            self.excuses.discard(ExpectedExit.DISK_FAILS)
        self._network.up(self.name)
        self.lives += 1
        name = f"{self.name}/{self.lives}"
        life = NodeIncarnation(self.lives, Process(name), self._children(name))
        self.life, self.state = life, NodeState.UP
        self._remains.append(life.gone)
        self._nursery.start_soon(self._live, life)

    def _children(self, life: str) -> SimChildren:
        machine = Machine(
            self._wire,
            self._nursery,
            self.environment,
            wired=partial(self._watch.wired, self),
            failed=lambda failure: self._watch.server_failed(self, self._judge(failure)),
        )
        rng = random.Random(f"{self._seed}/children/{life}")
        return SimChildren(life, machine, network=self._network.of(self.name), rng=rng)

    def has_served(self, *, may_be_told: bool = False) -> None:
        """Records that the node serves, so that faults that it would have detected at startup no longer explain an
        exit.

        Sealed files and write-ahead logs are read at each start, but database pages only on demand. A peer that the
        node hasn't reached yet may still report that the node's disk is an old copy (`may_be_told`).
        """
        if not may_be_told:
            self.excuses.discard(ExpectedExit.OLD_DISK)
        self.rotten = {path for path in self.rotten if path.name in (LOG_NAME, STATE_NAME)}
        if self.disk.is_well and self._failed_in != self.lives:  # Otherwise the error may still make it exit.
            self.excuses.discard(ExpectedExit.DISK_FAILS)

    def has_new_state(self) -> None:
        """Forgets bit rot in the state database, which a snapshot has replaced."""
        self.rotten = {path for path in self.rotten if not path.name.startswith(STATE_NAME)}

    def stop(self) -> None:
        """Asks the node to stop, as a signal does. It runs until its leases expire or it is crashed."""
        if self.life is not None:
            self.life.stop.set()

    def crash(self, why: str = "crash") -> None:
        """Crashes the machine immediately. It can be restarted right away."""
        self._network.down(self.name, machine=True)
        self.disk.crash()
        self._bury(why)

    def switch_off(self) -> None:
        """Switches the machine off permanently."""
        self.crash("switched off")
        self.state = NodeState.BROKEN

    def kill(self, why: str = "kill") -> None:
        """Kills the process. The machine keeps running, so all writes are kept, whether synced or not."""
        self._network.down(self.name)
        self.disk.unmount()
        self._bury(why)

    def crash_at_write(self, operations: int, then: Callable[[], None]) -> None:
        """Crashes the machine during a disk operation, after `operations` more have succeeded. Then calls `then`."""
        self.disk.on_gone = partial(self._lose_disk, then)
        self.disk.crash_after(operations)

    def spare(self) -> None:
        """Cancels `crash_at_write` if it hasn't triggered yet."""
        self.disk.spare()

    def _disk_failed(self, path: Path | None) -> None:
        self._failed_in = self.lives
        self._watch.disk_failed(self, path)
        self.on_disk_failure()

    def _lose_disk(self, then: Callable[[], None]) -> None:
        """Starts the crash from within a disk operation, which then fails."""
        self._network.down(self.name, machine=True)
        if self.life is not None:
            self.life.killed = True
        self._wire.after(0, self.crash, "crash at a write")
        self._wire.after(0, then)

    def kill_life(self, life: NodeIncarnation) -> None:
        """Kills the node's process, unless it has been restarted since the incarnation `life`."""
        if self.life is life:
            self.kill("it did not stop")

    def slow_down(self, reason: int, delay_s: float) -> None:
        """Sets the extra disk latency caused by `reason`. The delays of different reasons add up."""
        self._delays_s[reason] = delay_s
        self.disk.delay_s = DISK_S + sum(self._delays_s.values())

    def pause(self) -> None:
        if self.life is not None and not self.is_paused:
            self.life.process.pause()
            is_machine = self._pauses.random() < MACHINE_PAUSED_CHANCE
            self._paused_too = self.life.children.living.copy() if is_machine else []
            for child in self._paused_too:
                child.process.pause()
            self._watch.paused(self)

    def resume(self) -> None:
        if self.life is not None and self.is_paused:
            self.life.process.resume()
            for child in self._paused_too:
                child.process.resume()
            self._watch.resumed(self)

    async def is_gone(self) -> None:
        """Waits until every process that ran on this machine has finished its tasks and closed its files."""
        while self._remains:
            await self._remains[0].wait()

    def _bury(self, why: str) -> None:
        if self.life is not None:
            life, self.life, self.state = self.life, None, NodeState.DOWN
            life.killed = True
            life.process.kill()
            life.children.kill()
            self._watch.stopped(self, why)

    async def _live(self, life: NodeIncarnation) -> None:
        failure: Exception | None = None
        try:
            await life.process.run(partial(self._run, life))
        except Exception as error:  # noqa: BLE001  # Any exception that ends a node is examined below.
            failure = error
        finally:
            life.children.kill()
            with trio.CancelScope(shield=True):
                await life.children.are_gone()
            self._remains.remove(life.gone)
            life.gone.set()
        if life.killed:
            return
        self._network.down(self.name)
        self.life, self.state = None, NodeState.DOWN
        if failure is None:
            self._watch.stopped(self, "stop")
            return
        ending = self._judge(failure)
        if self.release is not THIS_RELEASE and any(isinstance(leaf, RejectedByPeer) for leaf in _leaves(failure)):
            ending = replace(ending, excused=True, broken=False)  # The operator reads the error and upgrades.
            self.release = THIS_RELEASE
        if ending.broken:
            self.state = NodeState.BROKEN
        self._watch.ended(self, ending)

    async def _run(self, life: NodeIncarnation) -> None:
        environment = replace(self.environment(f"life {life.number}"), children=life.children)
        node, close = await environment.disk.run(partial(self._open, environment))
        try:
            life.node = node
            self._watch.started(self)
            await node.run(life.stop)
        finally:
            close()

    def _open(self, environment: Environment) -> tuple[WatchedNode, Callable[[], None]]:
        """Opens the node as `keycluster node run` does."""
        config = self.config
        unlock = lock_data(config.data, environment.disk)
        try:
            seal = open_seal(config, disk=environment.disk)
            secrets = open_secrets(
                seal, region=config.region, node=config.node, data=config.data, disk=environment.disk
            )
            if secrets.version > self.release.versions.newest:
                self.release = THIS_RELEASE  # The older release rejects the directory, so the operator upgrades.
            stores = open_stores(config, secrets, environment=environment, wal_pages_large=self.wal_pages_large)
        except BaseException:
            unlock()
            raise

        def close() -> None:
            stores.log.close()
            stores.state.close()
            unlock()

        try:
            node = WatchedNode(
                config,
                environment=environment,
                secrets=secrets,
                seal=seal,
                stores=stores,
                hardening=Hardening(swap_excluded=True),
                release=self.release,
                retention=self.retention,
            )
        except BaseException:
            close()
            raise
        node.member.watch, node.member.owner = self._watch, self
        self._watch.opened(self, secrets)
        return node, close

    def _judge(self, failure: Exception) -> NodeExit:
        leaves = list(_leaves(failure))
        return NodeExit(
            text=describe(failure),
            excused=all(self._is_excused(leaf) for leaf in leaves),
            broken=any(isinstance(leaf, _BREAKS) or self._is_of_rot(leaf) for leaf in leaves),
        )

    def _is_excused(self, failure: BaseException) -> bool:
        if self._is_of_rot(failure):
            return True
        return any(isinstance(failure, kind) and bool(excuses & self.excuses) for kind, excuses in _EXCUSES)

    def _is_of_rot(self, failure: BaseException) -> bool:
        """Whether the error can have been caused by the bit rot in `rotten`, or by live damage."""
        if self.is_damaged and isinstance(failure, (StoreError, StateDiverged, InvariantBroken)):
            return True
        for path in self.rotten:
            match failure:
                case StoreDamaged() | StoreFailed():
                    of_it = path.parent == failure.path.parent or path.is_relative_to(failure.path)
                case RolledBack():  # The log's last commit looked torn and was dropped.
                    of_it = path.name == LOG_NAME + _WAL
                case SealError():
                    of_it = path in (self.config.seal.path, self.config.data / SEALED_NAME)
                case _:
                    of_it = False
            if of_it:
                return True
        return False


def _nothing() -> None:
    pass


def _leaves(failure: BaseException) -> Iterator[BaseException]:
    if isinstance(failure, BaseExceptionGroup):
        for inner in failure.exceptions:
            yield from _leaves(inner)
    else:
        yield failure
