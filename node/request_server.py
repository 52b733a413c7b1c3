"""The half of a node that answers callers: listeners, dispatch, operations, caches and the gate.

A node has one in the member's process, and may have more in processes of their own (`processes/`). Each knows the
member through `ServerConsensus` and `MemberServices` alone.
"""

import hashlib
import os
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Protocol

import trio
from msgspec import Struct

from keycluster.cluster.crypto.hierarchy import Keyring
from keycluster.cluster.environment import AddressReport, Environment, TlsIdentity
from keycluster.cluster.schema.operations import OPERATIONS, Plane
from keycluster.cluster.types import SECOND, NodeId
from keycluster.node.actors import ActorSpec, OnFailure
from keycluster.node.api.aws import AwsServer
from keycluster.node.api.dispatch import SETTLES_SECONDS, Dispatch
from keycluster.node.api.limits import port_limits, server_limits
from keycluster.node.api.native import NativeServer
from keycluster.node.api.revoked_connections import RevokedConnectionCloser
from keycluster.node.audit.gate import Gate
from keycluster.node.audit.key_uses import KeyUses
from keycluster.node.audit.recorder import AuditRecorder
from keycluster.node.audit.spool import Spool
from keycluster.node.audit.spool_capacity import SpoolCapacity
from keycluster.node.audit.use_reports import KeyUseReporter
from keycluster.node.config import ListenerConfig, NodeConfig
from keycluster.node.consensus.interface import ServerConsensus
from keycluster.node.key_stores.sessions import KeyStoreSessions
from keycluster.node.operations.framework.node_context import CACHE_BYTES_MAX, NodeContext
from keycluster.node.operations.handlers.admin import OperatorCall
from keycluster.node.shared_counters import ALONE, SharedCounters
from keycluster.node.system.suspension import WatchedClock

AUDIT_FOLDER = "audit"
FIRST_SERVER = 1
"""The number of the one in the member's process."""
INCARNATION_BYTES = 8
LAST_RECORDS_S = 2.0
LAST_ANSWERS_S = 0.02
LEASES_TO_SETTLE = 2  # A dead member's lease has to run out, and a leader may have to be elected.


class ServerConfig(Struct, frozen=True, array_like=True):
    """What each request server of a node needs of its configuration."""

    region: str
    node: NodeId
    az: str
    data_path: bytes
    native: ListenerConfig
    aws: ListenerConfig
    lease_ns: int
    syncs_records: bool
    deliver_seconds: int
    digest_seconds: int
    processes: int
    cache_bytes: int
    """Of one process."""

    @classmethod
    def of(cls, config: NodeConfig, *, processes: int) -> "ServerConfig":
        return cls(
            region=config.region,
            node=config.node,
            az=config.az,
            data_path=os.fsencode(config.data),
            native=config.native,
            aws=config.aws,
            lease_ns=config.timing.lease_ns,
            syncs_records=config.audit.sync,
            deliver_seconds=config.audit.deliver_seconds,
            digest_seconds=config.audit.digest_seconds,
            processes=processes,
            cache_bytes=config.cache_bytes // processes if config.cache_bytes else CACHE_BYTES_MAX,
        )

    @property
    def data(self) -> Path:
        return Path(os.fsdecode(self.data_path))


class MemberServices(Protocol):
    """What only the member's process can do for callers (`services.py`)."""

    async def administer(self, operation: str, call: OperatorCall) -> Struct:
        """Carries out what an operator asks of the region, once dispatch has authorised it. Raises KmsError."""
        ...

    async def admit(self, question: bytes, *, source: str) -> bytes:
        """Answers a new node that asks to join. Raises KmsError."""
        ...

    def recorded(self, event: bytes) -> None:
        """The record of a change is on this node's disk."""
        ...


