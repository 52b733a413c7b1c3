"""Request handlers for sessions and temporary credentials."""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache, partial
from typing import Final

from msgspec.structs import replace

from keycluster.cluster.policies import PolicyKind
from keycluster.cluster.schema.commands import Caller, CommandBody, certificate_caller, web_identity_caller
from keycluster.cluster.schema.iam.credentials import AccessKeyRecord, load_access_key
from keycluster.cluster.schema.iam.identities import HOUR_S, SESSION_KEY_PREFIX, Tags, load_identity
from keycluster.cluster.schema.iam.sessions import (
    NO_TERMS,
    TOKEN_SECONDS_DEFAULT,
    AssumeRole,
    AssumeRoleWithWebIdentity,
    GetSessionToken,
    RevokeRoleSessions,
    account_session_row,
    load_migration,
    load_session_terms,
    sources_of,
)
from keycluster.cluster.schema.iam.standing import still_stands
from keycluster.cluster.schema.records import Table
from keycluster.cluster.schema.region.operator_sessions import StartOperatorSession
from keycluster.cluster.schema.roles_anywhere.logins import CreateSession
from keycluster.cluster.state_machine.iam.descriptions import session_description
from keycluster.cluster.state_machine.iam.sessions import authorise_token, revocable_session
from keycluster.cluster.types import AccountId
from keycluster.cluster.wire import access, sts
from keycluster.cluster.wire.arn import Arn
from keycluster.cluster.wire.errors import (
    KmsError,
    KMSInternalException,
    MalformedPolicyDocumentException,
    NoSuchEntityException,
    ValidationException,
)
from keycluster.node.kms.serving.framework.invocation import Handler, Invocation
from keycluster.node.kms.serving.handlers.iam.aws_policy_names import check_known
from keycluster.node.kms.serving.handlers.iam.credentials import new_credential
from keycluster.node.kms.serving.handlers.iam.pages import PAGE_MAX
from keycluster.node.kms.serving.handlers.iam.targets import find_role
from keycluster.node.kms.serving.handlers.restrictions import refuse_void_restrictions
from keycluster.node.kms.serving.issuers.web_identity import session_name, verify_for_account

ACCESS_KEY_ID_CHARACTERS: Final = 20


def assume_role(call: Invocation, request: sts.AssumeRoleRequest) -> AssumeRole:
    refuse_void_restrictions(call, request.policy, PolicyKind.IDENTITY)
    return AssumeRole(
        role_arn=request.role_arn,
        session=request.role_session_name,
        seconds=request.duration_seconds or HOUR_S,
        external_id=request.external_id or "",
        credential=new_credential(call, for_session=True),
        policy=request.policy or "",
        policy_arns=policy_arns_of(request.policy_arns),
        tags=tuple((tag.key, tag.value) for tag in request.tags or ()),
        transitive_tag_keys=request.transitive_tag_keys or (),
        inherited_tags=_inherited_tags(call),
    )


def _inherited_tags(call: Invocation) -> Tags:
    session = load_access_key(call.node.view, call.caller.access_key_id)
    if session is None:
        return ()
    return (load_session_terms(call.node.view, session) or NO_TERMS).transitive_tags


def get_session_token(call: Invocation, request: sts.GetSessionTokenRequest) -> GetSessionToken:
    seconds = request.duration_seconds or (TOKEN_SECONDS_DEFAULT if call.caller.identity else HOUR_S)
    return GetSessionToken(seconds, new_credential(call, for_session=True))


def assume_role_with_web_identity(
    call: Invocation, request: sts.AssumeRoleWithWebIdentityRequest
) -> AssumeRoleWithWebIdentity:
    """Verifies the token, and that the role trusts it. The command contains the token's claims, not the token.

    Anybody with a token can name any role. A command that `apply` would reject must not reach the log, where it would
    delay the commands of the role's account.
    """
    now = call.node.consensus.cluster_time()
    if now is None:
        raise KMSInternalException("This node doesn't know the time yet. Try another node of the region.")
    serving = call.node.consensus.may_serve()  # Rule L3: before the state is read.
    with retryable_unless(serving):
        token = verify_for_account(request.web_identity_token, call.node.view, _account_in(request.role_arn), now)
    call.details.web_identity = token.identity  # A denial is recorded for the role's owner.
    body = AssumeRoleWithWebIdentity(
        role_arn=request.role_arn,
        session=session_name(token, request.role_session_name),
        seconds=request.duration_seconds or HOUR_S,
        credential=new_credential(call, for_session=True),
        web_identity=token.identity,
        token_expires=token.expires,
        policy=request.policy or "",
        policy_arns=policy_arns_of(request.policy_arns),
        tags=token.tags,
        transitive_tag_keys=token.transitive_tag_keys,
    )
    with retryable_unless(serving):
        authorise_token(call.node.view, call.node.region_record, now, caller_of(body, call.caller), body)
    refuse_void_restrictions(call, request.policy, PolicyKind.IDENTITY)  # Last, so that a stranger gets no thread.
    return body


@contextmanager
def retryable_unless(serving: bool) -> Iterator[None]:
    """Turns errors into retryable ones on a node without a lease: the role or issuer may be newer than its state."""
    try:
        yield
    except KmsError:
        if not serving:
            raise KMSInternalException("This node can't serve at the moment. Try another node of the region.") from None
        raise


