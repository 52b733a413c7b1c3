"""Assembles and runs an HSM node.

Its components start in dependency order: the token, the keys in it, the audit log, the connections to other members,
and finally the listeners. They stop in reverse order.
"""

import math
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

import structlog
import trio

from keycluster.cluster.crypto.approvals import fingerprint
from keycluster.cluster.environment import ByteStream, Environment, ServeLimits, StreamHandler
from keycluster.cluster.invariant import InvariantBroken
from keycluster.cluster.store.errors import DiskFull, StoreDamaged, StoreError
from keycluster.cluster.types import SECOND
from keycluster.cluster.wire.hsm import HSM_LINK_VERSION, HsmRefusal
from keycluster.node.common.concurrency.actors import ActorSpec, OnFailure, Supervisor
from keycluster.node.common.hsm_protocol.facts import RecordSigner
from keycluster.node.common.identity.pki import public_key_of
from keycluster.node.common.settings.listeners import ListenerConfig
from keycluster.node.common.storage.retention_rule import RetentionRule
from keycluster.node.common.storage.store_upkeep import StoreUpkeep
from keycluster.node.hsm.applications.commands import ApplicationCommands
from keycluster.node.hsm.applications.crypto_users import CryptoUsers
from keycluster.node.hsm.applications.keys import ApplicationKeys
from keycluster.node.hsm.commands import CommandHandler
from keycluster.node.hsm.config import LOG_BYTES_LIMIT, HsmConfig
from keycluster.node.hsm.custody.automatic import AutomaticBackups, OpenStore, no_stores
from keycluster.node.hsm.custody.commands import CustodyCommands
from keycluster.node.hsm.custody.device_keys import DeviceKeys
from keycluster.node.hsm.custody.rotation import RotationCommands
from keycluster.node.hsm.custody.snapshots import SnapshotSource
from keycluster.node.hsm.double_encryption import DoubleEncryption
from keycluster.node.hsm.encryption_budget import BLOCK, EncryptionBudget
from keycluster.node.hsm.keys import TenantKeys
from keycluster.node.hsm.kmip.client_access import ClientAccess
from keycluster.node.hsm.kmip.host import KmipHost
from keycluster.node.hsm.kmip.operations import KmipOperations
from keycluster.node.hsm.kmip.server import KmipServer
from keycluster.node.hsm.kmip.shared_objects import SharedObjects
from keycluster.node.hsm.membership import MembershipCommands
from keycluster.node.hsm.rate_limit import KeyUseLimiter
from keycluster.node.hsm.server import HsmServer
from keycluster.node.hsm.state.log import FILE_BYTES_MAX, HsmLog
from keycluster.node.hsm.state.log_retention import LogRetention
from keycluster.node.hsm.state.masking_keys import MaskingKeys
from keycluster.node.hsm.state.member_reports import reported_version, write_report
from keycluster.node.hsm.state.member_tls import MemberTls
from keycluster.node.hsm.state.peer_connections import PeerConnections
from keycluster.node.hsm.state.record_store import DAMAGED_NAME, REWRITTEN, RecordStore
from keycluster.node.hsm.state.replicated_state import ENCRYPTIONS_MAX, ReplicatedState
from keycluster.node.hsm.state.rotation_attempts import RotationAttempts
from keycluster.node.hsm.state.secrets import LOG_FOLDER, HsmSecrets
from keycluster.node.hsm.state.session_tombstones import SessionTombstones
from keycluster.node.hsm.token.device.client import Device
from keycluster.node.hsm.token.interface import TokenError, TokenFailed
from keycluster.node.hsm.tokens import open_token
from keycluster.node.hsm.users import Users

FATAL: Final = (StoreError, InvariantBroken, TokenError)
"""Exceptions that stop the node if any component raises them. Token failures during requests become error responses."""
UPKEEP_POLL_S: Final = 5.0
LOG_FILES_MIN: Final = 8
"""A log with a small `log_bytes` still has this many files, so that one deletion takes only a part of it."""

log = structlog.get_logger(__name__)


