"""The half of a node that serves requests: listeners, dispatch, operations, caches and the audit gate.

A node has one request server in the member process, and may have more in separate processes (`processes/`). Each uses
the member only through `ServerConsensus` and `MemberServices`.
"""

import hashlib
import os
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Protocol

import trio
from msgspec import Struct

from keycluster.cluster.consensus.peer_messages import CallCounts
from keycluster.cluster.crypto.hierarchy import Keyring
from keycluster.cluster.environment import AddressReport, Environment, TlsIdentity
from keycluster.cluster.schema.accounts.records import is_erased
from keycluster.cluster.schema.operation import Plane
from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.cluster.types import SECOND, AccountId, NodeId
from keycluster.node.common.concurrency.actors import ActorSpec, OnFailure
from keycluster.node.common.concurrency.shared_counters import ALONE, SharedCounters
from keycluster.node.common.server_limits import port_limits, server_limits
from keycluster.node.common.settings.listeners import ListenerConfig
from keycluster.node.common.settings.seals import sealing_regions
from keycluster.node.common.system.suspension import WatchedClock
from keycluster.node.kms.audit.gate import Gate
from keycluster.node.kms.audit.key_uses import KeyUses
from keycluster.node.kms.audit.recorder import AuditRecorder
from keycluster.node.kms.audit.spool import Spool
from keycluster.node.kms.audit.spool_capacity import SpoolCapacity
from keycluster.node.kms.audit.use_reports import KeyUseReporter
from keycluster.node.kms.config import NodeConfig
from keycluster.node.kms.serving.api.aws import AwsServer
from keycluster.node.kms.serving.api.dispatch import SETTLES_SECONDS, Dispatch
from keycluster.node.kms.serving.api.native import NativeServer
from keycluster.node.kms.serving.api.revoked_connections import RevokedConnectionCloser
from keycluster.node.kms.serving.framework.node_context import CACHE_BYTES_MAX, NodeContext
from keycluster.node.kms.serving.framework.operator_context import OperatorCall
from keycluster.node.kms.serving.key_stores.sessions import KeyStoreSessions
from keycluster.node.kms.serving.rates.limiter import RateLimiter
from keycluster.node.kms.upkeep.consensus.interface import ServerConsensus
from keycluster.node.kms.upkeep.links.server import LinkServer
from keycluster.node.kms.upkeep.multi_region.receiver import KeyReceiver

AUDIT_FOLDER = "audit"
FIRST_SERVER = 1
"""The number of the request server in the member process."""
INCARNATION_BYTES = 8
LAST_RECORDS_S = 2.0
LAST_ANSWERS_S = 0.02
LEASES_TO_SETTLE = 2  # A dead member's lease has to expire, and a leader may have to be elected.


class ServerConfig(Struct, frozen=True, array_like=True):
    """The part of a node's configuration that each request server needs."""

    region: str
    node: NodeId
    az: str
    data_path: bytes
    native: ListenerConfig
    aws: ListenerConfig
    lease_ns: int
    syncs_records: bool
    digest_seconds: int
    processes: int
    cache_bytes: int
    """The cache size for one process."""
    proxies: tuple[str, ...] = ()
    sealed_by: tuple[str, ...] = ()
    has_own_certificate: bool = False

    @classmethod
    def of(cls, config: NodeConfig, *, processes: int) -> ServerConfig:
        return cls(
            region=config.region,
            node=config.node,
            az=config.az,
            data_path=os.fsencode(config.data),
            native=config.native,
            aws=config.aws,
            lease_ns=config.timing.lease_ns,
            syncs_records=config.audit.sync,
            digest_seconds=config.audit.digest_seconds,
            processes=processes,
            cache_bytes=config.cache_bytes // processes if config.cache_bytes else CACHE_BYTES_MAX,
            proxies=config.balancing.proxies,
            sealed_by=sealing_regions(config.seal),
            has_own_certificate=config.balancing.certificate is not None,
        )

    @property
    def data(self) -> Path:
        return Path(os.fsdecode(self.data_path))


class MemberServices(Protocol):
    """The services that only the member process provides to request servers (`services.py`)."""

    async def administer(self, operation: str, call: OperatorCall[Any]) -> Struct:
        """Executes an operator's request, which dispatch has already authorised. Raises KmsError."""
        ...

    async def admit(self, question: bytes, *, source: str) -> bytes:
        """Handles a new node's join request and returns the response. Raises KmsError."""
        ...

    async def read_trail(self, question: bytes) -> bytes:
        """Reads the delivered audit trail (`TrailLookup.ask`). Raises KmsError."""
        ...

    def recorded(self, event: bytes) -> None:
        """Reports that the audit record of a write is on this node's disk."""
        ...


