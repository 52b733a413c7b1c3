"""Wires up a node and runs it.

A node has two halves, the member and the request server, connected by `Consensus`. It may have more request servers in
separate processes. Actors start in dependency order, so a server listens only once it can handle requests, and stop in
reverse order.
"""

import os
from collections.abc import Callable
from dataclasses import replace
from functools import cache, partial
from importlib.metadata import version
from pathlib import Path

import structlog
import trio

from keycluster.cluster.consensus.peer_messages import CallCounts
from keycluster.cluster.consensus.replica import StateDiverged
from keycluster.cluster.consensus.witness import RolledBack
from keycluster.cluster.environment import Environment, TlsIdentity
from keycluster.cluster.invariant import InvariantBroken
from keycluster.cluster.schema.region.records import load_region
from keycluster.cluster.store.errors import StoreError
from keycluster.cluster.types import SECOND, NodeId
from keycluster.cluster.wire.admin import NodeCondition, NodeWarning, RequestServerStatus
from keycluster.node.common.concurrency.actors import ActorSpec, OnFailure, Supervisor
from keycluster.node.common.concurrency.shared_counters import ALONE
from keycluster.node.common.seals.monitor import SealHealth, SealMonitor
from keycluster.node.common.seals.sealing import NodeSecrets, Seal, SealedFile
from keycluster.node.common.seals.server import SealServer
from keycluster.node.common.settings.seals import sealing_regions
from keycluster.node.common.system.certificate_files import CertificateFiles
from keycluster.node.common.system.hardening import Hardening
from keycluster.node.common.system.suspension import WatchedClock
from keycluster.node.common.system.variables import NodeVariables
from keycluster.node.kms.audit.seal_changes import record_seal_change
from keycluster.node.kms.config import NodeConfig
from keycluster.node.kms.member import Member
from keycluster.node.kms.monitoring.listener import MonitoringListener
from keycluster.node.kms.monitoring.snapshot import MetricsSnapshot
from keycluster.node.kms.processes.pool import ServerPool
from keycluster.node.kms.processes.rpc_server import RpcTargets
from keycluster.node.kms.processes.supervised import ServerState
from keycluster.node.kms.request_server import FIRST_SERVER, INCARNATION_BYTES, RequestServer, ServerConfig
from keycluster.node.kms.services import NodeServices
from keycluster.node.kms.serving.rates.exchange import CountExchange
from keycluster.node.kms.startup.self_test import Inspector, SelfTest
from keycluster.node.kms.upkeep.archive.archiver import Archiver
from keycluster.node.kms.upkeep.archive.rollback import RollbackGuard
from keycluster.node.kms.upkeep.archive.segment_writer import LogSource
from keycluster.node.kms.upkeep.consensus.raft_driver import DEFAULT_RETENTION, LogRetention
from keycluster.node.kms.upkeep.data_directory import ARCHIVE_NAME, Stores
from keycluster.node.kms.upkeep.membership.release import THIS_RELEASE, Release
from keycluster.node.kms.upkeep.membership.shared_settings import SettingsRecorder
from keycluster.node.kms.upkeep.status.warnings import correction_warning

FATAL = (StoreError, StateDiverged, RolledBack, InvariantBroken)
"""Errors that stop the node from any actor: retrying can't help if a store or the state is corrupt."""

CONNECTIONS_GRACE_S = 1.0
"""Time that a stopping node with `drain_seconds` gives the AWS API's clients to leave their connections."""

log = structlog.get_logger(__name__)


@cache
def _running_release() -> str:
    """Cached, because an upgrade replaces the metadata under a running process."""
    return version("keycluster")