class HsmNode:
    """An HSM node. `run` runs it until `stop` is set or one of its components fails."""

    def __init__(
        self,
        config: HsmConfig,
        *,
        environment: Environment,
        secrets: HsmSecrets,
        store: RecordStore,
        encryptions_max: int = ENCRYPTIONS_MAX,
        open_store: OpenStore = no_stores,
    ) -> None:
        """Assembles the node's components. `encryptions_max` is the encryption limit per key. Only tests change it."""
        self.config = config
        self._network = environment.network
        self._clock = environment.clock
        self._disk = environment.disk
        disk, entropy, clock = environment.disk, environment.entropy, environment.clock
        self.token = open_token(config, secrets, disk=disk, entropy=entropy)
        rule = RetentionRule(
            config.data / LOG_FOLDER, environment.audit_disk, config.log_days, config.log_bytes, config.data
        )
        file_bytes_max = min(FILE_BYTES_MAX, (config.log_bytes or LOG_BYTES_LIMIT) // LOG_FILES_MIN)
        self.log = HsmLog(rule.folder, disk=rule.disk, file_bytes_max=file_bytes_max)
        self.sharing = ReplicatedState(
            secrets.membership,
            store=store,
            token=self.token,
            disk=disk,
            signer=RecordSigner(secrets.cluster_id, secrets.node, secrets.private_key),
            encryptions_max=encryptions_max,
        )
        self.tls = MemberTls(self.sharing, secrets.identity)
        self.others = PeerConnections(
            self.sharing,
            network=environment.network,
            identity=self.tls.identity,
            entropy=entropy,
            cut_off_s=config.cut_off_seconds or math.inf,
        )
        encryptions = EncryptionBudget(self.sharing, self.others, block=min(BLOCK, max(1, encryptions_max // 64)))
        self.users = Users(self.sharing, self.others, entropy=entropy, helpers=environment.helpers, clock=clock)
        access = ClientAccess(self.sharing, self.others, self.users, clock=clock)
        self.device = None if config.device is None else Device(config.device, config.data, disk)
        double = DoubleEncryption(self.token, self.device, entropy)
        self.attempts = RotationAttempts(self.sharing, self.others)
        self.upkeep = StoreUpkeep(config.node, (store,), environment)
        self.log_retention = LogRetention(rule, self.log, self.sharing, self.others, clock=clock)
        members = MembershipCommands(
            self.sharing,
            self.others,
            self.attempts,
            token=self.token,
            log=self.log,
            retention=self.log_retention,
            upkeep=self.upkeep,
        )
        self._tombstones = SessionTombstones(self.sharing, self.others, members.cursors)
        snapshots = SnapshotSource(
            self.sharing, self.others, token=self.token, private_key=secrets.private_key, clock=clock, entropy=entropy
        )
        self.backups = AutomaticBackups(
            self.sharing,
            snapshots,
            trouble=members.trouble,
            hsm_log=self.log,
            environment=environment,
            open_store=open_store,
        )
        self.keys = TenantKeys(
            self.sharing,
            self.others,
            encryptions,
            token=self.token,
            double=double,
            clock=clock,
            backups=self.backups,
        )
        rate = KeyUseLimiter(clock, config.uses_per_second)
        masking = MaskingKeys(self.sharing, self.others, token=self.token)
        self.application_keys = ApplicationKeys(
            self.sharing, self.others, masking, token=self.token, clock=clock, backups=self.backups
        )
        self.crypto_users = CryptoUsers(
            self.sharing,
            self.others,
            entropy=entropy,
            helpers=environment.helpers,
            clock=clock,
            connections_max=config.link.connections_max,
        )
        applications = ApplicationCommands(
            self.crypto_users,
            self.application_keys,
            masking,
            me=self.sharing.me,
            clock=clock,
            uses_per_second=config.uses_per_second,
        )
        custody = CustodyCommands(self.sharing, self.others, self.backups, clock=clock, entropy=entropy)
        self.device_keys = DeviceKeys(self.sharing, self.others, snapshots.fresh, device=self.device, entropy=entropy)
        self.commands = CommandHandler(
            members=members,
            users=self.users,
            access=access,
            keys=self.keys,
            encryptions=encryptions,
            applications=applications,
            custody=custody,
            device_keys=self.device_keys,
            rotation=RotationCommands(
                self.sharing, self.others, masking, self.attempts, tls=self.tls, users=self.users, token=self.token
            ),
            token=self.token,
            log=self.log,
            rate=rate,
            clock=clock,
        )
        kmip_host = KmipHost(
            members=members,
            access=access,
            keys=self.keys,
            token=self.token,
            log=self.log,
            rate=rate,
            clock=clock,
            helpers=environment.helpers,
        )
        kmip_objects = SharedObjects(self.sharing, self.others, backups=self.backups)
        self.kmip = KmipOperations(kmip_host, kmip_objects, self.application_keys, clock=clock, entropy=entropy)
        self.members = members
        self.extra_actors: list[ActorSpec] = []
        """Components from higher layers, such as the monitoring port. Add them before `run`; they start last."""
        self.address = config.link.listen
        """The address that the link is bound to, once `run` has started."""

    def _actors(self) -> tuple[ActorSpec, ...]:
        def actor(name: str, run: Callable[..., object]) -> ActorSpec:
            return ActorSpec(name, run, OnFailure.STOP_NODE)  # type: ignore[arg-type]

        return (
            actor("store upkeep", self._maintain_store),
            actor("token", self.token.run),
            actor("keys", self._hold_keys),
            *(
                ()
                if self.device is None
                else (actor("device", self.device.run), actor("device keys", self.device_keys.run))
            ),
            actor("log", self.log.run),
            ActorSpec("log retention", self.log_retention.run, OnFailure.RESTART),
            actor("other members", self.others.run),
            actor("link", self._serve),
            *(() if self.config.kmip is None else (actor("KMIP", partial(self._serve_kmip, self.config.kmip)),)),
            ActorSpec("backups", self.backups.run, OnFailure.RESTART),
            ActorSpec("session keys' tombstones", self._tombstones.run, OnFailure.RESTART),
            *self.extra_actors,
        )

    async def run(self, stop: trio.Event, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serves until `stop` is set."""
        async with trio.open_nursery() as nursery:
            supervisor = Supervisor(nursery, fatal=FATAL)
            for spec in self._actors():
                await supervisor.start(spec)
            key = fingerprint(public_key_of(self.tls.certificate))  # The officer compares it before a rotation.
            log.info("HSM node is up", node=self.config.node, az=self.config.az, address=self.address, fingerprint=key)
            task_status.started()
            await stop.wait()
            await self.log.finish()
            await supervisor.stop()
        log.info("HSM node has stopped", node=self.config.node)

    async def _maintain_store(self, task_status: trio.TaskStatus[None]) -> None:
        """Verifies the node's database once a day, and wipes the remains of deleted records from the database's files.

        The wipe runs at startup, and after each verification.
        """
        await self._erase_deleted()
        task_status.started()
        while True:
            await trio.sleep(UPKEEP_POLL_S)
            await self.upkeep.restore_wals()
            if self.upkeep.begin_if_due(self.sharing.others()):
                await self._verify_store()
                await self._erase_deleted()

    async def _verify_store(self) -> None:
        try:
            await self.upkeep.verify()
        except StoreDamaged as damage:
            marker = damage.path.with_name(DAMAGED_NAME)
            with suppress(OSError):  # The damage is the more informative error.
                await self._disk.run(partial(self._disk.replace, marker, f"{damage}\n".encode()))
            raise

    async def _erase_deleted(self) -> None:
        database = self.sharing.store.database
        if await self.upkeep.needs_rewrite(database, REWRITTEN):
            await self.upkeep.rewrite(database.path, partial(database.rewrite, REWRITTEN))
        with suppress(DiskFull):
            if await self._disk.run(database.empty_wal):
                return
        log.warning("a reader or a full disk keeps this node from erasing deleted data", path=str(database.path))

    async def _hold_keys(self, task_status: trio.TaskStatus[None]) -> None:
        await self.sharing.begin()
        if not self.sharing.is_removed and not await self.token.has_masking_key():
            raise TokenFailed("the token has lost the cluster's masking key: remove this member and join a new one")
        if reported_version(self.sharing, self.config.node) != HSM_LINK_VERSION:
            with suppress(HsmRefusal):  # With a full disk the node still serves the keys that it has.
                await write_report(self.sharing)
        await self.attempts.close_own()
        task_status.started()
        await trio.sleep_forever()

    async def _serve_connection(self, serve: StreamHandler, stream: ByteStream) -> None:
        with self.sharing.adoption_lock.connection():
            await serve(stream)

    async def _serve(self, task_status: trio.TaskStatus[None]) -> None:
        async with trio.open_nursery() as nursery:
            serve = partial(
                self._network.serve_peers,
                self.config.link.listen,
                partial(self._serve_connection, HsmServer(self.commands).serve),
                identity=self.tls.identity,
                peer_ca=lambda: self.sharing.chain.cas,
                limits=ServeLimits(connections_max=self.config.link.connections_max),
            )
            self.address = await nursery.start(serve)
            task_status.started()

    async def _serve_kmip(self, listener: ListenerConfig, task_status: trio.TaskStatus[None]) -> None:
        async with trio.open_nursery() as nursery:
            serve = partial(
                self._network.serve_plain,
                listener.listen,
                partial(
                    self._serve_connection,
                    KmipServer(self.kmip, activating=frozenset(self.config.active_keys_of)).serve,
                ),
                identity=lambda: self.tls.kmip_identity(self._clock.wall() // SECOND),
                client_ca=lambda: self.sharing.chain.cas,
                limits=ServeLimits(connections_max=listener.connections_max),
            )
            await nursery.start(serve)
            task_status.started()
