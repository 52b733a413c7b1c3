"""Handlers of operations on the region itself (cluster/wire/admin.py), which need an operator's key and the native API.

Unlike other handlers these are asynchronous: they propose their commands and wait for the outcomes themselves.
`NodeStatus` and `TransferLeadership` put no command into the log.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Any, TypeVar

import msgspec

from keycluster.cluster.authorisation.scopes import Scope
from keycluster.cluster.crypto.hierarchy import Purpose
from keycluster.cluster.crypto.token import open_secret
from keycluster.cluster.environment import DialHttps, no_https
from keycluster.cluster.schema import commands
from keycluster.cluster.schema.audit_spools import drained_nodes
from keycluster.cluster.schema.commands import Caller, Receipt
from keycluster.cluster.schema.identities import IssuerRecord, load_issuer
from keycluster.cluster.schema.identity_commands import DeregisterIssuer
from keycluster.cluster.schema.link_commands import ConfirmRegionLink, RemoveRegionLink
from keycluster.cluster.schema.multi_region_commands import DropReplica, PromoteReplica
from keycluster.cluster.schema.operations import OPERATIONS, Plane
from keycluster.cluster.schema.organisations import (
    AddAccountToOrganisation,
    MembershipRecord,
    RemoveAccountFromOrganisation,
)
from keycluster.cluster.schema.records import (
    AccessKeyRecord,
    AuditChainRecord,
    DigestRecord,
    JoinTokenRecord,
    MemberRecord,
    MemberRole,
    MemberState,
    Table,
    access_key_row,
    account_row,
    decode_record,
    load_account,
    load_digest_key,
    load_members,
    load_recovery_key,
    region_version,
)
from keycluster.cluster.schema.rotation import load_generations
from keycluster.cluster.schema.rotation_commands import RenewAuthorities, RotateDomainKey
from keycluster.cluster.schema.service_commands import RegisterService
from keycluster.cluster.schema.services import ServiceRecord
from keycluster.cluster.state_machine.apply_replay import find_change
from keycluster.cluster.state_machine.journal import receipt_of
from keycluster.cluster.state_machine.quotas import as_response
from keycluster.cluster.store.state import StateView
from keycluster.cluster.types import SECOND, AccountId, ClusterTime, NodeId, RunningTime
from keycluster.cluster.versions import Versions
from keycluster.cluster.wire import admin
from keycluster.cluster.wire.errors import ConflictException, KMSInternalException
from keycluster.node.audit.digests.content import digest_name
from keycluster.node.backup.producer import BackupProducer
from keycluster.node.backup.status import backup_status
from keycluster.node.consensus.interface import Consensus
from keycluster.node.identity.access_keys import generate_access_key, new_account, seal_access_key
from keycluster.node.identity.issuer_description import describe_issuer
from keycluster.node.identity.recovery_key import RecoveryKey
from keycluster.node.issuers.status import issuer_warnings, list_issuers
from keycluster.node.links.supervisor import link_warnings
from keycluster.node.membership.token_issue import join_token_text, new_join_token
from keycluster.node.operations.framework.node_context import NodeContext
from keycluster.node.operations.handlers import link_requests
from keycluster.node.operations.handlers.issuer_registration import registration_command
from keycluster.node.operations.handlers.multi_region import list_related_keys
from keycluster.node.operations.handlers.policy_warnings import policy_warnings
from keycluster.node.operations.handlers.replay import replay_command, with_narrowed_policy
from keycluster.node.rotation.description import describe_rotation

ACCESS_KEYS_PAGE_DEFAULT = 100
AUDIT_HEADS_PAGE_DEFAULT = 100
ISSUERS_PAGE_DEFAULT = 100
ORGANISATION_ACCOUNTS_PAGE_DEFAULT = 100
SERVICES_PAGE_DEFAULT = 100

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class OperatorCall:
    """One operator request. `request_id`, `params_hash` and `asked` go into the command that the handler proposes."""

    request: Any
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


@dataclass(frozen=True, slots=True)
class AdminHandlers:
    """The handlers of operator requests: one method per operation, named after it."""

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
    precheck_warnings: Callable[[], tuple[str, ...]] = tuple

    def by_name(self) -> dict[str, Callable[[OperatorCall], Awaitable[msgspec.Struct]]]:
        """Returns the handlers, keyed by operation name."""
        return {
            operation.name: getattr(self, operation.function)
            for operation in OPERATIONS.values()
            if operation.plane is Plane.OPERATOR
        }

    async def node_status(self, call: OperatorCall) -> msgspec.Struct:
        """Returns this node's own view of the region. Works even without a lease."""
        context, status = self.context, self.consensus.status()
        members = list(load_members(context.view))
        own = next((member for member in members if member.node == context.node), None)
        audit, links = self.audit(), self.links()
        reports_region = status.leader in (None, context.node)
        of_region: tuple[str, ...] = ()
        if reports_region:
            of_region = (*policy_warnings(context.view), *issuer_warnings(context.view), *link_warnings(links))
        return admin.NodeStatusResponse(
            region=context.region,
            node_id=context.node,
            az=self.az,
            role=own.role.value if own is not None and own.role is not None else None,
            leader=status.leader,
            term=status.term,
            applied_index=context.view.applied_index,
            settled_index=status.settled_index,
            serving=status.serving,
            cluster_time=None if status.cluster_time is None else status.cluster_time / SECOND,
            members=tuple(
                _member_status(member, status.versions.get(member.node))
                for member in members
                if member.state is not MemberState.REMOVED
            ),
            lease_holders=status.lease_holders,
            warnings=tuple(dict.fromkeys((*status.warnings, *audit.warnings, *of_region, *self.precheck_warnings()))),
            version=region_version(context.view),
            audit_bytes=audit.bytes,
            audit_oldest=None if audit.oldest is None else audit.oldest / SECOND,
            audit_signed=None if audit.signed is None else audit.signed / SECOND,
            request_servers=self.servers(),
            answered_by=call.server,
            audit_drained=tuple(drained_nodes(context.view)),
            region_id=context.region_record.region_id or None,
            backups=backup_status(context.view),
            links=links,
        )

    async def issue_join_token(self, call: OperatorCall) -> msgspec.Struct:
        context, request = self.context, call.request
        role = MemberRole(request.role)
        body = new_join_token(role=role, az=request.az, keyring=context.keyring, entropy=context.entropy)
        # The token comes from the outcome, not from `body`, so that a retry gets the first attempt's token.
        record = decode_record(await self._change(call, body), JoinTokenRecord)
        token = join_token_text(record, view=context.view, keyring=context.keyring)
        return admin.IssueJoinTokenResponse(token=token, expires=record.expires / SECOND)

    async def revoke_join_token(self, call: OperatorCall) -> msgspec.Struct:
        await self._change(call, commands.RevokeJoinToken(bytes.fromhex(call.request.token_id)))
        return admin.RevokeJoinTokenResponse()

    async def remove_node(self, call: OperatorCall) -> msgspec.Struct:
        await self._change(call, commands.BeginRemoveMember(NodeId(call.request.node_id), bool(call.request.stolen)))
        return admin.RemoveNodeResponse()

    async def transfer_leadership(self, call: OperatorCall) -> msgspec.Struct:
        self.consensus.transfer_leadership(NodeId(call.request.node_id) if call.request.node_id else None)
        return admin.TransferLeadershipResponse()

    async def deliver_audit_records(self, call: OperatorCall) -> msgspec.Struct:
        if self.deliver is None:
            raise KMSInternalException("", detail="this node doesn't deliver audit records")
        return await self.deliver()

    async def create_access_key(self, call: OperatorCall) -> msgspec.Struct:
        sealed = self._new_access_key(call.request.account, operator=bool(call.request.operator))
        record = decode_record(await self._change(call, commands.CreateAccessKey(sealed)), AccessKeyRecord)
        return admin.CreateAccessKeyResponse(
            access_key_id=record.access_key_id, secret_access_key=self._secret_of(record), account=record.account
        )

    async def create_scoped_access_key(self, call: OperatorCall) -> msgspec.Struct:
        sealed = self._new_access_key(call.request.account, operator=False)
        body = commands.CreateScopedAccessKey(sealed, call.request.scope)
        record = decode_record(await self._change(call, body), AccessKeyRecord)
        return admin.CreateScopedAccessKeyResponse(
            access_key_id=record.access_key_id,
            secret_access_key=self._secret_of(record),
            account=record.account,
            scope=record.scope,
        )

    def _new_access_key(self, account: str, *, operator: bool) -> commands.NewAccessKey:
        keyring, entropy = self.context.keyring, self.context.entropy
        return seal_access_key(
            generate_access_key(entropy),
            account=AccountId(account),
            operator=operator,
            keyring=keyring,
            entropy=entropy,
        )

    def _secret_of(self, record: AccessKeyRecord) -> str:
        owner = record.access_key_id.encode()
        return open_secret(self.context.keyring, Purpose.ACCESS_KEY, record.secret_sealed, owner=owner).decode()

    async def deactivate_access_key(self, call: OperatorCall) -> msgspec.Struct:
        if call.request.access_key_id == call.caller.access_key_id:
            raise ConflictException("An access key can't deactivate itself: use another operator's access key.")
        await self._change(call, commands.DeactivateAccessKey(call.request.access_key_id))
        return admin.DeactivateAccessKeyResponse()

    async def list_access_keys(self, call: OperatorCall) -> msgspec.Struct:
        """Lists access keys in order of id. Sessions are left out: they are numerous, and expire by themselves."""
        request, limit = call.request, call.request.limit or ACCESS_KEYS_PAGE_DEFAULT
        after = None if request.marker is None else access_key_row(request.marker)
        rows = await self._read(lambda view: view.scan(Table.ACCESS_KEYS, after=after, limit=limit + 1))
        found = [decode_record(row, AccessKeyRecord) for _, row in rows[:limit]]
        marker = found[-1].access_key_id if len(rows) > limit else None
        listed = tuple(_access_key_entry(access_key) for access_key in found if not access_key.expires)
        return admin.ListAccessKeysResponse(access_keys=listed, next_marker=marker)

    async def list_audit_heads(self, call: OperatorCall) -> msgspec.Struct:
        """Lists each account's newest audit digest, in order of account id."""
        request, limit = call.request, call.request.limit or AUDIT_HEADS_PAGE_DEFAULT
        after = None if request.marker is None else account_row(AccountId(request.marker))
        key, rows = await self._read(
            lambda view: (load_digest_key(view), view.scan(Table.AUDIT_CHAINS, after=after, limit=limit + 1))
        )
        chains = [(row.decode(), decode_record(chain, AuditChainRecord).newest) for row, chain in rows]
        return admin.ListAuditHeadsResponse(
            heads=tuple(self._audit_head(account, digest) for account, digest in chains[:limit] if digest is not None),
            public_key=None if key is None else key.public_key,
            next_marker=chains[limit - 1][0] if len(chains) > limit else None,
        )

    def _audit_head(self, account: str, digest: DigestRecord) -> admin.AuditHead:
        return admin.AuditHead(
            account=account,
            bucket=digest.bucket,
            name=digest.prefix + digest_name(self.context.region, AccountId(account), digest),
            ended=digest.end / SECOND,
            sha256=digest.sha256,
            signature=digest.signature,
        )

    async def describe_account(self, call: OperatorCall) -> msgspec.Struct:
        record = load_account(self.context.view, AccountId(call.request.account))
        return _as(admin.DescribeAccountResponse, as_response(AccountId(call.request.account), record))

    async def set_account_quota(self, call: OperatorCall) -> msgspec.Struct:
        asked = call.request
        body = commands.SetAccountQuota(AccountId(asked.account), asked.keys_max, asked.aliases_max, asked.bytes_max)
        return msgspec.msgpack.decode(await self._change(call, body), type=admin.SetAccountQuotaResponse)

    async def register_issuer(self, call: OperatorCall) -> msgspec.Struct:
        known = await self._read(lambda view: load_issuer(view, call.request.url))
        body, skipped = await registration_command(call.request, known, self.context, self.dial_https)
        issuer = describe_issuer(decode_record(await self._change(call, body), IssuerRecord), body.discovery)
        return admin.RegisterIssuerResponse(**msgspec.structs.asdict(issuer), skipped_keys=skipped)

    async def deregister_issuer(self, call: OperatorCall) -> msgspec.Struct:
        await self._change(call, DeregisterIssuer(call.request.url))
        return admin.DeregisterIssuerResponse()

    async def list_issuers(self, call: OperatorCall) -> msgspec.Struct:
        """Lists issuers in order of URL."""
        request, limit = call.request, call.request.limit or ISSUERS_PAGE_DEFAULT
        found = await self._read(lambda view: list_issuers(view, after=request.marker or "", limit=limit + 1))
        marker = found[limit - 1].url if len(found) > limit else None
        return admin.ListIssuersResponse(issuers=tuple(found[:limit]), next_marker=marker)

    async def register_service(self, call: OperatorCall) -> msgspec.Struct:
        account = call.request.account or new_account(self.context.entropy)
        body = RegisterService(call.request.name, AccountId(account))
        service = decode_record(await self._change(call, body), ServiceRecord)
        return admin.RegisterServiceResponse(**msgspec.structs.asdict(_service(service)))

    async def list_services(self, call: OperatorCall) -> msgspec.Struct:
        """Lists services in order of name."""
        request, limit = call.request, call.request.limit or SERVICES_PAGE_DEFAULT
        after = None if request.marker is None else request.marker.encode()
        rows = await self._read(lambda view: view.scan(Table.SERVICES, after=after, limit=limit + 1))
        found = [decode_record(row, ServiceRecord) for _, row in rows[:limit]]
        marker = found[-1].name if len(rows) > limit else None
        return admin.ListServicesResponse(services=tuple(map(_service, found)), next_marker=marker)

    async def add_account_to_organisation(self, call: OperatorCall) -> msgspec.Struct:
        asked = call.request
        await self._change(call, AddAccountToOrganisation(asked.account, asked.organisation_id, asked.path or ""))
        return admin.AddAccountToOrganisationResponse()

    async def remove_account_from_organisation(self, call: OperatorCall) -> msgspec.Struct:
        await self._change(call, RemoveAccountFromOrganisation(call.request.account))
        return admin.RemoveAccountFromOrganisationResponse()

    async def list_organisation_accounts(self, call: OperatorCall) -> msgspec.Struct:
        """Lists the members of all organisations in order of account."""
        request, limit = call.request, call.request.limit or ORGANISATION_ACCOUNTS_PAGE_DEFAULT
        after = None if request.marker is None else account_row(request.marker)
        rows = await self._read(lambda view: view.scan(Table.ORGANISATION_ACCOUNTS, after=after, limit=limit + 1))
        found = tuple(_organisation_account(account, row) for account, row in rows[:limit])
        marker = found[-1].account if len(rows) > limit else None
        return admin.ListOrganisationAccountsResponse(accounts=found, next_marker=marker)

    async def offer_region_link(self, call: OperatorCall) -> msgspec.Struct:
        await self._change(call, link_requests.offer_command(call.request, self.context))
        return link_requests.offer_response(call.request.peer_region, self.context)

    async def accept_region_link(self, call: OperatorCall) -> msgspec.Struct:
        await self._change(call, link_requests.accept_command(call.request, self.context))
        return admin.AcceptRegionLinkResponse()

    async def update_region_link(self, call: OperatorCall) -> msgspec.Struct:
        await self._change(call, link_requests.update_command(call.request))
        return admin.UpdateRegionLinkResponse()

    async def remove_region_link(self, call: OperatorCall) -> msgspec.Struct:
        await self._change(call, RemoveRegionLink(call.request.peer_region))
        return admin.RemoveRegionLinkResponse()

    async def confirm_region_link(self, call: OperatorCall) -> msgspec.Struct:
        await self._change(call, ConfirmRegionLink(call.request.peer_region))
        return admin.ConfirmRegionLinkResponse()

    async def list_region_links(self, call: OperatorCall) -> msgspec.Struct:
        return admin.ListRegionLinksResponse(links=await self._read(lambda _: self.links()))

    async def promote_replica(self, call: OperatorCall) -> msgspec.Struct:
        response = await self._change(call, PromoteReplica(call.request.key_id))
        return msgspec.msgpack.decode(response, type=admin.PromoteReplicaResponse)

    async def drop_replica(self, call: OperatorCall) -> msgspec.Struct:
        response = await self._change(call, DropReplica(call.request.key_id, call.request.replica_region))
        return msgspec.msgpack.decode(response, type=admin.DropReplicaResponse)

    async def list_related_keys(self, call: OperatorCall) -> msgspec.Struct:
        return await self._read(lambda view: list_related_keys(view, call.request))

    async def confirm_time(self, call: OperatorCall) -> msgspec.Struct:
        await self._change(call, commands.ConfirmTime())
        return admin.ConfirmTimeResponse()

    async def create_backup(self, call: OperatorCall) -> msgspec.Struct:
        backup = await self._maker().begin(with_region_id=bool(call.request.with_region_id))
        return admin.CreateBackupResponse(
            backup_id=backup.id, node_id=self.context.node, head=backup.head, parts=backup.parts
        )

    async def read_backup(self, call: OperatorCall) -> msgspec.Struct:
        return admin.ReadBackupResponse(part=await self._maker().read(call.request.backup_id, call.request.number))

    async def record_backup(self, call: OperatorCall) -> msgspec.Struct:
        await self._change(call, commands.RecordBackup(ClusterTime(call.request.taken), call.request.recovery_key))
        return admin.RecordBackupResponse()

    def _maker(self) -> BackupProducer:
        if self.backups is None:
            raise KMSInternalException("", detail="this node doesn't create backups")
        return self.backups

    async def set_recovery_key(self, call: OperatorCall) -> msgspec.Struct:
        asked = call.request
        present = load_recovery_key(self.context.view) if asked.replace else None
        key = RecoveryKey(asked.public_key, asked.authentication_key)
        replaces = b"" if present is None else present.public_key
        while True:
            generations = load_generations(self.context.view)
            try:
                await self._change(call, self._maker().seal(key, replaces=replaces))
            except KMSInternalException:
                # The command wraps every domain key, so a concurrent rotation invalidates it.
                if load_generations(self.context.view) == generations:
                    raise
            else:
                return admin.SetRecoveryKeyResponse()

    async def describe_restore(self, call: OperatorCall) -> msgspec.Struct:
        region, key = await self._read(lambda view: (self.context.region_record, load_digest_key(view)))
        return admin.DescribeRestoreResponse(
            region=region.region,
            restore_time=region.held_before / SECOND or None,
            backup_time=(region.held_before and region.backup_time) / SECOND or None,
            public_key=None if key is None else key.public_key,
        )

    async def replay_revocation(self, call: OperatorCall) -> msgspec.Struct:
        context, body = self.context, replay_command(call.request)
        commands.check_version(body, context.region_record.version)
        body = await with_narrowed_policy(body, context.view, context.region_record)
        if not call.request.dry_run:
            return msgspec.msgpack.decode(await self._change(call, body), type=admin.ReplayRevocationResponse)
        change = await self._read(lambda view: find_change(view, context.region_record, body))
        return admin.ReplayRevocationResponse(changed=change is not None, resource=change.resource if change else None)

    async def confirm_restore(self, call: OperatorCall) -> msgspec.Struct:
        await self._change(call, commands.ConfirmRestore())
        return admin.ConfirmRestoreResponse()

    async def rotate_domain_key(self, call: OperatorCall) -> msgspec.Struct:
        await self._change(call, RotateDomainKey())
        return admin.RotateDomainKeyResponse()

    async def renew_authorities(self, call: OperatorCall) -> msgspec.Struct:
        await self._change(call, RenewAuthorities(bool(call.request.new_keys)))
        return admin.RenewAuthoritiesResponse()

    async def describe_rotation(self, call: OperatorCall) -> msgspec.Struct:
        return await self._read(describe_rotation)

    async def _read(self, look: Callable[[StateView], T]) -> T:
        """Calls `look` with the applied state, and returns its result once every serving node has applied that state
        (rule L10)."""
        consensus = self.context.consensus
        if not consensus.may_serve():
            raise KMSInternalException("This node can't serve at the moment. Try another node of the region.")
        seen, found = consensus.view.applied_index, look(consensus.view)
        await consensus.settled(seen)
        return found

    async def _change(self, call: OperatorCall, body: commands.CommandBody) -> bytes:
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


