"""The key state machine: applies one committed log entry, which updates rows and produces an outcome.

It is deterministic: nothing here reads a clock, generates a random number or depends on the order of a set. Every node
therefore computes the same rows from the same log.

A caller's mistake becomes a rejection: an Outcome with an error. Handlers run inside a savepoint, so a rejected command
leaves none of their writes behind. Any other exception, such as an I/O error or a broken invariant, is not a result. It
propagates to the store, which rolls back the batch, and the node stops.

A caller's command is applied in these steps:

1. Its stamp advances the clock.
2. The caller's access key, and the user or role that owns it, are looked up again (security.md, 7).
3. A retry with the same credential gets the outcome of the first attempt. One with a secret is authorised again.
4. A command that was in flight for too long is rejected.
5. The handler for its body resolves the key, authorises the caller, checks the key's state and writes rows.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from keycluster.cluster.authorisation.authorise import authorise_operator, check_confirmed, check_credential
from keycluster.cluster.authorisation.scopes import check_scope
from keycluster.cluster.invariant import InvariantBroken, require
from keycluster.cluster.raft.messages import (
    Entry,
    EntryKind,
    MembershipMalformed,
    decode_membership_entry,
    decode_version,
)
from keycluster.cluster.schema import (
    audit_spools,
    commands,
    iam_commands,
    identity_commands,
    import_commands,
    issuer_commands,
    key_store_commands,
    link_commands,
    multi_region_commands,
    organisations,
    replay_commands,
    rotation_commands,
    service_commands,
)
from keycluster.cluster.schema.command_parts import Body
from keycluster.cluster.schema.commands import (
    STAMP_BYTES,
    Command,
    CommandBody,
    CommandMalformed,
    Outcome,
    decode_payload,
)
from keycluster.cluster.schema.operations import OPERATIONS, Operation, Plane, Service
from keycluster.cluster.schema.records import (
    ONLY_ROW,
    AccessKeyRecord,
    ClockRecord,
    RegionRecord,
    StateWriter,
    Table,
    load_region,
    region_version,
    store,
)
from keycluster.cluster.state_machine import (
    apply_aliases,
    apply_audit,
    apply_grants,
    apply_groups,
    apply_identities,
    apply_identity_updates,
    apply_imports,
    apply_issuers,
    apply_key_stores,
    apply_keys,
    apply_links,
    apply_managed_policies,
    apply_organisations,
    apply_providers,
    apply_recovery,
    apply_region,
    apply_replay,
    apply_rotation,
    apply_services,
    apply_sessions,
    apply_spools,
    apply_uses,
    journal,
    session_rows,
)
from keycluster.cluster.state_machine.multi_region import calls as multi_region_calls
from keycluster.cluster.state_machine.multi_region import receive
from keycluster.cluster.state_machine.requests import check_age, forget_some, is_remembered, make_room, recall, remember
from keycluster.cluster.state_machine.secret_responses import authorise_again
from keycluster.cluster.state_machine.timekeeping import advance_clock
from keycluster.cluster.state_machine.transition import Transition
from keycluster.cluster.types import LogIndex
from keycluster.cluster.versions import FIRST, encode
from keycluster.cluster.wire.errors import AccessDeniedException, AlreadyExistsException, KmsError, KMSInternalException

NOTHING: Final = msgspec.msgpack.encode(None)  # The response to entries that no caller waits for.


def _tick(transition: Transition, body: commands.Tick) -> None:
    after = forget_some(transition.state, transition.clock.forgot_until, transition.clock.running_ns)
    store(transition.state, Table.CLOCK, ONLY_ROW, replace(transition.clock, forgot_until=after))
    session_rows.clean_up(transition)
    apply_grants.drop_left_grants(transition)


Handler = Callable[[Transition, Any], msgspec.Struct | None]


_KMS_MODULES: Final = (
    apply_keys,
    apply_aliases,
    apply_grants,
    apply_imports,
    apply_key_stores,
    apply_sessions,
    multi_region_calls,
)
_IAM_MODULES: Final = (apply_groups, apply_identity_updates, apply_managed_policies)


def _handler_of(operation: Operation) -> Handler:
    modules = _IAM_MODULES if operation.service is Service.IAM else _KMS_MODULES
    found = [getattr(module, operation.function, None) for module in modules]
    handler: Handler | None = next(filter(None, found), None)
    if handler is None:
        raise InvariantBroken(f"{operation.name} has no handler {operation.function}")
    return handler


_BODIES: Final = {body.__name__: body for body in Body.__subclasses__()}

CALLERS_COMMANDS: Final[dict[type[CommandBody], Handler]] = {
    _BODIES[operation.name]: _handler_of(operation)
    for operation in OPERATIONS.values()
    if operation.plane is Plane.WRITE and operation.service in (Service.KMS, Service.KEYCLUSTER)
}
"""Handlers of the catalogue's write operations, which any access key may send for its own account.