class RequestServer:
    """Wires up both APIs in one process. `actors` and `listeners` return the actors that run them."""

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
        aws_identity: Callable[[], TlsIdentity | None] = lambda: None,
        publish_counts: Callable[[CallCounts], None] = lambda _: None,
        reach: Callable[[], float] = lambda: 1.0,
    ) -> None:
        """`duties` returns the node-wide services. It isn't called until the server runs, because those services depend
        on the first request server. `aws_identity` returns the operator's certificate for the AWS API, if there is one.
        """
        self._config = config
        self._network = environment.network
        self._identity = identity
        self._aws_identity = lambda: aws_identity() or identity()
        self._aws_closes = trio.Event()
        self._duties = duties
        uses = KeyUses(incarnation)
        self.key_stores = KeyStoreSessions(
            az=config.az,
            consensus=consensus,
            keyring=keyring,
            network=environment.network,
            entropy=environment.entropy,
        )
        self.rates = RateLimiter(lambda: consensus.view, clock, process=number, publish=publish_counts, reach=reach)
        self.context = NodeContext(
            region=config.region,
            node=config.node,
            keyring=keyring,
            entropy=environment.entropy,
            consensus=consensus,
            uses=uses,
            cache_bytes_max=config.cache_bytes,
            sealed_by=config.sealed_by,
            has_own_certificate=config.has_own_certificate,
            read_trail=lambda question: duties().read_trail(question),
            read_hsm_health=self.key_stores.health,
            count_use=self.rates.count,
            count_both=self.rates.count_both,
        )
        consensus.subscribe(self.context)
        consensus.subscribe(self.key_stores)
        consensus.subscribe(self.rates)
        self.room = room = SpoolCapacity(reports=number != FIRST_SERVER)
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
        self.trail = AuditRecorder(
            self.spool,
            cluster_time=consensus.cluster_time,
            uses=uses,
            session_of=self.context.authoriser.session,
            is_erased=lambda account: is_erased(consensus.view, AccountId(account)),
        )
        self.gate = Gate(
            self.trail,
            recorded=self._recorded,
            store_refusal=self.context.store_refusal,
            material_refusal=self.context.material_refusal,
            room=room,
        )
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
        self.links = LinkServer(
            region=config.region,
            node=config.node,
            consensus=consensus,
            keyring=keyring,
            entropy=environment.entropy,
            refusal=partial(self.dispatch.refusal, "a linked region's request"),
            respond=KeyReceiver(
                node=config.node, consensus=consensus, keyring=keyring, entropy=environment.entropy
            ).respond,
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
            links=self.links,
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
        """Both API servers, keyed by their names in the configuration."""
        consensus.subscribe(RevokedConnectionCloser(consensus, (self.native.connections, self.aws.connections)))

    async def finish(self) -> None:
        """Waits for pending audit records to reach the disk, and for their responses to be sent."""
        with trio.CancelScope(shield=True), trio.move_on_after(LAST_RECORDS_S):
            await self.spool.finish()
            await trio.sleep(LAST_ANSWERS_S)

    async def drain_connections(self, grace_seconds: float) -> None:
        """Closes the AWS API's port, and then its connections (`AwsServer.drain`).

        AWS's SDKs try a name's next address if a connection is refused, but not if a request is rejected. Clients of
        the native API fail over in both cases.
        """
        self._aws_closes.set()
        await self.aws.drain(grace_seconds)

    @property
    def bugs(self) -> int:
        """The number of this process's requests and connections that an unexpected exception has failed."""
        return self.dispatch.bugs + sum(api.connections.failed for api in self.apis.values())

    def actors(self) -> list[ActorSpec]:
        """Returns the request server's background actors in start order."""
        return [
            ActorSpec("audit spool", self.spool.run, OnFailure.STOP_NODE),
            ActorSpec("audit of refusals", self.gate.small.run, OnFailure.RESTART),
            ActorSpec("use of keys", self.use_reports.run, OnFailure.RESTART),
            ActorSpec("call counts", self.rates.run, OnFailure.RESTART),
            ActorSpec("key stores", self.key_stores.run, OnFailure.RESTART),
        ]

    def listeners(self) -> list[ActorSpec]:
        """Returns the actors that listen on the API ports.

        They start last, once everything that they need is running.
        """
        return [
            ActorSpec("native API", self._serve_native, OnFailure.STOP_NODE),
            ActorSpec("AWS API", self._serve_aws, OnFailure.STOP_NODE),
        ]

    async def _administer(self, operation: str, call: OperatorCall[Any]) -> Struct:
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
        self._aws_closes, self.aws.is_draining = trio.Event(), False
        await self._network.serve_plain(
            self._config.aws.listen,
            self.aws.serve,
            identity=self._aws_identity if self._config.aws.tls else None,
            proxies=self._config.proxies,
            until=self._aws_closes.wait,
            may_be_exposed=self._config.aws.is_dev,
            limits=port_limits(self.aws.limits),
            task_status=task_status,
        )
