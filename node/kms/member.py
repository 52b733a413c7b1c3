"""The half of a node that participates in the region: Raft, the stores, peers, membership and scheduled work.

    stores → Raft core → replica → driver, peers → proposals (`Consensus`) → membership, rotation, maintenance

The request server uses this half only through `Consensus`.
"""

from collections.abc import Callable, Collection, Sequence
from functools import partial
from pathlib import Path

import structlog
import trio
from msgspec.structs import replace

from keycluster.cluster.consensus.history import HistoryReport
from keycluster.cluster.consensus.peer_messages import (
    CallCounts,
    DomainKeysAnswer,
    DomainKeysAsk,
    Forward,
    ForwardReply,
    Introduction,
    PeerMessage,
    ReplicaMessage,
    RoomLeft,
)
from keycluster.cluster.consensus.replica import Replica, ReplicaConfig
from keycluster.cluster.environment import Environment, ServeLimits
from keycluster.cluster.leases.messages import LeaseAsk, Rollback
from keycluster.cluster.leases.successor import best_successor
from keycluster.cluster.raft.config import RaftConfig
from keycluster.cluster.raft.core import RaftCore
from keycluster.cluster.raft.errors import RaftError
from keycluster.cluster.raft.messages import Entry
from keycluster.cluster.schema.audit.spools import drained_nodes
from keycluster.cluster.schema.commands import Outcome, stamp
from keycluster.cluster.schema.records import StateReader, Table
from keycluster.cluster.schema.region.records import load_region, region_version
from keycluster.cluster.schema.region.terms import load_newest_term, load_term
from keycluster.cluster.schema.region.voids import load_voids
from keycluster.cluster.store.errors import DiskFull
from keycluster.cluster.types import SECOND, Instant, LogIndex, NodeId, Term
from keycluster.cluster.versions import OLDEST_SERVED
from keycluster.node.common.concurrency.actors import ActorSpec, OnFailure
from keycluster.node.common.seals.sealing import SealedFile
from keycluster.node.common.storage.store_upkeep import StoreUpkeep
from keycluster.node.common.system.hardening import Hardening
from keycluster.node.kms.config import NodeConfig
from keycluster.node.kms.upkeep.backup.producer import measure_copy
from keycluster.node.kms.upkeep.consensus.disk_space import DiskSpaceMonitor
from keycluster.node.kms.upkeep.consensus.interface import NoSpaceForCopy, StateCopy
from keycluster.node.kms.upkeep.consensus.peer_histories import PeerHistories
from keycluster.node.kms.upkeep.consensus.peer_link import lease_timing
from keycluster.node.kms.upkeep.consensus.peers import Peer, Peers
from keycluster.node.kms.upkeep.consensus.proposals import Proposals
from keycluster.node.kms.upkeep.consensus.raft_driver import DEFAULT_RETENTION, LogRetention, RaftDriver, newest_stamp
from keycluster.node.kms.upkeep.consensus.scrub_reports import ScrubReporter
from keycluster.node.kms.upkeep.consensus.state_applier import ServerProcesses
from keycluster.node.kms.upkeep.consensus.store_checks import StoreChecks
from keycluster.node.kms.upkeep.consensus.store_executor import StoreExecutor
from keycluster.node.kms.upkeep.data_directory import Stores
from keycluster.node.kms.upkeep.maintenance import Maintenance
from keycluster.node.kms.upkeep.membership.actor import MembershipActor
from keycluster.node.kms.upkeep.membership.address_updater import AddressUpdater
from keycluster.node.kms.upkeep.membership.departures import Departures
from keycluster.node.kms.upkeep.membership.forgotten import ForgottenMembers
from keycluster.node.kms.upkeep.membership.key_registrar import KeyRegistrar
from keycluster.node.kms.upkeep.membership.peer_directory import PeerDirectory
from keycluster.node.kms.upkeep.membership.quorum_witness import QuorumWitness
from keycluster.node.kms.upkeep.membership.release import THIS_RELEASE, Release
from keycluster.node.kms.upkeep.membership.version_raiser import VersionRaiser
from keycluster.node.kms.upkeep.rotation.certificates import CertificateKeeper
from keycluster.node.kms.upkeep.rotation.domain_keys import DomainKeyKeeper
from keycluster.node.kms.upkeep.rotation.exchange import DomainKeyExchange
from keycluster.node.kms.upkeep.rotation.rotator import Rotator
from keycluster.node.kms.upkeep.status.condition_log import ConditionLog
from keycluster.node.kms.upkeep.status.warnings import (
    clock_warning,
    correction_warning,
    deletions_held_warning,
    destruction_warning,
    divergence_warning,
    paused_apply_warning,
    retention_warning,
    swap_warning,
    time_ahead_warning,
    void_warning,
)