Handlers are found by name: `CreateKey` is applied by `create_key`, in one of `_KMS_MODULES`.
"""

IDENTITY_COMMANDS: Final[dict[type[CommandBody], Handler]] = {
    identity_commands.CreateUser: apply_identities.create_user,
    identity_commands.DeleteUser: apply_identities.delete_user,
    identity_commands.PutUserPolicy: apply_identities.put_user_policy,
    identity_commands.DeleteUserPolicy: apply_identities.delete_user_policy,
    identity_commands.CreateUserAccessKey: apply_identities.create_access_key,
    identity_commands.UpdateUserAccessKey: apply_identities.update_access_key,
    identity_commands.DeleteUserAccessKey: apply_identities.delete_access_key,
    identity_commands.CreateRole: apply_identities.create_role,
    identity_commands.DeleteRole: apply_identities.delete_role,
    identity_commands.UpdateAssumeRolePolicy: apply_identities.update_assume_role_policy,
    identity_commands.PutRolePolicy: apply_identities.put_role_policy,
    identity_commands.DeleteRolePolicy: apply_identities.delete_role_policy,
    identity_commands.AssumeRole: apply_sessions.assume_role,
    identity_commands.GetSessionToken: apply_sessions.get_session_token,
    service_commands.CreateServiceLinkedRole: apply_services.create_service_linked_role,
    service_commands.DeleteServiceLinkedRole: apply_services.delete_service_linked_role,
    **{
        body: _handler_of(OPERATIONS[f"iam:{name}"])
        for name, body in _BODIES.items()
        if body.__module__ == iam_commands.__name__
    },
    issuer_commands.CreateProvider: apply_providers.create_provider,
    issuer_commands.DeleteProvider: apply_providers.delete_provider,
    issuer_commands.AddProviderClientId: apply_providers.add_client_id,
    issuer_commands.RemoveProviderClientId: apply_providers.remove_client_id,
    issuer_commands.UpdateProviderThumbprints: apply_providers.update_thumbprints,
    issuer_commands.TagProvider: apply_providers.tag_provider,
    issuer_commands.UntagProvider: apply_providers.untag_provider,
}
"""Handlers of the IAM and STS commands, which any access key may send."""

TOKEN_COMMANDS: Final[dict[type[CommandBody], Handler]] = {
    identity_commands.AssumeRoleWithWebIdentity: apply_sessions.assume_role_with_web_identity,
}
"""Handlers of the commands that are authenticated by an identity token instead of an access key."""

OPERATORS_COMMANDS: Final[dict[type[CommandBody], Handler]] = {
    commands.IssueJoinToken: apply_region.issue_join_token,
    commands.RevokeJoinToken: apply_region.revoke_join_token,
    commands.BeginRemoveMember: apply_region.begin_remove_member,
    commands.CreateAccessKey: apply_region.create_access_key,
    commands.DeactivateAccessKey: apply_region.deactivate_access_key,
    commands.ConfirmTime: apply_region.confirm_time,
    commands.SetAccountQuota: apply_region.set_account_quota,
    commands.SetRecoveryKey: apply_recovery.set_recovery_key,
    commands.ConfirmRestore: apply_recovery.confirm_restore,
    commands.RecordBackup: apply_recovery.record_backup,
    commands.CreateScopedAccessKey: apply_region.create_scoped_access_key,
    replay_commands.ReplayRevocation: apply_replay.replay_revocation,
    identity_commands.RegisterIssuer: apply_issuers.register_issuer,
    identity_commands.DeregisterIssuer: apply_issuers.deregister_issuer,
    service_commands.RegisterService: apply_services.register_service,
    organisations.AddAccountToOrganisation: apply_organisations.add_account,
    organisations.RemoveAccountFromOrganisation: apply_organisations.remove_account,
    link_commands.OfferRegionLink: apply_links.offer_link,
    link_commands.AcceptRegionLink: apply_links.accept_link,
    link_commands.UpdateRegionLink: apply_links.update_link,
    link_commands.RemoveRegionLink: apply_links.remove_link,
    link_commands.ConfirmRegionLink: apply_links.confirm_link,
    multi_region_commands.PromoteReplica: multi_region_calls.promote_replica,
    multi_region_commands.DropReplica: multi_region_calls.drop_replica,
    rotation_commands.RotateDomainKey: apply_rotation.rotate_domain_key,
    rotation_commands.RenewAuthorities: apply_rotation.renew_authorities,
}
"""Handlers of the commands that require an operator's access key."""

