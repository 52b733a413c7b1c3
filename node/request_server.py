"""The half of a node that answers callers: listeners, dispatch, operations, caches and the gate.

It knows the other half, the member, through `Consensus` alone.
"""

import hashlib
from collections.abc import Callable

import trio

from keycluster.cluster.crypto.hierarchy import Keyring
from keycluster.cluster.environment import AddressReport, Environment
from keycluster.cluster.types import SECOND
from keycluster.node.actors import ActorSpec, OnFailure
from keycluster.node.api.aws import AwsServer
from keycluster.node.api.dispatch import SETTLES_SECONDS, Dispatch
from keycluster.node.api.limits import port_limits, server_limits
from keycluster.node.api.native import NativeServer
from keycluster.node.api.withdrawals import Withdrawals
from keycluster.node.audit.changes import Changes
from keycluster.node.audit.delivery import Delivery
from keycluster.node.audit.digests.newest import NewestDigest
from keycluster.node.audit.digests.signer import TrailSigner
from keycluster.node.audit.gate import Gate
from keycluster.node.audit.guard import Guard
from keycluster.node.audit.key_uses import KeyUses
from keycluster.node.audit.room import SpoolRoom
from keycluster.node.audit.spool import Spool
from keycluster.node.audit.stores import object_store, place_of
from keycluster.node.audit.trail import Trail
from keycluster.node.audit.use_reports import UseReports
from keycluster.node.backup.maker import BackupMaker
from keycluster.node.config import NodeConfig
from keycluster.node.consensus.interface import Consensus
from keycluster.node.consensus.peer_link import lease_timing
from keycluster.node.data_folder import BACKUP_NAME
from keycluster.node.identity.sealing import NodeSecrets
from keycluster.node.key_stores.connector import KeyStoreConnector
from keycluster.node.key_stores.deletions import HsmDeletions
from keycluster.node.key_stores.sessions import KeyStoreSessions
from keycluster.node.membership.admission import Admitter
from keycluster.node.operations.admin import AdminHandlers, AuditStatus
from keycluster.node.operations.node_context import CACHE_BYTES_MAX, NodeContext
from keycluster.node.system.suspension import WatchedClock

AUDIT_FOLDER = "audit"
LAST_RECORDS_S = 2.0
LAST_ANSWERS_S = 0.02
LEASES_TO_SETTLE = 2  # A dead member's lease has to run out, and a leader may have to be elected.