NONCE_BYTES = 16  # Size of the nonce in a lease request.
HAND_OVER_S_MAX = 2.0  # Time that a stopping leader waits for another node to take over.
WITNESS_S_MAX = 1.0  # Time that a stopping node waits for a slow disk to record a lost quorum.
RETIRE_S_MAX = 2.0  # Time that any stopping node waits for its writes in flight.
LAST_ANSWERS_S = 0.05  # Time for the last responses to be sent, and for the leader to see the lease as expired.

log = structlog.get_logger(__name__)


class Member:
    """Wires up the components of a Raft member. `actors` returns the actors that run them."""

    def __init__(
        self,
        config: NodeConfig,
        *,
        environment: Environment,
        sealed_file: SealedFile,
        stores: Stores,
        hardening: Hardening,
        release: Release = THIS_RELEASE,
        retention: LogRetention = DEFAULT_RETENTION,
        borrowers: ServerProcesses | None = None,
        certificate_warning: Callable[[], str | None] = lambda: None,
        seal_warning: Callable[[], str | None] | None = None,
        has_spool_space: Callable[[], bool] = lambda: True,
        take_counts: Callable[[NodeId, CallCounts], None] = lambda _node, _counts: None,
    ) -> None:
        """`borrowers` are the request server processes that serve under this member's lease, or None if the node is a
        single process."""
        self._config = config
        self._borrowers = borrowers
        self._take_counts = take_counts
        self._certificate_warning = certificate_warning
        self._seal_warning = seal_warning or (lambda: hardening.seal_warning)
        self._clock = environment.clock
        self._disk = environment.disk
        self._peer_histories = PeerHistories(config.data, environment.disk)
        self._hardening = hardening
        self._stops = False
        self._asked_at: Instant | None = None  # Time of this node's last lease request.
        self.stores = stores
        self.upkeep = StoreUpkeep(config.node, (stores.state, stores.log), environment)
        view = stores.state.view
        self._work = StoreExecutor(environment.disk, stores.folder)
        self._certificates = CertificateKeeper(
            config, stores=stores, sealed_file=sealed_file, environment=environment, work=self._work
        )
        self.secrets = self._certificates.secrets
        self.directory = PeerDirectory(
            node=config.node,
            view=view,
            introduced=[Peer(c.node, c.identity_key, c.peer_address) for c in sealed_file.secrets.contacts],
            may_serve=lambda: self.replica.may_serve(self._clock.now()),
        )
        self.peers = Peers(
            node=config.node,
            region=config.region,
            network=environment.network,
            entropy=environment.entropy,
            identity=lambda: self.secrets().peer_identity,
            peer_ca=lambda: self.secrets().peer_cas,
            listen=config.peer.listen,
            directory=self.directory,
            timing=lease_timing(config),
            limits=ServeLimits(connections_max=config.peer.connections_max),
            versions=replace(release.versions, held=config.hold_version or 0),
        )
        self.replica = _make_replica(config, environment=environment, stores=stores)
        self.driver = RaftDriver(
            replica=self.replica,
            stores=stores,
            clock=environment.clock,
            disk=environment.disk,
            work=self._work,
            apply_entry=release.apply_entry,
            send=self._send,
            listener=self,
            need_version=sealed_file.rise_to,
            retention=retention,
            asked_at=self._callers_asked_at,
            borrowers=borrowers,
        )
        self._room = DiskSpaceMonitor(
            node=config.node,
            work=self._work,
            membership=lambda: self.replica.core.membership,
            connected=self.peers.connected,
            send=self.peers.send,
            has_spool_space=lambda: self.consensus.has_lease() and has_spool_space(),
        )
        self.consensus: Proposals = Proposals(
            node=config.node,
            replica=self.replica,
            view=view,
            clock=environment.clock,
            entropy=environment.entropy,
            send=self.peers.send,
            pump=self.driver.pump,
            warnings=lambda: tuple(self.warnings().values()),
            versions=self.peers.versions,
            may_grow=self._room.may_grow,
            copy_state=self._copy_state,
        )
        self.quorum_witness = QuorumWitness(
            config.data,
            environment.disk,
            environment.clock,
            has_lease=self.consensus.has_lease,
            has_quorum=self._has_quorum_left,
        )
        self._departures = Departures(node=config.node, consensus=self.consensus)
        self._membership = MembershipActor(
            node=config.node,
            replica=self.replica,
            view=view,
            clock=environment.clock,
            pump=self.driver.pump,
            until_leading=self.consensus.this_leads,
            may_leave=self._departures.may_leave,
        )
        self.consensus.subscribe(self._membership.alarm)
        self._versions = VersionRaiser(
            node=config.node,
            replica=self.replica,
            view=view,
            clock=environment.clock,
            pump=self.driver.pump,
            known=self.peers.versions,
        )
        self._forgotten = ForgottenMembers(
            node=config.node,
            view=view,
            leader=lambda: self.replica.core.leader,
            cluster_time=self.consensus.cluster_time,
            network=environment.network,
            secrets=self.secrets,
        )
        self._region_version = self.region_version()
        self.replica.has_old_state = region_version(view) < OLDEST_SERVED
        self._wire_rotation(sealed_file, environment)
        self._maintenance = Maintenance(
            node=config.node, consensus=self.consensus, keyring=stores.keyring, entropy=environment.entropy
        )
        self.peers.connect_to(self)

    def _wire_rotation(self, sealed_file: SealedFile, environment: Environment) -> None:
        node, keyring, entropy = self._config.node, self.stores.keyring, environment.entropy
        self._exchange = DomainKeyExchange(
            keyring=keyring, view=self.consensus.view, sealed_file=sealed_file, entropy=entropy, send=self.peers.send
        )
        self._domain_keys = DomainKeyKeeper(
            stores=self.stores,
            sealed_file=sealed_file,
            environment=environment,
            work=self._work,
            state=self.driver.state,
            exchange=self._exchange,
            peers=self._peers_leader_first,
            purge=self.driver.purge,
        )
        self._key_registrar = KeyRegistrar(
            node=node,
            consensus=self.consensus,
            work=self._work,
            hybrid_key=sealed_file.hybrid_key,
            has_domain_keys=self._domain_keys.has_all,
        )
        self._rotator = Rotator(node=node, consensus=self.consensus, keyring=keyring, entropy=entropy)
        for follower in (self._domain_keys, self._certificates.alarm, self._rotator.alarm, self._key_registrar.alarm):
            self.consensus.subscribe(follower)

    def _callers_asked_at(self) -> Instant:
        here = self.consensus.asked_at
        return here if self._borrowers is None else max(here, self._borrowers.asked_at)

    def _peers_leader_first(self) -> list[NodeId]:
        return sorted(self.peers.connected(), key=lambda peer: peer != self.replica.core.leader)

    def actors(self, bugs: Callable[[], int]) -> list[ActorSpec]:
        """Returns the member's actors in start order. `bugs` returns the number of requests that have met a bug."""
        scrubs = ScrubReporter(
            node=self._config.node,
            consensus=self.consensus,
            stores=self.stores,
            disk=self._disk,
            are_wals_scrubbed=self.driver.scrubber.is_done,
        )
        checks = StoreChecks(
            self.upkeep,
            stores=self.stores,
            driver=self.driver,
            bugs=bugs,
            hand_over=self._hand_over,
            on_rewritten=scrubs.note_rewrite,
        )
        updater = AddressUpdater(
            self._config, consensus=self.consensus, connected=self.peers.connected, send=self.peers.send
        )
        self.consensus.subscribe(updater.alarm)
        condition = ConditionLog(
            node=self._config.node,
            consensus=self.consensus,
            connected=self.peers.connected,
            warnings=self.warnings,
        )
        certify = partial(self._certificates.run, self.consensus, self.driver.state)
        return [
            ActorSpec("store checks", checks.run, OnFailure.STOP_NODE),
            ActorSpec("raft", self.driver.run, OnFailure.STOP_NODE),
            ActorSpec("proposals", self.consensus.run, OnFailure.STOP_NODE),
            ActorSpec("large commands", self.consensus.keep_pace, OnFailure.STOP_NODE),
            ActorSpec("peers", self.peers.run, OnFailure.STOP_NODE),
            ActorSpec("membership", self._membership.run, OnFailure.RESTART),
            ActorSpec("departures", self._departures.run, OnFailure.RESTART),
            ActorSpec("region's version", self._versions.run, OnFailure.RESTART),
            ActorSpec("forgotten members", self._forgotten.run, OnFailure.RESTART),
            ActorSpec("address updater", updater.run, OnFailure.RESTART),
            ActorSpec("hybrid key", self._key_registrar.run, OnFailure.STOP_NODE),
            ActorSpec("domain keys", self._domain_keys.run, OnFailure.STOP_NODE),
            ActorSpec("certificates", certify, OnFailure.STOP_NODE),
            ActorSpec("rotation", self._rotator.run, OnFailure.RESTART),
            ActorSpec("maintenance", self._maintenance.run, OnFailure.RESTART),
            ActorSpec("scrub reports", scrubs.run, OnFailure.RESTART),
            ActorSpec("room on the disk", self._room.run, OnFailure.STOP_NODE),
            ActorSpec("quorum witness", self.quorum_witness.run, OnFailure.RESTART),
            ActorSpec("condition log", condition.run, OnFailure.RESTART),
        ]

    def _has_quorum_left(self) -> bool:
        """Voters that have stopped cleanly aren't lost: after a planned shutdown, they may start without this node."""
        membership, reached = self.replica.core.membership, [self._config.node, *self.peers.connected()]
        return membership.has_quorum(reached) or membership.has_quorum(
            [*{*reached, *map(NodeId, drained_nodes(self.stores.state.view))}]
        )

    def another_has_spool_space(self) -> bool:
        return self._room.another_has_spool_space()

    async def _copy_state(self, path: Path) -> StateCopy:
        """Implements `Consensus.copy_state`.

        Verifies the copy, so that a bad backup is found now and not at a restore.
        """
        disk, state = self._disk, self.stores.state

        def copy() -> StateCopy:
            if not state.fits_copy(path.parent):
                raise NoSpaceForCopy
            try:
                meta = state.write_snapshot(path)
            except DiskFull:  # Something else has used up the space in the meantime.
                raise NoSpaceForCopy from None
            measured = measure_copy(disk, path, meta)
            state.check_snapshot(path, meta)
            return measured

        return await disk.run(copy)

    async def retire(self) -> None:
        """Prepares the node to stop without delaying the region or losing a response.

        The member stops renewing its lease and transfers leadership. It then rejects requests that need a lease, so
        that clients fail over to other nodes. It returns once the writes in flight have completed and its last lease
        has expired: a member that dies while holding a lease delays the region's next write by up to the lease time.
        """
        with trio.move_on_after(WITNESS_S_MAX):
            await self.quorum_witness.look()
        self._stops = True
        await self._hand_over()
        if self._borrowers is not None:
            self._borrowers.retire()
        with trio.CancelScope(shield=True):
            with trio.move_on_after(RETIRE_S_MAX):
                await self.consensus.retire()
            await trio.sleep(self._lease_left_s() + LAST_ANSWERS_S)

    def stay_member(self) -> None:
        """Resumes lease requests after `retire`, without serving.

        The requests carry this node's clock, and the leader needs a majority's clocks to timestamp any command.
        """
        self._stops = False

    def resume(self) -> None:
        """Lets the node renew its lease and serve again after `retire`."""
        self._stops = False
        self.consensus.resume()

    async def _hand_over(self) -> None:
        """Transfers leadership to a successor, so that the region doesn't have to wait for an election timeout."""
        core = self.replica.core
        if core.leader != self._config.node:
            return
        successor = best_successor(core, self._clock.now())
        if successor is None:
            return
        with trio.CancelScope(shield=True), trio.move_on_after(HAND_OVER_S_MAX):
            try:
                self.replica.transfer_leadership(successor, self._clock.now())
            except RaftError as refusal:
                log.info("can't transfer leadership", reason=str(refusal))
                return
            self.driver.pump()
            await self.consensus.another_leads()

    def _lease_left_s(self) -> float:
        if self._asked_at is None:
            return 0.0
        return max(0, self._asked_at + self._config.timing.lease_ns - self._clock.now()) / SECOND

    def _send(self, peer: NodeId, message: ReplicaMessage) -> bool:
        if isinstance(message, LeaseAsk):
            if self._stops:
                return False
            self._asked_at = self._clock.now()
        return self.peers.send(peer, message)

    @property
    def free_bytes(self) -> int | None:
        """The free space on the stores' disk at the last measurement, or None before the first."""
        return self._work.free_bytes

    def warnings(self) -> dict[str, str]:
        """Returns the current operator warnings, keyed by subject."""
        view, median = self.stores.state.view, self.replica.median_clock(self._clock.now())
        warnings = {
            "swap": swap_warning(self._hardening),
            "seal": self._seal_warning(),
            "clock": clock_warning(self.replica, self._clock.now()),
            "disk": self._work.warning(),
            "room": self._room.warning(),
            "sync": self.driver.sync_times.warning(),
            "scrub": self.driver.scrubber.warning(),
            "stores": self.upkeep.warning(),
            "divergence": divergence_warning(self.replica),
            "deletions": deletions_held_warning(view),
            "destruction": destruction_warning(view, median),
            "retention": retention_warning(view),
            "time": time_ahead_warning(view, median) or correction_warning(view),
            "void": void_warning(view),
            "apply": paused_apply_warning(self.replica, self._clock.now()),
            "membership": self._membership.warning(),
            "version": self._versions.warning(),
            "recovery": self._forgotten.warning(),
            "rotation": self._domain_keys.warning() or self._rotator.warning(),
            "certificate": self._certificate_warning(),
            "servers": None if self._borrowers is None else self._borrowers.warning(),
        }
        return {subject: warning for subject, warning in warnings.items() if warning is not None}

    # The `StateListener` interface, called by the Raft driver.

    def state_moved(
        self,
        entries: Sequence[Entry],
        outcomes: Sequence[Outcome | None],
        touched: Collection[tuple[int, bytes]],
    ) -> None:
        """Invalidates caches. The replica is told that the entries are applied only after this returns (rule L5)."""
        self.consensus.invalidate(touched)
        if any(table == Table.MEMBERS for table, _ in touched):
            self.directory.forget()
            self.peers.members_changed()
        self.consensus.state_moved(entries, outcomes, touched)

    async def snapshot_received(self) -> None:
        await self._domain_keys.prepare_snapshot()

    def state_replaced(self) -> None:
        self.consensus.clear()
        self.directory.forget()
        self.peers.members_changed()
        self.consensus.state_replaced()

    def stepped(self) -> None:
        self.consensus.stepped()
        if self.replica.has_old_state and region_version(self.stores.state.view) >= OLDEST_SERVED:
            self.replica.has_old_state = False
            self.consensus.wake_held_commands()
        if self.region_version() != self._region_version:
            self._region_version = self.region_version()
            self.peers.version_rose()

    # The `PeerReceiver` interface.

    def receive(self, sender: NodeId, messages: Sequence[PeerMessage]) -> None:
        for_replica: list[ReplicaMessage] = []
        for message in messages:
            if isinstance(message, Forward):
                self.consensus.take_forward(sender, message)
            elif isinstance(message, ForwardReply):
                self.consensus.take_reply(sender, message)
            elif isinstance(message, Introduction):
                self.directory.be_told(message)
                self.peers.members_changed()
            elif isinstance(message, RoomLeft):
                self._room.be_told(sender, message)
            elif isinstance(message, CallCounts):
                self._take_counts(sender, message)
            elif isinstance(message, DomainKeysAsk):
                self._exchange.answer(sender, message)
            elif isinstance(message, DomainKeysAnswer):
                self._exchange.take_answer(sender, message)
            else:
                for_replica.append(message)
        if for_replica:
            self.driver.receive(sender, for_replica)

    def known_of(self, peer: NodeId) -> tuple[Term, LogIndex] | None:
        return self.replica.known_of(peer)

    def region_version(self) -> int:
        return self.replica.core.version

    def learn_known_of_me(self, peer: NodeId, known: tuple[Term, LogIndex] | None) -> None:
        if known is not None:
            self.replica.learn_known_of_me(*known)

    def history(self) -> HistoryReport | None:
        view = self.stores.state.view
        newest = load_newest_term(view)
        return None if newest is None else HistoryReport(self.replica.core.term, newest, _latest_rollback(view))

    async def store_history(self, peer: NodeId, report: HistoryReport) -> None:
        await self._peer_histories.note(peer, report, self.stores.state.view)

    def learn_history(self, peer: NodeId, report: HistoryReport) -> None:
        self.replica.learn_history(peer, report)

    def peer_lost(self, peer: NodeId) -> None:
        self.consensus.peer_lost(peer)