REGIONS_COMMANDS: Final[dict[type[CommandBody], Handler]] = {
    commands.CompleteKeyDeletion: apply_keys.complete_key_deletion,
    commands.RotateKeyAutomatically: apply_keys.rotate_key_automatically,
    import_commands.DeleteExpiredKeyMaterial: apply_imports.delete_expired_key_material,
    import_commands.ForgetImportTokens: apply_imports.forget_import_tokens,
    multi_region_commands.ReceiveKeyReport: receive.receive_key_report,
    commands.Tick: _tick,
    commands.CountKeys: apply_region.count_keys,
    commands.AdmitMember: apply_region.admit_member,
    commands.UpdateMemberAddresses: apply_region.update_member_addresses,
    commands.RegisterHybridKey: apply_region.register_hybrid_key,
    commands.RecoverRegion: apply_region.recover_region,
    commands.RecoverAccessKey: apply_region.recover_access_key,
    commands.RestoreRegion: apply_recovery.restore_region,
    commands.ForgetChanges: journal.forget_changes,
    commands.AnnounceFiles: apply_audit.announce_files,
    commands.CreateDigestKey: apply_audit.create_digest_key,
    commands.BeginDigest: apply_audit.begin_digest,
    commands.EndDigest: apply_audit.end_digest,
    audit_spools.RequestDrain: apply_spools.request_drain,
    audit_spools.ReportSpool: apply_spools.report_spool,
    audit_spools.ForgetIncident: apply_spools.forget_incident,
    issuer_commands.RequestIssuerKeys: apply_issuers.request_issuer_keys,
    issuer_commands.NoteIssuerFetch: apply_issuers.note_issuer_fetch,
    issuer_commands.UpdateIssuerKeys: apply_issuers.update_issuer_keys,
    link_commands.ActivateRegionLink: apply_links.activate_link,
    link_commands.UpdateLinkedRegion: apply_links.update_linked_region,
    commands.NoteKeyUses: apply_uses.note_key_uses,
    key_store_commands.ChooseKeyStorePassword: apply_key_stores.choose_key_store_password,
    key_store_commands.EndConnecting: apply_key_stores.end_connecting,
    key_store_commands.ForgetHsmKeys: apply_key_stores.forget_hsm_keys,
    key_store_commands.UpdateHsmMembers: apply_key_stores.update_hsm_members,
    key_store_commands.NoteKeyStoreOutage: apply_key_stores.note_key_store_outage,
    rotation_commands.ActivateDomainKey: apply_rotation.activate_domain_key,
    rotation_commands.ResealSecrets: apply_rotation.reseal_secrets,
    rotation_commands.RetireDomainKey: apply_rotation.retire_domain_key,
    rotation_commands.ActivateAuthorities: apply_rotation.activate_authorities,
    rotation_commands.NoteCertificates: apply_rotation.note_certificates,
}
"""Handlers of internal commands, which only nodes may propose. FoundRegion is handled separately: no region exists yet.
"""


@dataclass(frozen=True, slots=True)
class _Committed:
    """A committed command, together with the state that it is applied to."""

    state: StateWriter
    region: RegionRecord | None
    index: LogIndex
    clock: ClockRecord
    command: Command
    encoded: bytes

    @property
    def version(self) -> int:
        return FIRST if self.region is None else self.region.version


def apply_entry(state: StateWriter, entry: Entry) -> Outcome:
    """Applies a COMMAND, MEMBERSHIP or VERSION entry to `state`. Any exception it raises must stop the node."""
    if entry.kind is EntryKind.MEMBERSHIP:
        return _apply_membership(state, entry.payload)
    if entry.kind is EntryKind.VERSION:
        apply_region.raise_version(state, decode_version(entry.payload))
        return Outcome(ok=NOTHING)
    require(entry.kind is EntryKind.COMMAND, f"{entry} reached the key state machine")
    return _apply_command(state, entry)


def _apply_membership(state: StateWriter, payload: bytes) -> Outcome:
    try:
        change = decode_membership_entry(payload)
    except (msgspec.DecodeError, MembershipMalformed):
        return _refused(KMSInternalException("The log entry is not a membership"), region_version(state))
    apply_region.apply_membership(state, change.membership)
    return Outcome(ok=NOTHING)


def _apply_command(state: StateWriter, entry: Entry) -> Outcome:
    region = load_region(state)
    version = FIRST if region is None else region.version
    try:
        payload = decode_payload(entry.payload, version)
    except CommandMalformed as malformed:
        return _refused(KMSInternalException(f"The log entry is {malformed}"), version)
    clock = advance_clock(state, time=payload.time, running_ns=payload.running_ns)
    committed = _Committed(state, region, entry.index, clock, payload.command, entry.payload[STAMP_BYTES:])
    try:
        if isinstance(payload.command.body, commands.FoundRegion):
            return _found(committed, payload.command.body)
        if payload.command.caller.is_region:
            return _carry_out_regions(committed)
        return _carry_out_callers(committed)
    except KmsError as refusal:
        return _refused(refusal, version)