class Node:
    """A Keycluster node. `run` runs it until `stop` is set or one of its components fails."""

    member_type = Member
    """Simulations replace this with a subclass of `Member` that reports its steps."""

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
        config_file: Path | None = None,
        variables: NodeVariables | None = None,
        commit: str | None = None,
    ) -> None:
        """With `config_file`, the node tests itself, records its settings, and accepts changes of its seals.

        `variables` are those of `environment`, which the node then reloads. `commit` is the Git commit that the node
        reports in its status and metrics.
        """
        self.config = config
        self._network = environment.network
        clock = WatchedClock(environment.clock)
        environment = replace(environment, clock=clock)
        sealed_file = SealedFile(secrets, seal, data=config.data, disk=environment.disk, entropy=environment.entropy)
        self._certificate = certificate = CertificateFiles(config.balancing.certificate, clock)
        seals = None if config_file is None else SealMonitor(config, config_file, environment.disk)
        self._is_stopping = False
        self._children = children = environment.children
        serve = ServerConfig.of(config, processes=1 if children is None else config.processes or 1)
        self.pool: ServerPool | None = None
        """The request server processes, or None if the node is a single process."""
        if children is not None and serve.processes > 1:
            self.pool = ServerPool(
                serve,
                children=children,
                clock=clock,
                entropy=environment.entropy,
                secrets=self._secrets,
                aws_identity=certificate.identity,
            )
        self.member = self.member_type(
            config,
            environment=environment,
            sealed_file=sealed_file,
            stores=stores,
            hardening=hardening,
            release=release,
            retention=retention,
            borrowers=self.pool,
            certificate_warning=certificate.warning,
            seal_warning=None if seals is None else seals.warning,
            has_spool_space=lambda: not self.request_server.room.refusal(""),
            take_counts=lambda node, counts: self._counts.take(node, counts),  # noqa: PLW0108  # It doesn't exist yet.
        )
        self._counts: CountExchange = CountExchange(
            config.node,
            stores.state.view,
            self.member.peers,
            voters=lambda: self.member.replica.core.membership.all_voters,
            deliver=self._deliver_counts,
        )
        self._clock = clock
        self.request_server = RequestServer(
            serve,
            environment=environment,
            clock=clock,
            identity=self._identity,
            keyring=stores.keyring,
            consensus=self.member.consensus,
            duties=lambda: self.duties,
            incarnation=environment.entropy.random_bytes(INCARNATION_BYTES).hex(),
            tally=ALONE if self.pool is None else self.pool.tally,
            publish_counts=self._counts.publish,
            reach=self._counts.reach,
            aws_identity=certificate.identity,
        )
        self.archiver = self._wire_archive(stores, environment)
        """None if the node has no `[archive]` setting."""
        self._self_test: SelfTest | None = None
        self._release, self._commit = _running_release(), commit
        self.duties: NodeServices = NodeServices(
            config,
            environment=environment,
            secrets=self._secrets,
            consensus=self.member.consensus,
            server=self.request_server,
            other_spools=dict if self.pool is None else self.pool.open_segments,
            servers=self._servers,
            cut_other_spools=None if self.pool is None else self.pool.cut_spools,
            condition=self._condition,
            request_self_test=self._request_self_test,
            seals=SealHealth if seals is None else lambda: seals.health,
            archiver=lambda: None if self.archiver is None else self.archiver.condition(),
            archive_store=lambda: None if self.archiver is None else self.archiver.store_in_use(),
            busiest=self._counts.busiest,
        )
        self._file_actors: list[ActorSpec] = []
        if seals is not None:
            self._file_actors += self._wire_seals(seals, sealed_file, environment)
            self._file_actors += self._wire_settings(seals, variables or NodeVariables(os.environ), environment)

    def _wire_settings(self, seals: SealMonitor, variables: NodeVariables, environment: Environment) -> list[ActorSpec]:
        inspector = Inspector(self.config, seals.config_file, variables)
        self._self_test = SelfTest(
            inspector,
            [seals.refresh, self._certificate.reload, self._test_delivery, self._test_archive],
            self.member.peers.test_dials,
        )
        recorder = SettingsRecorder(self.config, environment.bucket_variables, self.member.consensus)
        actors = [ActorSpec("shared settings", recorder.run, OnFailure.RESTART)]
        if variables.file is not None and self.config.has_bucket:
            actors.append(ActorSpec("environment file", variables.run, OnFailure.RESTART))
        return actors

    def _wire_archive(self, stores: Stores, environment: Environment) -> Archiver | None:
        if self.config.archive is None:
            return None
        return Archiver(
            self.config.archive,
            LogSource(
                stores.log,
                stores.state.digest_at,
                self.member.driver.unwanted,
                lambda: self.member.replica.divergence.ended_at(self._clock.now()),
            ),
            node=self.config.node,
            copy=stores.folder / ARCHIVE_NAME,
            consensus=self.member.consensus,
            keyring=stores.keyring,
            environment=environment,
        )

    def _rollback_guard(self) -> RollbackGuard | None:
        if self.archiver is None:
            return None
        member = self.member
        return RollbackGuard(
            self.archiver.destination,
            replica=member.replica,
            consensus=member.consensus,
            stored=member.stores.log,
            keyring=member.stores.keyring,
        )

    def _wire_seals(self, monitor: SealMonitor, file: SealedFile, environment: Environment) -> list[ActorSpec]:
        record = partial(record_seal_change, self.request_server.trail, self.member.consensus, self._clock)
        sealed_by = sealing_regions(self.config.seal)
        return SealServer(monitor, file, entropy=environment.entropy, record=record, sealed_by=sealed_by).actors()

    async def run(self, stop: trio.Event, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serves until `stop` is set, then transfers leadership and exits. A component's fatal error propagates.

        A node that is about to be removed stops serving earlier, and remains a member until its peers reject it.
        """
        async with trio.open_nursery() as nursery:
            supervisor, listeners = Supervisor(nursery, fatal=FATAL), Supervisor(nursery, fatal=FATAL)
            drain = self.duties.drain
            if self.pool is not None and drain.is_requested:
                await self.pool.finish()
            guard = self._rollback_guard()
            if guard is not None:
                await guard.look()
            for actor in self._actors():
                await supervisor.start(actor)
            if guard is not None:
                await supervisor.start(ActorSpec("rollback guard", guard.run, OnFailure.STOP_NODE))
            if not drain.is_requested:
                await self._listen(listeners)
            for actor in self._monitoring(lambda: supervisor.restarts):
                await supervisor.start(actor)
            log.info("node is up", node=self.config.node, region=self.config.region, az=self.config.az)
            task_status.started()
            while True:
                if await drain.until_requested(stop):
                    log.info("this node is being removed: it stops serving and drains its audit spool")
                await self._send_clients_away(is_removed=not stop.is_set())
                await self._stop_serving(listeners)
                if not stop.is_set():
                    self.member.stay_member()
                await drain.drain(stop)
                if not await drain.until_released(stop):
                    break
                log.info("this node's removal is delayed: it resumes serving")
                self.member.resume()
                if self.pool is not None:
                    self.pool.resume()
                await self._listen(listeners)
            await supervisor.stop()
        log.info("node has stopped", node=self.config.node)

    async def _listen(self, listeners: Supervisor) -> None:
        for actor in self.request_server.listeners():
            await listeners.start(actor)
        self._is_stopping = False

    async def _send_clients_away(self, *, is_removed: bool) -> None:
        """Moves the AWS API's clients to other nodes, while this one can still serve their last requests."""
        self._is_stopping = True
        drain_s = self.config.balancing.drain_seconds if self.member.consensus.may_serve() else 0
        if drain_s and not is_removed:  # The leader waits only briefly for a node that it removes.
            log.info("this node is stopping: it reports not ready, and keeps serving", seconds=drain_s)
            await trio.sleep(drain_s)
        grace_s = CONNECTIONS_GRACE_S if drain_s else 0.0
        if self.pool is not None:
            self.pool.drain_connections(grace_s)
        await self.request_server.drain_connections(grace_s)

    async def _stop_serving(self, listeners: Supervisor) -> None:
        """Stops serving gracefully. Afterwards the audit records of all this node's responses are on its disk, awaiting
        delivery."""
        await self.request_server.use_reports.finish()  # First, while there is a leader: all nodes may be stopping.
        if self.pool is not None:
            await self.pool.report_uses()
        await self.member.retire()
        if self.pool is not None:
            await self.pool.finish()
        await self.request_server.finish()
        await listeners.stop()
        await self.request_server.gate.small.record()

    def _actors(self) -> list[ActorSpec]:
        actors = [
            *self.member.actors(self._bugs),
            *self.request_server.actors(),
            *self.duties.actors(),
            *self._file_actors,
        ]
        if self.archiver is not None:
            actors += self.archiver.actors()
        if self._self_test is not None:
            actors.append(ActorSpec("self-test", self._self_test.run, OnFailure.RESTART))
        if self.config.balancing.certificate is not None:
            actors.append(ActorSpec("certificate files", self._certificate.run, OnFailure.RESTART))
        if self.pool is not None:
            host = RpcTargets(self.member.consensus, self.duties, self.request_server, self._counts)
            run = partial(self.pool.run, host, self.member.driver.state.renew)
            actors.append(ActorSpec("request servers", run, OnFailure.STOP_NODE))
        return actors

    def _deliver_counts(self, node: NodeId, counts: CallCounts) -> None:
        sender = counts.process if node == self.config.node else 0
        if sender != FIRST_SERVER:
            self.request_server.rates.take(node, counts)
        if self.pool is not None:
            self.pool.deliver_counts(node, counts, but=sender)

    def _request_self_test(self) -> None:
        if self._self_test is not None:
            self._self_test.request()

    async def _test_delivery(self) -> None:
        await self.duties.flush_audit()

    async def _test_archive(self) -> None:
        if self.archiver is not None:
            await self.archiver.check_now()

    def _condition(self) -> NodeCondition:
        test, warnings = self._self_test, self.member.warnings()
        inspection = None if test is None else test.inspection
        if inspection is not None and inspection.config_error is not None:
            warnings["config"] = f"this node wouldn't start again, or wouldn't work: {inspection.config_error}"
        offset_ns, unsigned = self.member.replica.clock_offset_ns(self._clock.now()), self.duties.unsigned_since()
        region = load_region(self.member.consensus.view)
        kinds = {correction_warning(self.member.consensus.view): "corrected"}
        return NodeCondition(
            warnings=tuple(
                NodeWarning(about=about, text=text, kind=kinds.get(text)) for about, text in warnings.items()
            ),
            peers_connected=tuple(self.member.peers.connected()),
            clock_offset_seconds=None if offset_ns is None else offset_ns / SECOND,
            disk_free_bytes=self.member.free_bytes,
            certificate_remaining_seconds=self._certificate.seconds_left(),
            audit_unsigned_since=unsigned / SECOND if unsigned else None,
            stores_verified=self.member.upkeep.verified_at / SECOND,
            release=self._release,
            commit=self._commit,
            awaits_confirmation=region is not None and bool(region.held_before),
            inspection=inspection,
            is_testing=test is not None and test.is_testing,
            peer_dials=None if test is None else test.peer_dials,
            log_sync_seconds=self.member.driver.sync_times.median_s,
        )

    def _bugs(self) -> int:
        others = () if self.pool is None else self.pool.servers
        return self.request_server.bugs + sum(server.condition.bugs for server in others)

    def _secrets(self) -> NodeSecrets:
        return self.member.secrets()

    def _identity(self) -> TlsIdentity:
        return self._secrets().native_identity

    def _servers(self) -> tuple[RequestServerStatus, ...]:
        first = RequestServerStatus(
            number=FIRST_SERVER,
            pid=None if self._children is None else self._children.own_pid,
            state=ServerState.READY.value,
            connections=sum(api.connections.count for api in self.request_server.apis.values()),
            restarts=0,
        )
        return (first,) if self.pool is None else (first, *self.pool.status())

    def _monitoring(self, restarts: Callable[[], int]) -> list[ActorSpec]:
        if self.config.metrics is None:
            return []

        def look() -> MetricsSnapshot:
            return MetricsSnapshot(
                self.config,
                release=self._release,
                commit=self._commit,
                member=self.member,
                server=self.request_server,
                duties=self.duties,
                others=() if self.pool is None else self.pool.servers,
                clock=self._clock,
                restarts=restarts,
                children=self._children,
                is_stopping=self._is_stopping,
                certificate=self._certificate,
            )

        listener = MonitoringListener(self.config.metrics, network=self._network, identity=self._identity, look=look)
        return [ActorSpec("monitoring", listener.run, OnFailure.RESTART)]