def _make_replica(config: NodeConfig, *, environment: Environment, stores: Stores) -> Replica:
    view, now = stores.state.view, environment.clock.now()
    timing = config.timing
    raft = RaftConfig(election_ns=timing.election_ns, heartbeat_ns=timing.heartbeat_ns)
    raft.validate()
    core = RaftCore(
        node=config.node,
        config=raft,
        hard_state=stores.log.hard_state,
        log=stores.log,
        membership=view.membership,
        last_leader=view.last_leader,
        version=region_version(view),
        applied=view.applied_index,
        jitter=environment.entropy.jitter(),
        now=now,
    )
    time_floor, running_floor = newest_stamp(view)
    return Replica(
        core=core,
        config=ReplicaConfig(lease_ns=timing.lease_ns, renew_ns=timing.lease_ns // 4),
        nonces=lambda: environment.entropy.random_bytes(NONCE_BYTES),
        stamp=stamp,
        digest_at=stores.state.digest_at,
        rollback=lambda: _latest_rollback(view),
        term_record=lambda term: load_term(view, term),
        was_skipped=lambda index: index in load_voids(view).skipped,
        witness=stores.log.witness,
        applied=view.applied_index,
        digest=view.digest,
        time_floor=time_floor,
        running_floor=running_floor,
        now=now,
    )


def _latest_rollback(view: StateReader) -> Rollback | None:
    return None if (region := load_region(view)) is None else region.rollback
