"""One simulated HSM node: the product's own `HsmNode` with a software token, on a machine that may fail.

It crashes like a KMS node (`region/node.py`): first the network goes down, then the disk loses unsynced writes, then
the process is killed. No fault here excuses the node exiting by itself, so that is always a finding.
"""

from collections.abc import Callable
from functools import partial
from typing import Final, override

import trio
from cryptography.hazmat.primitives.keywrap import aes_key_unwrap

from keycluster.cluster.environment import Environment
from keycluster.cluster.types import NodeId
from keycluster.cluster.wire.hsm import KEY_NAME_BYTES
from keycluster.cluster.wire.hsm_facts import FactKind, KeyFact
from keycluster.node.common.concurrency.actors import describe
from keycluster.node.common.hsm_protocol.facts import content_of
from keycluster.node.common.seals.source import open_seal
from keycluster.node.hsm.config import HsmConfig
from keycluster.node.hsm.run import HsmNode
from keycluster.node.hsm.state.record_store import RecordStore, StoreUpdate
from keycluster.node.hsm.state.secrets import LOCK_NAME, RECORDS_FOLDER, open_hsm_secrets
from keycluster.node.hsm.token.masking import Purpose
from keycluster.node.hsm.token.software import SoftwareToken
from keycluster.simulations.disk import CrashDisk
from keycluster.simulations.region.checks.state_checks import StateChecks
from keycluster.simulations.region.environment.clock import SimClock
from keycluster.simulations.region.environment.entropy import SimEntropy
from keycluster.simulations.region.environment.helpers import SimHelpers
from keycluster.simulations.region.environment.network import SimNetwork
from keycluster.simulations.region.environment.process import Process
from keycluster.simulations.region.environment.wire import Wire
from keycluster.simulations.trace import EventKind

CHECKER: Final = "hsm-endings"


class WatchedFacts(RecordStore):
    """The product's store of signed records, extended to report each write that has reached the disk."""

    written: Callable[[StoreUpdate], None]

    @override
    def write(self, change: StoreUpdate) -> None:
        super().write(change)
        self.written(change)


class SimHsm:
    """The machine of one HSM member. A replacement member gets a new one."""

    def __init__(
        self,
        config: HsmConfig,
        *,
        disk: CrashDisk,
        clock: SimClock,
        wire: Wire,
        network: SimNetwork,
        nursery: trio.Nursery,
        checks: StateChecks,
        seed: str,
    ) -> None:
        self.config = config
        self.name: NodeId = config.node
        self.disk = disk
        self.clock = clock
        self.is_lost = False
        """Whether the machine's disk is permanently gone."""
        self.kept: dict[bytes, int] = {}
        """The time at which each key first reached the disk, by key name."""
        self.running: HsmNode | None = None
        self.lives = 0
        self._wire = wire
        self._network = network
        self._nursery = nursery
        self._checks = checks
        self._seed = seed
        self._process: Process | None = None
        self._remains: list[trio.Event] = []

    @property
    def is_up(self) -> bool:
        return self._process is not None

    @property
    def is_paused(self) -> bool:
        return self._process is not None and self._process.paused

    @property
    def serves(self) -> bool:
        """Whether this HSM node has caught up with the other members and can reach them all."""
        if self.running is None:
            return False
        others, sharing = self.running.others, self.running.sharing
        return others.has_caught_up and others.reached >= sharing.others().keys() and not sharing.is_removed

    def environment(self, purpose: str) -> Environment:
        """Returns the environment for one process on this machine."""
        return Environment(
            clock=self.clock,
            entropy=SimEntropy(f"{self._seed}/{self.name}/{purpose}"),
            disk=self.disk.mount(),
            network=self._network.of(self.name),
            helpers=SimHelpers(),
            audit_disk=self.disk.mount(),
        )

    def start(self) -> None:
        """Starts the node, unless it is running or has lost its disk."""
        if self._process is None and not self.is_lost:
            self._network.up(self.name)
            self.lives += 1
            self._process = Process(f"{self.name}/{self.lives}")
            gone = trio.Event()
            self._remains.append(gone)
            self._nursery.start_soon(self._live, self._process, gone)

    def crash(self) -> None:
        """Crashes the machine."""
        self._network.down(self.name, machine=True)
        self.disk.crash()
        self._bury("crash")

    def kill(self) -> None:
        """Kills the process. Its writes are kept, whether synced or not."""
        self._network.down(self.name)
        self.disk.unmount()
        self._bury("kill")

    def lose(self) -> None:
        """Destroys the machine and its disk permanently."""
        self.crash()
        self.is_lost = True
        self._checks.note(self, "is lost")

    def pause(self) -> None:
        if self._process is not None:
            self._process.pause()
            self._checks.note(self, EventKind.PAUSES)

    def resume(self) -> None:
        if self._process is not None and self.is_paused:
            self._process.resume()
            self._checks.note(self, EventKind.RESUMES)

    async def is_gone(self) -> None:
        """Waits until all tasks of every process that ran on this machine have finished."""
        while self._remains:
            await self._remains[0].wait()

    def _bury(self, how: str) -> None:
        if self._process is not None:
            process, self._process, self.running = self._process, None, None
            process.kill()
            self._checks.note(self, EventKind.CRASHES, how)

    async def _live(self, process: Process, gone: trio.Event) -> None:
        self._checks.note(self, EventKind.STARTS, self.lives)
        try:
            await process.run(self._run)
        except Exception as error:  # noqa: BLE001  # Any exception is a finding.
            self._checks.found(CHECKER, f"{self.name} ended by itself: {describe(error)}")
        finally:
            self._remains.remove(gone)
            gone.set()
            if self._process is process:
                self._process = self.running = None

    async def _run(self) -> None:
        environment = self.environment(f"life {self.lives}")
        node, close = await environment.disk.run(partial(self._open, environment))
        try:
            self.running = node
            await node.run(trio.Event())
        finally:
            close()

    def _open(self, environment: Environment) -> tuple[HsmNode, Callable[[], None]]:
        """Opens the node as `keycluster hsm run` does."""
        config, disk = self.config, environment.disk
        unlock = disk.lock(config.data / LOCK_NAME)
        secrets = open_hsm_secrets(open_seal(config, disk=disk), data=config.data, disk=disk)
        store = WatchedFacts.open(
            config.data / RECORDS_FOLDER, key=secrets.store_key, disk=disk, entropy=environment.entropy
        )
        node = HsmNode(config, environment=environment, secrets=secrets, store=store)
        if isinstance(store, WatchedFacts) and isinstance(node.token, SoftwareToken):
            store.written = partial(self._has_written, node.token)

        def close() -> None:
            store.close()
            unlock()

        return node, close

    def _has_written(self, token: SoftwareToken, change: StoreUpdate) -> None:
        for fact in change.records:
            if fact.kind is FactKind.KEY:
                key = fact.name[:KEY_NAME_BYTES]
                self.kept.setdefault(key, self._wire.now_ns)
                wrapped = content_of(fact, KeyFact).wrapped
                masking_key = token._masking_key(Purpose.KEY_STORES)
                self._checks.secrecy.add(f"HSM key {fact.name.hex()}", aes_key_unwrap(masking_key, wrapped))