def _account_in(arn: str) -> AccountId:
    return AccountId(role.account if (role := Arn.parse(arn, any_prefix=True)) else "")


def caller_of(body: CommandBody | None, caller: Caller) -> Caller:
    """Returns the caller of a command and of its audit record. A token or certificate replaces the connection's."""
    if isinstance(body, CreateSession):
        return replace(certificate_caller(body.certificate, caller.source), secure=caller.secure)
    if not isinstance(body, AssumeRoleWithWebIdentity | StartOperatorSession):
        return caller
    account = body.account if isinstance(body, StartOperatorSession) else _account_in(body.role_arn)
    of_token = web_identity_caller(account, body.web_identity, caller.source)
    return replace(of_token, secure=caller.secure)


def get_caller_identity(call: Invocation, request: sts.GetCallerIdentityRequest) -> sts.GetCallerIdentityResponse:
    """Returns the caller's identity. A root's user id is the account id, and a session's is `ROLE_ID:SESSION_NAME`."""
    caller = call.caller
    user_id = caller.identity or caller.account
    if ":assumed-role/" in caller.principal:
        user_id = f"{user_id}:{caller.principal.rpartition('/')[2]}"
    return sts.GetCallerIdentityResponse(user_id=user_id, account=caller.account, arn=caller.principal)


def list_role_sessions(call: Invocation, request: access.ListRoleSessionsRequest) -> access.ListRoleSessionsResponse:
    """Lists sessions, reading at most `PAGE_MAX` rows. Expired and revoked sessions are left out, so a page may be
    short or empty."""
    view, account, region = call.node.view, call.caller.account, call.node.region_record
    if request.role_name is not None and request.access_key_id is not None:
        raise ValidationException("Give a RoleName or the AccessKeyId of a session, but not both")
    role_id = ""
    if request.role_name is None:
        call.authorise_on(f"arn:{region.partition}:iam::{account}:role/")
    else:
        role_id = find_role(call, request.role_name).unique_id
    now = call.node.consensus.cluster_time()
    if now is None:
        raise KMSInternalException("This node doesn't know the time yet. Try another node of the region.")
    own_arn = cache(partial(_own_arn, call))

    def described(session: AccessKeyRecord) -> access.RoleSession:
        description = session_description(view, session)
        if session.account != account:  # Only the session's account may see who started its chain.
            return replace(description, started_by=None, source_access_key_id=None)
        arns = dict.fromkeys(own_arn(source) for source in sources_of(session) if source != session.identity)
        return replace(description, earlier_callers=tuple(arn for arn in arns if arn and arn != description.started_by))

    if request.access_key_id is not None:
        one = revocable_session(view, call.caller, request.access_key_id, now, region.version)
        return access.ListRoleSessionsResponse(sessions=() if one is None else (described(one),))
    if load_migration(view) is not None:
        raise KMSInternalException("The region is still indexing the sessions from before its upgrade: try again")
    limit, start = min(request.limit or PAGE_MAX, PAGE_MAX), account_session_row(account)
    after = None if request.marker is None else start + request.marker.encode()
    rows = view.scan(Table.ACCOUNT_SESSIONS, prefix=account_session_row(account, role_id), after=after, limit=limit + 1)
    found = (load_access_key(view, row[-ACCESS_KEY_ID_CHARACTERS:].decode()) for row, _ in rows[:limit])
    live = [session for session in found if session and session.expires > now and still_stands(view, session)]
    return access.ListRoleSessionsResponse(
        sessions=tuple(map(described, live)),
        next_marker=rows[limit - 1][0].removeprefix(start).decode() if len(rows) > limit else None,
    )


def _own_arn(call: Invocation, source: str) -> str:
    """Returns the ARN of the role, or of the access key's user, if a session's source is of the caller's account."""
    view, kind = call.node.view, "role"
    if source.startswith(SESSION_KEY_PREFIX):  # Its role or its access key is a source too.
        return ""
    if (access_key := load_access_key(view, source)) is not None:
        source, kind = access_key.identity, "user"
    identity = load_identity(view, source)
    if identity is None or identity.account != call.caller.account:
        return ""
    return (
        f"arn:{call.node.region_record.partition}:iam::{identity.account}:{kind}{identity.path or '/'}{identity.name}"
    )


def revoke_role_sessions(call: Invocation, request: access.RevokeRoleSessionsRequest) -> RevokeRoleSessions:
    return RevokeRoleSessions(request.role_name or "", request.access_key_id or "")


def policy_arns_of(descriptors: tuple[sts.PolicyDescriptorType, ...] | None) -> tuple[str, ...]:
    """Returns the ARNs. Raises KmsError for an unknown AWS managed policy, or an entry without an ARN."""
    arns = tuple(descriptor.arn or "" for descriptor in descriptors or ())
    if not all(arns):
        raise ValidationException("Every entry of PolicyArns must have an arn")
    try:
        for arn in arns:
            check_known(arn)
    except NoSuchEntityException as unknown:
        raise MalformedPolicyDocumentException(unknown.message) from None
    return arns


HANDLERS: Final[dict[str, Handler]] = {
    "sts:GetCallerIdentity": get_caller_identity,
    "sts:AssumeRole": assume_role,
    "sts:AssumeRoleWithWebIdentity": assume_role_with_web_identity,
    "sts:GetSessionToken": get_session_token,
    "ListRoleSessions": list_role_sessions,
    "RevokeRoleSessions": revoke_role_sessions,
}