def _found(committed: _Committed, body: commands.FoundRegion) -> Outcome:
    if not committed.command.caller.is_region:
        raise AccessDeniedException("Only a node founds a region")
    if committed.region is not None:
        raise AlreadyExistsException("The region was founded before")
    with committed.state.savepoint():
        apply_region.found_region(committed.state, committed.clock.time, body)
    return Outcome(ok=NOTHING)


def _carry_out_regions(committed: _Committed) -> Outcome:
    body = committed.command.body
    handler = REGIONS_COMMANDS.get(type(body))
    if handler is None:
        raise AccessDeniedException("The region itself doesn't do that")
    return _run(handler, _transition(committed, None), committed)


def _carry_out_callers(committed: _Committed) -> Outcome:
    """Executes a caller's command or, if it is a retry, returns the stored outcome of the first attempt.

    Raises the errors that are not stored for retries: the access key is no longer valid, the request id was reused with
    other parameters or credentials, the command is too old, or the caller has too many stored outcomes.
    """
    state, command, now = committed.state, committed.command, committed.clock.running_ns
    has_token = command.caller.is_web_identity
    access_key = None if has_token else check_credential(state, command.caller, committed.clock.time, committed.version)
    if committed.region is not None:
        check_confirmed(committed.region, access_key)
    if not is_remembered(command):
        check_age(command, now)
        return _judge(committed, access_key)
    repeated = recall(state, command, now, committed.version)
    if repeated is not None:
        if repeated.ok is not None:
            authorise_again(_transition(committed, access_key), command.body, repeated.ok)
        return repeated
    check_age(command, now)
    is_exempt = committed.version >= 3 and access_key is not None and access_key.operator
    remembered = make_room(state, command.caller.request_scope(committed.version), now, is_exempt=is_exempt)
    outcome = _judge(committed, access_key)
    refusal = outcome.error()
    if refusal is None or not refusal.retryable:
        remember(state, command, outcome, now, remembered, version=committed.version)
    return outcome


def _judge(committed: _Committed, access_key: AccessKeyRecord | None) -> Outcome:
    """Executes a new request and returns its outcome, which may be a rejection.

    `access_key` is None if the caller presented an identity token.
    """
    body = committed.command.body
    try:
        if access_key is not None and access_key.scope:
            check_scope(access_key.scope, type(body).__name__)
        operation, of_identities = None, TOKEN_COMMANDS if access_key is None else IDENTITY_COMMANDS
        handler = of_identities.get(type(body))
        if handler is None and access_key is not None:
            handler, operation = CALLERS_COMMANDS.get(type(body)), OPERATIONS.get(type(body).__name__)
        if handler is None and access_key is not None:
            handler, operation = OPERATORS_COMMANDS.get(type(body)), None
            authorise_operator(access_key, f"keycluster:{type(body).__name__}")
        if handler is None:
            raise AccessDeniedException("Only the region itself does that")
        transition = _transition(committed, access_key)
        transition.operation = operation
        return _run(handler, transition, committed)
    except KmsError as refusal:
        return _refused(refusal, committed.version)


def _transition(committed: _Committed, access_key: AccessKeyRecord | None) -> Transition:
    if committed.region is None:
        raise KMSInternalException("There is no region yet")
    command = committed.command
    return Transition(
        committed.state,
        committed.region,
        committed.index,
        committed.clock,
        command.caller,
        access_key,
        body=command.body,
    )


def _run(handler: Handler, transition: Transition, committed: _Committed) -> Outcome:
    body = committed.command.body
    with transition.state.savepoint():
        response = handler(transition, body)
        # The handler skipped a permission check: fail closed.
        if transition.clearances < _clearances(transition, body):
            raise KMSInternalException(f"{type(body).__name__} was not authorised")
        ok = NOTHING if response is None else encode(response)
        return Outcome(ok=ok, receipt=journal.note_change(transition, committed.command, committed.encoded, ok))


def _clearances(transition: Transition, body: CommandBody) -> int:
    """The number of permission checks that the command's handler must have made."""
    if transition.operation is not None:
        return transition.operation.clearances
    return int(type(body) in IDENTITY_COMMANDS or type(body) in TOKEN_COMMANDS)


def _refused(refusal: KmsError, version: int) -> Outcome:
    return Outcome(error_code=refusal.code, error_message=refusal.message_in(version))