class RequestServer:
    """Both APIs of one node, wired. `actors` run them."""

    def __init__(
        self,
        config: NodeConfig,
        *,
        environment: Environment,
        clock: WatchedClock,
        secrets: Callable[[], NodeSecrets],
        keyring: Keyring,
        consensus: Consensus,
    ) -> None:
        self._config = config
        self._network = environment.network
        self._identity = lambda: secrets().native_identity
        incarnation = environment.entropy.random_bytes(8).hex()
        uses = KeyUses(incarnation)
        self.context = NodeContext(
            region=config.region,
            node=config.node,
            keyring=keyring,
            entropy=environment.entropy,
            consensus=consensus,
            uses=uses,
            cache_bytes_max=config.cache_bytes or CACHE_BYTES_MAX,
        )
        consensus.subscribe(self.context)
        self.key_stores = KeyStoreSessions(
            az=config.az,
            consensus=consensus,
            keyring=self.context.keyring,
            network=environment.network,
            entropy=environment.entropy,
        )
        consensus.subscribe(self.key_stores)
        self._connector = KeyStoreConnector(
            node=config.node,
            consensus=consensus,
            keyring=self.context.keyring,
            entropy=environment.entropy,
            network=environment.network,
        )
        consensus.subscribe(self._connector)
        self._hsm_deletions = HsmDeletions(node=config.node, consensus=consensus, sessions=self.key_stores)
        audit = config.data / AUDIT_FOLDER
        self.room = room = SpoolRoom()
        self._spool = Spool(
            audit,
            incarnation=incarnation,
            disk=environment.audit_disk,
            room=room,
            synced=config.audit.sync,
        )
        store, self._store_actors = object_store(config, environment)
        self.signer = TrailSigner(
            folder=audit,
            store=store,
            place=place_of(config.audit.objects),
            node=config.node,
            consensus=consensus,
            keyring=self.context.keyring,
            environment=environment,
            every_s=config.audit.digest_seconds,
        )
        self._newest_digest = NewestDigest(consensus.view)
        consensus.subscribe(self._newest_digest)
        self.delivery = Delivery(
            self._spool,
            region=config.region,
            node=config.node,
            folder=audit,
            store=store,
            disk=environment.audit_disk,
            helpers=environment.helpers,
            every_s=config.audit.deliver_seconds,
            announce=self.signer.announcements.announce,
        )
        self.use_reports = UseReports(
            uses, node=config.node, consensus=consensus, spool=self._spool, period_s=config.audit.digest_seconds
        )
        session_of = self.context.rights.session
        trail = Trail(self._spool, cluster_time=consensus.cluster_time, uses=uses, session_of=session_of)
        self._changes = Changes(node=config.node, consensus=consensus, trail=trail)
        consensus.subscribe(self._changes)
        self._guard = Guard(node=config.node, consensus=consensus, room=room)
        self.gate = Gate(trail, recorded=self._changes.recorded, store_refusal=self.context.store_refusal)
        self._backups = BackupMaker(
            region=config.region,
            path=config.data / BACKUP_NAME,
            consensus=consensus,
            keyring=self.context.keyring,
            entropy=environment.entropy,
            disk=environment.disk,
        )
        dispatch = Dispatch(
            self.context,
            clock=clock,
            sessions=self.key_stores,
            helpers=environment.helpers,
            operators=AdminHandlers(
                self.context, az=config.az, backups=self._backups, audit=self.audit_status
            ).by_name(),
            room=room,
            settles_seconds=max(SETTLES_SECONDS, LEASES_TO_SETTLE * config.timing.lease_ns / SECOND),
        )
        admitter = Admitter(
            secrets=secrets, consensus=consensus, entropy=environment.entropy, timing=lease_timing(config)
        )
        self.native = NativeServer(
            context=self.context,
            dispatch=dispatch,
            gate=self.gate,
            clock=clock,
            certificate_sha256=lambda: hashlib.sha256(secrets().native_certificate).digest(),
            join=admitter.admit,
            limits=server_limits(config.native.connections_max),
        )
        self.aws = AwsServer(
            context=self.context,
            dispatch=dispatch,
            gate=self.gate,
            clock=clock,
            limits=server_limits(config.aws.connections_max),
        )
        consensus.subscribe(Withdrawals(consensus, (self.native.connections, self.aws.connections)))

    async def finish(self) -> None:
        """Lets the last answers leave, whose records are on their way to the disk."""
        with trio.CancelScope(shield=True), trio.move_on_after(LAST_RECORDS_S):
            await self._spool.finish()
            await trio.sleep(LAST_ANSWERS_S)

    def audit_status(self) -> AuditStatus:
        delivery = self.delivery.status()
        warnings = [self.room.trouble, delivery.trouble]
        if not self._config.audit.sync:
            warnings.append("audit records aren't synced ([audit] sync = false): a power cut may lose the newest")
        signed = self._newest_digest.end()
        return AuditStatus(delivery.spooled_bytes, delivery.oldest, signed, tuple(filter(None, warnings)))

    def actors(self) -> list[ActorSpec]:
        """In the order in which they start."""
        return [
            ActorSpec("audit spool", self._spool.run, OnFailure.STOP_NODE),
            ActorSpec("audit guard", self._guard.run, OnFailure.RESTART),
            ActorSpec("audit delivery", self.delivery.run, OnFailure.RESTART),
            *self._store_actors,
            ActorSpec("audit signer", self.signer.run, OnFailure.RESTART),
            ActorSpec("audit of changes", self._changes.run, OnFailure.RESTART),
            ActorSpec("audit of refusals", self.gate.small.run, OnFailure.RESTART),
            ActorSpec("use of keys", self.use_reports.run, OnFailure.RESTART),
            ActorSpec("key stores", self.key_stores.run, OnFailure.RESTART),
            ActorSpec("key store connector", self._connector.run, OnFailure.RESTART),
            ActorSpec("deletions in HSMs", self._hsm_deletions.run, OnFailure.RESTART),
            ActorSpec("backups", self._backups.run, OnFailure.RESTART),
            ActorSpec("native API", self._serve_native, OnFailure.STOP_NODE),
            ActorSpec("AWS API", self._serve_aws, OnFailure.STOP_NODE),
        ]

    async def _serve_native(self, task_status: AddressReport) -> None:
        await self._network.serve_native(
            self._config.native.listen,
            self.native.serve,
            identity=self._identity,
            limits=port_limits(self.native.limits),
            task_status=task_status,
        )

    async def _serve_aws(self, task_status: AddressReport) -> None:
        await self._network.serve_plain(
            self._config.aws.listen,
            self.aws.serve,
            identity=self._identity if self._config.aws.tls else None,
            limits=port_limits(self.aws.limits),
            task_status=task_status,
        )
