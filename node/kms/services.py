"""Services that run once per node, in the member process, however many request servers the node has.

They cover audit delivery and signing, backups, the leader's work on custom key stores, operator requests and joins.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final

import trio
from msgspec import Struct

from keycluster.cluster.environment import Bucket, Environment, ObjectStore
from keycluster.cluster.schema.region.clock import load_clock
from keycluster.cluster.schema.region.members import load_members
from keycluster.cluster.schema.region.records import load_region
from keycluster.cluster.types import ClusterTime
from keycluster.cluster.wire.admin import (
    BusiestAccounts,
    DeliverAuditRecordsResponse,
    NodeCondition,
    NodeListeners,
    RequestServerStatus,
)
from keycluster.cluster.wire.errors import KMSInternalException
from keycluster.node.common.concurrency.actors import ActorSpec, OnFailure
from keycluster.node.common.seals.monitor import SealHealth
from keycluster.node.common.seals.sealing import NodeSecrets
from keycluster.node.kms.audit.delivery import Delivery
from keycluster.node.kms.audit.delivery_reports import DeliveryReporter
from keycluster.node.kms.audit.digests.newest import NewestDigest
from keycluster.node.kms.audit.digests.signer import TrailSigner
from keycluster.node.kms.audit.digests.signing_key import DigestKey
from keycluster.node.kms.audit.drain import SpoolDrain
from keycluster.node.kms.audit.incidents import IncidentRecorder
from keycluster.node.kms.audit.key_inventory import InventoryRecorder
from keycluster.node.kms.audit.lookup_service import FAILED_TEXT, TrailLookup
from keycluster.node.kms.audit.packing import PackedFile, PackedSummary
from keycluster.node.kms.audit.spool_limit import SpoolLimit
from keycluster.node.kms.audit.spool_monitor import SpoolMonitor
from keycluster.node.kms.audit.stores import object_store, place_of
from keycluster.node.kms.audit.summaries.late_files import FirstFileMarks
from keycluster.node.kms.audit.summaries.merge_schedule import MergeSchedule
from keycluster.node.kms.audit.summaries.uploads import SummaryUploads
from keycluster.node.kms.audit.write_auditor import WriteAuditor
from keycluster.node.kms.config import NodeConfig
from keycluster.node.kms.request_server import AUDIT_FOLDER, RequestServer
from keycluster.node.kms.serving.certificates.expiry import AnchorMonitor
from keycluster.node.kms.serving.framework.operator_context import AuditStatus, OperatorCall, OperatorContext
from keycluster.node.kms.serving.issuers.fetcher import IssuerKeyFetcher
from keycluster.node.kms.serving.key_stores.connector import KeyStoreConnector
from keycluster.node.kms.serving.key_stores.deletions import HsmDeletions
from keycluster.node.kms.serving.key_stores.inventory import KeyStoreInventory
from keycluster.node.kms.serving.key_stores.monitor import KeyStoreMonitor
from keycluster.node.kms.serving.registry import OPERATOR_HANDLERS
from keycluster.node.kms.serving.stored_restrictions import RestrictionMonitor
from keycluster.node.kms.upkeep.archive.status import ArchiverCondition
from keycluster.node.kms.upkeep.backup.exposure import ExposureTracker
from keycluster.node.kms.upkeep.backup.producer import BackupProducer
from keycluster.node.kms.upkeep.consensus.interface import Consensus
from keycluster.node.kms.upkeep.consensus.peer_link import lease_timing
from keycluster.node.kms.upkeep.data_directory import BACKUP_NAME, store_bytes
from keycluster.node.kms.upkeep.links.supervisor import RegionLinks
from keycluster.node.kms.upkeep.membership.admission import Admitter
from keycluster.node.kms.upkeep.membership.shared_settings import SharedSettings
from keycluster.node.kms.upkeep.multi_region.monitor import ProblemMonitor
from keycluster.node.kms.upkeep.multi_region.replicator import KeyReplicator

DELIVER_S_MAX: Final = 4.0
INCIDENT_S_MAX: Final = 3.0


class NodeServices:
    """Wires up the node-wide services and implements `MemberServices`. `actors` returns the actors that run them."""

    def __init__(
        self,
        config: NodeConfig,
        *,
        environment: Environment,
        secrets: Callable[[], NodeSecrets],
        consensus: Consensus,
        server: RequestServer,
        other_spools: Callable[[], Mapping[str, int]],
        servers: Callable[[], tuple[RequestServerStatus, ...]],
        cut_other_spools: Callable[[], Awaitable[None]] | None = None,
        condition: Callable[[], NodeCondition] = NodeCondition,
        request_self_test: Callable[[], None] = lambda: None,
        seals: Callable[[], SealHealth] = SealHealth,
        archiver: Callable[[], ArchiverCondition | None] = lambda: None,
        archive_store: Callable[[], ObjectStore | None] = lambda: None,
        busiest: Callable[[], BusiestAccounts | None] = lambda: None,
    ) -> None:
        """`other_spools` returns the audit spool segment that each other process is still writing. `servers` lists the
        request servers for `NodeStatus`."""
        self._config = config
        self._objects_disk = environment.objects_disk
        self._consensus = consensus
        self.condition = condition
        self.seals = seals
        self.archiver = archiver
        self._room = server.room
        keyring = server.context.keyring
        self._connector = KeyStoreConnector(
            node=config.node,
            consensus=consensus,
            keyring=keyring,
            entropy=environment.entropy,
            network=environment.network,
        )
        consensus.subscribe(self._connector)
        self._hsm_deletions = HsmDeletions(node=config.node, consensus=consensus, sessions=server.key_stores)
        self._key_stores = KeyStoreMonitor(node=config.node, consensus=consensus, sessions=server.key_stores)
        self._inventory = KeyStoreInventory(node=config.node, consensus=consensus, sessions=server.key_stores)
        self._issuer_keys = IssuerKeyFetcher(
            node=config.node, consensus=consensus, keyring=keyring, dial=environment.dial_https
        )
        self.links = RegionLinks(
            node=config.node,
            consensus=consensus,
            keyring=keyring,
            entropy=environment.entropy,
            network=environment.network,
            replicator=KeyReplicator(
                node=config.node, consensus=consensus, keyring=keyring, entropy=environment.entropy
            ),
        )
        audit = config.data / AUDIT_FOLDER
        store, self._store_actors, self._early_removal = object_store(
            config, environment, lambda: consensus.view, proven_time=self._proven_time, signing_key=self._signing_key
        )
        self._directory = None if isinstance(config.audit.objects, Bucket) else str(store)
        self.signer = TrailSigner(
            folder=audit,
            store=store,
            place=place_of(config.audit.objects),
            node=config.node,
            consensus=consensus,
            keyring=keyring,
            environment=environment,
            every_s=config.audit.digest_seconds,
        )
        self._newest_digest = NewestDigest(consensus.view)
        consensus.subscribe(self._newest_digest)
        self.delivery = Delivery(
            server.spool,
            region=config.region,
            node=config.node,
            folder=audit,
            store=store,
            disk=environment.audit_disk,
            helpers=environment.helpers,
            every_s=config.audit.deliver_seconds,
            announce=self.signer.announcements.announce,
            on_stored=self._summarise,
            others=other_spools,
            cut_others=cut_other_spools,
        )
        self.drain = SpoolDrain(
            node=config.node, consensus=consensus, delivery=self.delivery, announcements=self.signer.announcements
        )
        self._incidents = IncidentRecorder(
            node=config.node, consensus=consensus, trail=server.trail, delivery=self.delivery, signer=self.signer
        )
        self._lookup = TrailLookup(
            config,
            environment.open_helper,
            environment.lookup_limits,
            members=lambda: len(list(load_members(consensus.view))),
            disk=environment.disk,
        )
        objects = config.audit.objects
        self._summary_uploads = SummaryUploads(
            environment.open_bucket(objects) if isinstance(objects, Bucket) else store
        )
        self._first_files = FirstFileMarks()
        self._merges = MergeSchedule(self._lookup.merge_summaries, node=config.node, clock=environment.clock)
        self._changes = WriteAuditor(node=config.node, consensus=consensus, trail=server.trail)
        self._key_inventories = InventoryRecorder(
            node=config.node, consensus=consensus, trail=server.trail, room=server.room
        )
        self._delivery_reports = DeliveryReporter(
            node=config.node,
            consensus=consensus,
            journal=self._changes.journal,
            segments=self.delivery.undelivered,
            losses=lambda: self.delivery.losses,
            every_s=config.audit.deliver_seconds,
        )
        self._guard = SpoolMonitor(node=config.node, consensus=consensus, room=server.room)
        self.spool_limit = SpoolLimit(
            server.room,
            configured=config.audit.spool_bytes,
            folder=audit,
            disk=environment.audit_disk,
            store_bytes=partial(environment.disk.run, partial(store_bytes, config.data, environment.disk)),
            is_delivering=lambda: self.delivery.failure is None,
        )
        self._backups = BackupProducer(
            region=config.region,
            path=config.data / BACKUP_NAME,
            consensus=consensus,
            keyring=keyring,
            entropy=environment.entropy,
            disk=environment.disk,
        )
        self.exposure = ExposureTracker(consensus.view, lambda: (found := archiver()) is None or not found.own_key)
        consensus.subscribe(self.exposure)
        self.key_problems = ProblemMonitor(consensus.view, config.region)
        consensus.subscribe(self.key_problems)
        self._restrictions = RestrictionMonitor(consensus.view, environment.helpers)
        consensus.subscribe(self._restrictions)
        self._anchors = AnchorMonitor(consensus.view)
        consensus.subscribe(self._anchors)
        self._operator_context = OperatorContext(
            server.context,
            config.az,
            consensus,
            backups=self._backups,
            audit=self.audit_status,
            servers=servers,
            deliver=self._deliver_now,
            dial_https=environment.dial_https,
            links=self.links.describe,
            key_warnings=self.key_problems.warnings,
            restriction_warnings=self._restrictions.warnings,
            anchor_warnings=self._anchors.warnings,
            helpers=environment.helpers,
            key_stores=self._inventory.status,
            key_store_warning=self._key_stores.warning,
            device_warning=self._inventory.device_warning,
            condition=condition,
            request_self_test=request_self_test,
            seals=lambda: seals().seals,
            archiver=archiver,
            archive_store=archive_store,
            exposure=self.exposure.exposure,
            busiest=busiest,
            listeners=NodeListeners(
                proxies=config.balancing.proxies,
                drain_seconds=config.balancing.drain_seconds,
                metrics_listen=None if config.metrics is None else config.metrics.listen,
                metrics_tls=config.metrics is not None and config.metrics.tls,
            ),
        )
        self._admitter = Admitter(
            secrets=secrets,
            consensus=consensus,
            entropy=environment.entropy,
            timing=lease_timing(config),
            shared=lambda: SharedSettings.of(config, tuple(environment.bucket_variables().items())),
        )

    async def administer(self, operation: str, call: OperatorCall[Any]) -> Struct:
        if operation in ("CreateBackup", "SignAccountStatement"):
            # A region restored without the signing key would create a new one, and couldn't verify its predecessor's
            # trail. A statement needs the key, which a new region lacks until its first digest.
            await self._signing_key()
        response = await OPERATOR_HANDLERS[operation](self._operator_context, call)
        if operation == "ConfirmRestore":  # The operator's next step is `audit verify`.
            await self._incidents.until_recorded(INCIDENT_S_MAX)
        return response

    async def flush_audit(self) -> bool:
        """Delivers the audit records of all the node's processes now. Returns whether that succeeded."""
        return await self.delivery.flush()

    async def _deliver_now(self) -> DeliverAuditRecordsResponse:
        is_delivered, trouble = False, None
        with trio.move_on_after(DELIVER_S_MAX):
            is_delivered, trouble = await self.flush_audit(), self.delivery.failure
        try:
            records = await self.delivery.count_records()
        except OSError as error:
            raise KMSInternalException(f"This node's audit spool can't be read: {error.strerror}") from None
        return DeliverAuditRecordsResponse(
            is_delivered=is_delivered, records=records, trouble=trouble, directory=self._directory
        )

    def _summarise(self, files: Sequence[PackedFile], summaries: Sequence[PackedSummary]) -> None:
        self._summary_uploads.add((summary.name, summary.content) for summary in summaries)
        if self._config.audit.objects is None:
            self._summary_uploads.add(self._first_files.objects_for(file.name for file in files))
        self._merges.delivered(file.newest for file in files)

    async def _signing_key(self) -> DigestKey | None:
        return await self.signer.digests.signing_key()

    async def admit(self, question: bytes, *, source: str) -> bytes:
        return await self._admitter.admit(question, source=source)

    async def read_trail(self, question: bytes) -> bytes:
        if self._objects_disk is not None:
            try:
                await self._objects_disk.run(lambda: None)
            except OSError as error:  # The mount is absent, and its empty mount point would mean "no events".
                raise KMSInternalException(FAILED_TEXT, detail=error.strerror or "") from None
        return await self._lookup.ask(question)

    def recorded(self, event: bytes) -> None:
        self._changes.recorded(event)

    def unsigned_since(self) -> ClusterTime | None:
        return self._newest_digest.waiting_since()

    def audit_status(self) -> AuditStatus:
        delivery = self.delivery.status()
        warnings = [delivery.trouble or self._summary_uploads.trouble]
        if not self._config.audit.sync:
            warnings.append("audit records aren't synced ([audit] sync = false): a power failure may lose the newest")
        signed = self._newest_digest.signed_until(self._consensus.cluster_time())
        return AuditStatus(
            delivery.spooled_bytes,
            delivery.oldest,
            signed,
            tuple(filter(None, warnings)),
            self._room.trouble,
            early_removal=self._early_removal(),
            refusing=self.spool_limit.refusing(),
            seconds_left=self.spool_limit.seconds_left(),
        )

    def _proven_time(self) -> int:
        region, clock = load_region(self._consensus.view), load_clock(self._consensus.view)
        return 0 if region is None or clock is None else clock.proven_time(region.founded)

    def actors(self) -> list[ActorSpec]:
        """Returns the services' actors in start order. They start after the request server's."""
        return [
            ActorSpec("audit guard", self._guard.run, OnFailure.RESTART),
            ActorSpec("audit spool limit", self.spool_limit.run, OnFailure.RESTART),
            ActorSpec("audit delivery", self.delivery.run, OnFailure.RESTART),
            *self._store_actors,
            ActorSpec("audit signer", self.signer.run, OnFailure.RESTART),
            ActorSpec("audit drain", self.drain.run, OnFailure.RESTART),
            ActorSpec("audit incidents", self._incidents.run, OnFailure.RESTART),
            ActorSpec("audit delivery reports", self._delivery_reports.run, OnFailure.RESTART),
            ActorSpec("audit lookup", self._lookup.run, OnFailure.RESTART),
            ActorSpec("audit summary uploads", self._summary_uploads.run, OnFailure.RESTART),
            ActorSpec("audit summary merges", self._merges.run, OnFailure.RESTART),
            ActorSpec("audit of changes", self._changes.run, OnFailure.RESTART),
            ActorSpec("audit key inventories", self._key_inventories.run, OnFailure.RESTART),
            ActorSpec("key store connector", self._connector.run, OnFailure.RESTART),
            ActorSpec("deletions in HSMs", self._hsm_deletions.run, OnFailure.RESTART),
            ActorSpec("key store monitor", self._key_stores.run, OnFailure.RESTART),
            ActorSpec("key store inventory", self._inventory.run, OnFailure.RESTART),
            ActorSpec("issuer keys", self._issuer_keys.run, OnFailure.RESTART),
            ActorSpec("region links", self.links.run, OnFailure.RESTART),
            ActorSpec("multi-Region problems", self.key_problems.run, OnFailure.RESTART),
            ActorSpec("stored restrictions", self._restrictions.run, OnFailure.RESTART),
            ActorSpec("trust anchors", self._anchors.run, OnFailure.RESTART),
            ActorSpec("backups", self._backups.run, OnFailure.RESTART),
            ActorSpec("backup exposure", self.exposure.run, OnFailure.RESTART),
        ]