class RequestServer:
    """Both APIs of one process, wired. `actors` and `listeners` run them."""

    def __init__(
        self,
        config: ServerConfig,
        *,
        environment: Environment,
        clock: WatchedClock,
        identity: Callable[[], TlsIdentity],
        keyring: Keyring,
        consensus: ServerConsensus,
        duties: Callable[[], MemberServices],
        incarnation: str,
        number: int = FIRST_SERVER,
        tally: SharedCounters = ALONE,
    ) -> None:
        """`duties` isn't called before the server runs: the member's are built on its first request server."""
        self._config = config
        self._network = environment.network
        self._identity = identity
        self._duties = duties
        uses = KeyUses(incarnation)
        self.context = NodeContext(
            region=config.region,
            node=config.node,
            keyring=keyring,
            entropy=environment.entropy,
            consensus=consensus,
            uses=uses,
            cache_bytes_max=config.cache_bytes,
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
        self.room = room = SpoolCapacity()
        self.spool = Spool(
            config.data / AUDIT_FOLDER,
            incarnation=incarnation,
            disk=environment.audit_disk,
            room=room,
            synced=config.syncs_records,
            is_first=number == FIRST_SERVER,
        )
        self.use_reports = KeyUseReporter(
            uses, node=config.node, consensus=consensus, spool=self.spool, period_s=config.digest_seconds
        )
        session_of = self.context.rights.session
        self.trail = AuditRecorder(self.spool, cluster_time=consensus.cluster_time, uses=uses, session_of=session_of)
        self.gate = Gate(self.trail, recorded=self._recorded, store_refusal=self.context.store_refusal, room=room)
        self.dispatch = Dispatch(
            self.context,
            clock=clock,
            sessions=self.key_stores,
            helpers=environment.helpers,
            operators={
                name: partial(self._administer, name)
                for name, operation in OPERATIONS.items()
                if operation.plane is Plane.OPERATOR
            },
            room=room,
            settles_seconds=max(SETTLES_SECONDS, LEASES_TO_SETTLE * config.lease_ns / SECOND),
            tally=tally,
        )
        self.native = NativeServer(
            context=self.context,
            dispatch=self.dispatch,
            gate=self.gate,
            clock=clock,
            certificate_sha256=lambda: hashlib.sha256(identity().certificate).digest(),
            join=self._admit,
            limits=server_limits(config.native.connections_max, config.processes),
            tally=tally.of("native"),
        )
        self.aws = AwsServer(
            context=self.context,
            dispatch=self.dispatch,
            gate=self.gate,
            clock=clock,
            limits=server_limits(config.aws.connections_max, config.processes),
            tally=tally.of("aws"),
        )
        self.apis: dict[str, NativeServer | AwsServer] = {"native": self.native, "aws": self.aws}
        """By the names that configurations have for them."""
        consensus.subscribe(RevokedConnectionCloser(consensus, (self.native.connections, self.aws.connections)))

    async def finish(self) -> None:
        """Lets the last answers leave, whose records are on their way to the disk."""
        with trio.CancelScope(shield=True), trio.move_on_after(LAST_RECORDS_S):
            await self.spool.finish()
            await trio.sleep(LAST_ANSWERS_S)

    def actors(self) -> list[ActorSpec]:
        """In the order in which they start."""
        return [
            ActorSpec("audit spool", self.spool.run, OnFailure.STOP_NODE),
            ActorSpec("audit of refusals", self.gate.small.run, OnFailure.RESTART),
            ActorSpec("use of keys", self.use_reports.run, OnFailure.RESTART),
            ActorSpec("key stores", self.key_stores.run, OnFailure.RESTART),
        ]

    def listeners(self) -> list[ActorSpec]:
        """They start last, when there is something behind them."""
        return [
            ActorSpec("native API", self._serve_native, OnFailure.STOP_NODE),
            ActorSpec("AWS API", self._serve_aws, OnFailure.STOP_NODE),
        ]

    async def _administer(self, operation: str, call: OperatorCall) -> Struct:
        return await self._duties().administer(operation, call)

    async def _admit(self, question: bytes, *, source: str) -> bytes:
        return await self._duties().admit(question, source=source)

    def _recorded(self, event: bytes) -> None:
        self._duties().recorded(event)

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