def _as(response: type[msgspec.Struct], quota: admin.AccountQuota) -> msgspec.Struct:
    return response(**msgspec.structs.asdict(quota))


def _access_key_entry(key: AccessKeyRecord) -> admin.AccessKeyEntry:
    return admin.AccessKeyEntry(
        access_key_id=key.access_key_id,
        account=key.account,
        principal=key.principal,
        operator=key.operator or bool(key.scope),
        scope=Scope.ALL.value if key.operator else key.scope or None,
        active=key.active,
        created=key.created / SECOND,
    )


def _organisation_account(account: bytes, row: bytes) -> admin.OrganisationAccount:
    membership = decode_record(row, MembershipRecord)
    return admin.OrganisationAccount(
        account=account.decode(),
        organisation_id=membership.organisation_id,
        path=membership.path or None,
        added=membership.added / SECOND,
    )


def _service(service: ServiceRecord) -> admin.Service:
    return admin.Service(
        name=service.name,
        principal=service.principal,
        account=service.account,
        registered=service.registered / SECOND,
    )


def _member_status(member: MemberRecord, known: Versions | None) -> admin.MemberStatus:
    return admin.MemberStatus(
        node_id=member.node,
        az=member.az,
        role=None if member.role is None else member.role.value,
        state=member.state.value,
        native_address=member.native_address,
        aws_address=member.aws_address,
        version=None if known is None else known.newest,
    )
