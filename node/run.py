"""Wires one node and runs it.

A node has two halves, the member and the request server, joined by `Consensus`. Actors start in the order in which they
build on each other, so a server listens only when there is something behind it, and stop in reverse.
"""

from collections.abc import Callable
from dataclasses import replace
from importlib.metadata import version

import structlog
import trio

from keycluster.cluster.environment import Environment
from keycluster.cluster.invariant import InvariantBroken
from keycluster.cluster.replica import StateDiverged
from keycluster.cluster.store.errors import StoreError
from keycluster.cluster.witness import RolledBack
from keycluster.node.actors import ActorSpec, OnFailure, Supervisor
from keycluster.node.config import NodeConfig
from keycluster.node.consensus.raft_driver import DEFAULT_RETENTION, LogRetention
from keycluster.node.data_folder import Stores
from keycluster.node.identity.sealing import NodeSecrets, Seal, SealedFile
from keycluster.node.member import Member
from keycluster.node.monitoring.listener import MonitoringListener
from keycluster.node.monitoring.seen import Seen
from keycluster.node.release import THIS_RELEASE, Release
from keycluster.node.request_server import RequestServer
from keycluster.node.system.hardening import Hardening
from keycluster.node.system.suspension import WatchedClock

FATAL = (StoreError, StateDiverged, RolledBack, InvariantBroken)
"""Ends the node, whichever actor meets it: nothing is tried again on a store or a state that isn't what it must be."""

log = structlog.get_logger(__name__)


class Node:
    """One node. `run` runs it until `stop` is set or one of its parts fails."""

    member_type = Member
    """A simulation replaces it by a subclass that reports its steps."""

    def __init__(
        self,
        config: NodeConfig,
        *,
        environment: Environment,
        secrets: NodeSecrets,
        seal: Seal,
        stores: Stores,
        hardening: Hardening,
        release: Release = THIS_RELEASE,
        retention: LogRetention = DEFAULT_RETENTION,
    ) -> None:
        self.config = config
        self._network = environment.network
        clock = WatchedClock(environment.clock)
        environment = replace(environment, clock=clock)
        sealed_file = SealedFile(secrets, seal, data=config.data, disk=environment.disk, entropy=environment.entropy)
        self.member = self.member_type(
            config,
            environment=environment,
            sealed_file=sealed_file,
            stores=stores,
            hardening=hardening,
            release=release,
            retention=retention,
        )
        self.request_server = RequestServer(
            config,
            environment=environment,
            clock=clock,
            secrets=self.member.secrets,
            keyring=stores.keyring,
            consensus=self.member.consensus,
        )
        self._clock = clock
        self._identity = lambda: self.member.secrets().native_identity

    async def run(self, stop: trio.Event, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serves until `stop` is set, then hands over and ends. Raises what a part raises that must not fail."""
        async with trio.open_nursery() as nursery:
            supervisor = Supervisor(nursery, fatal=FATAL)
            monitoring = self._monitoring(lambda: supervisor.restarts)
            for actor in (*self.member.actors(), *self.request_server.actors(), *monitoring):
                await supervisor.start(actor)
            log.info("node is up", node=self.config.node, region=self.config.region, az=self.config.az)
            task_status.started()
            await stop.wait()
            await self.request_server.use_reports.finish()  # While there is a leader: all nodes may be stopping.
            await self.member.retire()
            await self.request_server.finish()
            await supervisor.stop()
        log.info("node has stopped", node=self.config.node)

    def _monitoring(self, restarts: Callable[[], int]) -> list[ActorSpec]:
        if self.config.metrics is None:
            return []
        release = version("keycluster")

        def look() -> Seen:
            return Seen(
                self.config,
                release=release,
                member=self.member,
                server=self.request_server,
                clock=self._clock,
                restarts=restarts,
            )

        listener = MonitoringListener(self.config.metrics, network=self._network, identity=self._identity, look=look)
        return [ActorSpec("monitoring", listener.run, OnFailure.RESTART)]
