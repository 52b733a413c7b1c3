"""The context of the handlers of operator requests, which need an operator's access key and the native API.

Unlike other handlers these are asynchronous: they propose their commands and wait for the outcomes themselves.
"""

from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, field
from typing import Any

import msgspec

from keycluster.cluster.environment import DialHttps, Helpers, ObjectStore, no_https
from keycluster.cluster.schema import commands
from keycluster.cluster.schema.commands import Caller, Receipt
from keycluster.cluster.state_machine.audit.journal import receipt_of
from keycluster.cluster.store.state import StateView
from keycluster.cluster.types import ClusterTime, RunningTime
from keycluster.cluster.wire import admin
from keycluster.cluster.wire.admin import KeyStoreProtection
from keycluster.cluster.wire.errors import KMSInternalException
from keycluster.node.kms.serving.framework.node_context import NodeContext
from keycluster.node.kms.upkeep.archive.status import ArchiverCondition
from keycluster.node.kms.upkeep.backup.producer import BackupProducer
from keycluster.node.kms.upkeep.consensus.interface import Consensus


@dataclass(frozen=True, slots=True)
class OperatorCall[R]:
    """One operator request. `request_id`, `params_hash` and `asked` go into the command that the handler proposes."""

    request: R
    caller: Caller
    request_id: bytes
    params_hash: bytes
    asked: RunningTime
    server: int = 1
    """The number of the request server that received the request."""
    receipts: list[Receipt] = field(default_factory=list)
    """Filled by the handler: the receipt of its command, for the audit record."""


@dataclass(frozen=True, slots=True)
class AuditStatus:
    """The delivery status of this node's audit records, for operators."""

    bytes: int = 0
    """The size of the records that haven't been delivered yet."""
    oldest: ClusterTime | None = None
    signed: ClusterTime | None = None
    """The end time of the region's newest digest."""
    warnings: tuple[str, ...] = ()
    spool_trouble: str = ""
    """The reason why no record can be stored, so that the node rejects all requests."""
    early_removal: str | None = None
    """The warning that retention has deleted records for lack of space."""
    refusing: str | None = None
    """The warning that calls are refused, because the spool or an account's share of it is full."""
    seconds_left: float | None = None


@dataclass(frozen=True, slots=True)
class OperatorContext:
    """The parts of a node that the handlers of operator requests use."""

    context: NodeContext
    az: str
    consensus: Consensus
    audit: Callable[[], AuditStatus] = AuditStatus
    backups: BackupProducer | None = None
    """None if this node doesn't create backups."""
    servers: Callable[[], tuple[admin.RequestServerStatus, ...]] = tuple
    deliver: Callable[[], Awaitable[admin.DeliverAuditRecordsResponse]] | None = None
    dial_https: DialHttps = no_https
    links: Callable[[], tuple[admin.RegionLink, ...]] = tuple
    key_warnings: Callable[[], tuple[str, ...]] = tuple
    key_stores: Callable[[], tuple[KeyStoreProtection, ...]] = tuple
    key_store_warning: Callable[[], str] = str
    device_warning: Callable[[], str] = str
    condition: Callable[[], admin.NodeCondition] = admin.NodeCondition
    """Its warnings are only those of the member and of the self-test."""
    request_self_test: Callable[[], None] = lambda: None
    seals: Callable[[], tuple[admin.SealStatus, ...]] = tuple
    archiver: Callable[[], ArchiverCondition | None] = lambda: None
    """Returns None if this node has no `[archive]` setting."""
    archive_store: Callable[[], ObjectStore | None] = lambda: None
    """Returns None unless this node's `[archive]` setting names the region's archive."""
    exposure: Callable[[], admin.BackupExposure] = admin.BackupExposure
    listeners: admin.NodeListeners | None = None
    restriction_warnings: Callable[[], Iterable[admin.NodeWarning]] = tuple
    anchor_warnings: Callable[[ClusterTime], Iterable[admin.NodeWarning]] = lambda _: ()
    helpers: Helpers | None = None
    busiest: Callable[[], admin.BusiestAccounts | None] = lambda: None

    async def compute[T](self, work: Callable[[], T]) -> T:
        """Runs slow work that reads no state, off the event loop if the node has helpers."""
        return work() if self.helpers is None else await self.helpers.compute(work)

    async def read[T](self, look: Callable[[StateView], T]) -> T:
        """Calls `look` with the applied state, and returns its result once every serving node has applied that state
        (rule L10)."""
        consensus = self.context.consensus
        if not consensus.may_serve():
            raise KMSInternalException("This node can't serve at the moment. Try another node of the region.")
        seen, found = consensus.view.applied_index, look(consensus.view)
        await consensus.settled(seen)
        return found

    async def propose(self, call: OperatorCall[Any], body: commands.CommandBody) -> bytes:
        """Proposes the command and returns the encoded response in its outcome. Raises KmsError."""
        version = self.context.region_record.version
        commands.check_version(body, version)
        command = commands.encode_command(
            body,
            call.caller.known_in(version),
            request_id=call.request_id,
            params_hash=call.params_hash,
            asked=call.asked,
        )
        outcome = await self.context.consensus.propose(command)
        refusal = outcome.error()
        if refusal is not None:
            raise refusal
        call.receipts.append(receipt_of(outcome, call.caller, call.request_id))
        return outcome.ok or b""


OperatorFunction = Callable[[OperatorContext, OperatorCall[Any]], Awaitable[msgspec.Struct]]
