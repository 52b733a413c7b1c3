"""Applies the commands that start and revoke sessions.

A session is an access key that expires. `session_rows.py` stores and deletes its rows.

Error messages are AWS's.
"""

from collections.abc import Callable
from dataclasses import replace
from typing import Final, cast

from msgspec import structs

from keycluster.cluster import features
from keycluster.cluster.authorisation.assuming import decide_on_role, values_of_assuming
from keycluster.cluster.authorisation.denials import denial, owner_hidden
from keycluster.cluster.authorisation.guardrail import guardrail_of
from keycluster.cluster.authorisation.principals import Subject, token_context, token_subject
from keycluster.cluster.authorisation.request_context import NO_VALUES, Sender, Values, context_of
from keycluster.cluster.policies import NOT_FOR_ROOTS, Context, as_service
from keycluster.cluster.policies.budget import Budget
from keycluster.cluster.schema.commands import Caller
from keycluster.cluster.schema.iam import sessions
from keycluster.cluster.schema.iam.credentials import AccessKeyRecord, SessionOrigin, WebIdentity, load_access_key
from keycluster.cluster.schema.iam.identities import (
    HOUR_S,
    NAME_CHARACTERS_MAX,
    NAME_PATTERN,
    SESSION_KEY_PREFIX,
    SESSION_SECONDS_MAX,
    SESSION_SECONDS_MIN,
    SESSIONS_MAX,
    RoleRecord,
    load_identity_counts,
    load_role,
    owner_of,
    role_arn,
    session_arn,
)
from keycluster.cluster.schema.iam.issuers import TOKEN_SKEW_S, expired_token
from keycluster.cluster.schema.iam.people import check_not_revoked
from keycluster.cluster.schema.iam.services import service_of
from keycluster.cluster.schema.iam.sessions import (
    AssumeRole,
    AssumeRoleWithWebIdentity,
    GetSessionToken,
    RevokeRoleSessions,
)
from keycluster.cluster.schema.iam.standing import still_stands
from keycluster.cluster.schema.limits import check_range, constraint_broken
from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.cluster.schema.records import StateReader, Table
from keycluster.cluster.schema.region.records import RegionRecord
from keycluster.cluster.schema.roles_anywhere.logins import CreateSession
from keycluster.cluster.state_machine.iam import session_rows
from keycluster.cluster.state_machine.iam.access_keys import check_new_credential
from keycluster.cluster.state_machine.iam.descriptions import new_session, new_web_session, session_credentials
from keycluster.cluster.state_machine.iam.identities import targets_of
from keycluster.cluster.state_machine.iam.issuers import check_token_accepted
from keycluster.cluster.state_machine.iam.session_origin import (
    origin_of_access_key,
    origin_of_session_token,
    origin_of_token,
)
from keycluster.cluster.state_machine.iam.session_terms import check_session_policies, packed_size, session_terms
from keycluster.cluster.state_machine.iam.targets import holder_arn, identity_values
from keycluster.cluster.state_machine.transition import Handlers, Transition, check_field
from keycluster.cluster.types import SECOND, AccountId, ClusterTime
from keycluster.cluster.wire import sts
from keycluster.cluster.wire.access import RevokeRoleSessionsResponse
from keycluster.cluster.wire.arn import Arn, account_of
from keycluster.cluster.wire.errors import (
    AccessDeniedException,
    NoSuchEntityException,
    ThrottlingException,
    ValidationException,
)

WEB_IDENTITY_CHARACTERS_MAX: Final = 8_192

_REVOKE: Final = OPERATIONS["RevokeRoleSessions"].action
_Asks = AssumeRole | AssumeRoleWithWebIdentity


def assume_role(transition: Transition, body: AssumeRole) -> sts.AssumeRoleResponse:
    """Lets a user, a role session or a service assume a role. As in AWS, an account's root can't."""
    role, terms = authorise_assuming(transition, body)
    if sessions.is_role_session(cast(AccessKeyRecord, transition.access_key)) and body.seconds > HOUR_S:
        raise ValidationException(
            "The requested DurationSeconds exceeds the 1 hour session limit for roles assumed by role chaining"
        )
    check_session_policies(transition.state, transition.version, role.account, _asked_terms(body))
    return _with_size(new_session(_begin_session(transition, role, body, terms)), terms)


def authorise_assuming(
    transition: Transition, body: AssumeRole
) -> tuple[RoleRecord, sessions.SessionTermsRecord | None]:
    """Returns the role and the new session's terms if the caller may start it, and raises KmsError otherwise."""
    state, access_key, subject = transition.state, cast(AccessKeyRecord, transition.access_key), transition.subject
    if service := service_of(state, transition.caller.account):
        subject = replace(subject, principal=as_service(subject.principal, service))
    if subject.principal.is_root:
        raise AccessDeniedException(NOT_FOR_ROOTS)
    _check_session(body)
    terms = session_terms(
        _asked_terms(body), sessions.load_session_terms(state, access_key), version=transition.version
    )
    role = _authorise_session(state, transition.region, subject, body, terms, context_with=transition.context)
    transition.clearances += 1
    return role, terms


def _authorise_session(
    state: StateReader,
    region: RegionRecord,
    subject: Subject,
    body: _Asks,
    terms: sessions.SessionTermsRecord | None,
    *,
    context_with: Callable[[Values], Context],
) -> RoleRecord:
    """Returns the role if `subject` may have a session of it with `terms`, which are then stored as they are."""
    role = named_role(state, region, body.role_arn)
    tested = (
        (terms or sessions.NO_TERMS) if region.version >= features.IMPLICIT_TAG_CONDITIONS.since else _asked_terms(body)
    )
    action = "sts:AssumeRole" if isinstance(body, AssumeRole) else "sts:AssumeRoleWithWebIdentity"
    external_id = body.external_id if isinstance(body, AssumeRole) else ""
    context = context_with(values_of_assuming(role, body.session, external_id, tested))
    request, decision = decide_on_role(
        subject,
        action,
        role,
        arn=body.role_arn,
        context=context,
        has_tags=bool(terms and terms.tags),
        version=region.version,
    )
    # A token counts only in the account whose provider accepted it.
    is_misdirected = subject.principal.is_web_identity and account_of(subject.principal.arn) != request.account
    if role is None or is_misdirected or not decision.allowed:
        raise denial(request, decision, is_trusted=True)  # A stranger's request meets the trust policy first.
    return role


def assume_role_with_web_identity(
    transition: Transition, body: AssumeRoleWithWebIdentity
) -> sts.AssumeRoleWithWebIdentityResponse:
    """Lets the holder of a valid identity token assume a role. The role's trust policy and the guardrail decide."""
    region, shown = transition.region, body.web_identity
    role, terms = authorise_token(transition.state, region, transition.now, transition.caller, body)
    transition.clearances += 1
    return _with_size(new_web_session(region.partition, _begin_session(transition, role, body, terms), shown), terms)


def get_session_token(transition: Transition, body: GetSessionToken) -> sts.GetSessionTokenResponse:
    """Gives a user or an account's root temporary credentials. As in AWS, none of its policies can deny this."""
    access_key = cast(AccessKeyRecord, transition.access_key)
    if access_key.expires:
        raise AccessDeniedException("Cannot call GetSessionToken with session credentials")
    if transition.region.has_guardrail:
        request = transition.subject.request(transition.action, "*", access_key.account, transition.context())
        if (decision := transition.subject.guardrail_denial(request)) is not None:
            raise denial(request, decision)
    transition.clearances += 1
    check_range(body.seconds, "durationSeconds", least=SESSION_SECONDS_MIN, most=sessions.TOKEN_SECONDS_MAX)
    check_new_credential(transition, body.credential, SESSION_KEY_PREFIX)
    seconds = body.seconds if access_key.identity else min(body.seconds, HOUR_S)
    begun = AccessKeyRecord(
        access_key_id=body.credential.access_key_id,
        account=access_key.account,
        principal=access_key.principal,
        secret_sealed=body.credential.secret_sealed,
        version=1,
        operator=False,
        active=True,
        created=transition.now,
        identity=access_key.identity,
        expires=ClusterTime(transition.now + seconds * SECOND),
        origin=origin_of_session_token(transition, access_key),
    )
    _store_session(transition, begun, None, None)
    return sts.GetSessionTokenResponse(credentials=session_credentials(begun))


def authorise_token(
    state: StateReader,
    region: RegionRecord,
    now: ClusterTime,
    caller: Caller,
    body: AssumeRoleWithWebIdentity,
) -> tuple[RoleRecord, sessions.SessionTermsRecord | None]:
    """Returns the role and the session's terms if the role trusts the identity token, and raises KmsError otherwise.

    The node calls this before it proposes the command, and `apply` calls it again.
    """
    shown = body.web_identity
    _check_session(body)
    if region.version < features.HIDDEN_ROLES.since:
        _check_token(state, caller.account, now, body)
    asked = _asked_terms(body)
    terms = session_terms(asked, version=region.version)
    sender = Sender(region.region, now, caller, None, state)
    subject = token_subject(region, caller.account, shown, Budget(region.version)).under(guardrail_of(state, region))

    def context_with(values: Values) -> Context:
        return token_context(shown, context_of(lambda: sender, of_request=values))

    role = _authorise_session(state, region, subject, body, terms, context_with=context_with)
    _check_token(state, caller.account, now, body)
    check_session_policies(state, region.version, role.account, asked)
    return role, terms


def _check_token(state: StateReader, account: AccountId, now: ClusterTime, body: AssumeRoleWithWebIdentity) -> None:
    """Raises KmsError unless the account accepts the token. The errors reveal the account's providers, so only a token
    that the role trusts may get them."""
    token = body.web_identity
    claimed = sum(len(name) + sum(map(len, values)) for name, values in token.for_session().claims)
    is_whole = len(token.values("sub")) == len(token.values("aud")) == 1
    check_field(is_whole and claimed <= WEB_IDENTITY_CHARACTERS_MAX, "identity token")
    if now >= body.token_expires + TOKEN_SKEW_S * SECOND:
        raise expired_token(now, body.token_expires)
    check_token_accepted(state, account, token)
    check_not_revoked(state, token)


def revoke_role_sessions(transition: Transition, body: RevokeRoleSessions) -> RevokeRoleSessionsResponse:
    """Revokes one session, or all sessions of a role.

    The caller needs the permission on the role, user or root, unless its own credential started the session.
    """
    if bool(body.role) == bool(body.access_key_id):
        raise ValidationException("Give either a RoleName or the AccessKeyId of a session")
    if body.role:
        role = targets_of(transition).role(body.role)
        session_rows.revoke_source(transition, role.unique_id)
        return RevokeRoleSessionsResponse(role_arn=role_arn(transition.region.partition, role))
    arn, session = _find_session(transition, body.access_key_id)
    session_rows.revoke_session(transition, session)
    if sessions.is_session_token(session):
        return RevokeRoleSessionsResponse(role_arn="", user_arn=arn)
    return RevokeRoleSessionsResponse(role_arn=arn)


def _find_session(transition: Transition, access_key_id: str) -> tuple[str, AccessKeyRecord]:
    """Returns the ARN of a session's role, user or root, and the session, if the caller may revoke it."""
    state, partition, account = transition.state, transition.region.partition, transition.caller.account
    session = revocable_session(state, transition.caller, access_key_id, transition.now, transition.version)
    hidden = owner_hidden(transition.caller.principal, _REVOKE, access_key_id)
    if session is not None:
        owner = owner_of(state, session)
        arn = session.principal if owner is None else holder_arn(partition, owner)
        if transition.caller.access_key_id in sessions.sources_of(session):
            transition.authorised.append(arn)
            transition.clearances += 1
            return arn, session
        values = (
            NO_VALUES
            if owner is None or transition.version < features.IMPLICIT_TAG_CONDITIONS.since
            else identity_values(owner)
        )
        with hidden:
            transition.authorise_on(arn, _REVOKE, values)
        return arn, session
    with hidden:
        transition.authorise_on(f"arn:{partition}:iam::{account}:role/", _REVOKE)
    raise NoSuchEntityException(
        f"The account has no session with the access key id {access_key_id}. It may have expired or been revoked."
    )


def revocable_session(
    state: StateReader, caller: Caller, access_key_id: str, now: ClusterTime, version: int
) -> AccessKeyRecord | None:
    """Returns the live session with this id, if it is in the caller's account or the caller's credential started it."""
    if (session := load_access_key(state, access_key_id)) is None or session.login is not None:  # Rule O2.
        return None
    is_listed = sessions.is_role_session(session) or version >= features.SESSION_TOKEN_REVOCATION.since
    if not (is_listed and session.expires > now and still_stands(state, session)):
        return None
    is_callers = session.account == caller.account or caller.access_key_id in sessions.sources_of(session)
    return session if is_callers else None


def named_role(state: StateReader, region: RegionRecord, arn: str) -> RoleRecord | None:
    """Returns the role with this ARN, or None if it doesn't exist."""
    parsed = Arn.parse(arn, any_prefix=True)
    if parsed is None or not parsed.resource.startswith("role/"):
        raise ValidationException(f"{arn} is invalid")
    role = load_role(state, AccountId(parsed.account), parsed.name)
    return role if role is not None and role_arn(region.partition, role) == arn else None


def _asked_terms(body: _Asks) -> sessions.SessionTermsRecord:
    return sessions.SessionTermsRecord(body.policy, body.policy_arns, body.tags, body.transitive_tag_keys)


def _with_size[Response: (sts.AssumeRoleResponse, sts.AssumeRoleWithWebIdentityResponse)](
    response: Response, terms: sessions.SessionTermsRecord | None
) -> Response:
    return response if terms is None else structs.replace(response, packed_policy_size=packed_size(terms))


def _begin_session(
    transition: Transition, role: RoleRecord, body: _Asks, terms: sessions.SessionTermsRecord | None
) -> AccessKeyRecord:
    if body.seconds > role.session_seconds_max:
        raise ValidationException("The requested DurationSeconds exceeds the MaxSessionDuration set for this role.")
    check_new_credential(transition, body.credential, SESSION_KEY_PREFIX)
    shown = body.web_identity.for_session() if isinstance(body, AssumeRoleWithWebIdentity) else None
    origin = _origin(transition, role, shown)
    return begin_role_session(transition, role, body, origin, terms, shown=shown)


def begin_role_session(
    transition: Transition,
    role: RoleRecord,
    asked: _Asks | CreateSession,
    origin: SessionOrigin | None,
    terms: sessions.SessionTermsRecord | None,
    *,
    shown: WebIdentity | None = None,
) -> AccessKeyRecord:
    """The caller has checked the new credential and the session's length."""
    begun = AccessKeyRecord(
        access_key_id=asked.credential.access_key_id,
        account=role.account,
        principal=session_arn(transition.region.partition, role, asked.session),
        secret_sealed=asked.credential.secret_sealed,
        version=1,
        operator=False,
        active=True,
        created=transition.now,
        identity=role.unique_id,
        expires=ClusterTime(transition.now + asked.seconds * SECOND),
        web_identity=shown,
        origin=origin,
    )
    _store_session(transition, begun, role, terms)
    return begun


def _store_session(
    transition: Transition, session: AccessKeyRecord, role: RoleRecord | None, terms: sessions.SessionTermsRecord | None
) -> None:
    if transition.access_key is not None:  # Not as a source: an application's sessions outlast the person's revocation.
        session = structs.replace(session, person=transition.access_key.person)
    session_rows.make_room(transition, session)
    _check_quotas(transition, session, role)
    session_rows.add_session(transition, session, terms)


def _origin(transition: Transition, role: RoleRecord, shown: WebIdentity | None) -> SessionOrigin | None:
    if transition.version < features.SESSION_REVOCATION.since:
        return None
    if shown is not None:
        return origin_of_token(transition, role, shown)
    return origin_of_access_key(transition, role, cast(AccessKeyRecord, transition.access_key))


def _check_quotas(transition: Transition, session: AccessKeyRecord, role: RoleRecord | None) -> None:
    """Raises ThrottlingException if a session quota is used up. SDKs retry it, and sessions expire meanwhile."""
    state, account, origin = transition.state, session.account, session.origin
    tokens = sessions.count_sessions(state, account, sessions.TOKENS_HOLDER)
    if role is None and transition.version >= features.SESSION_TOKEN_REVOCATION.since:
        if tokens >= sessions.TOKENS_MAX and not _has_reserved_token(state, session):
            raise ThrottlingException(
                f"The account has {sessions.TOKENS_MAX:,} credentials from GetSessionToken, and beyond that a caller "
                f"may have only {sessions.TOKENS_RESERVED}. Reuse them until they expire."
            )
    elif load_identity_counts(state, account).sessions - tokens >= SESSIONS_MAX:
        raise ThrottlingException(f"The account has {SESSIONS_MAX:,} sessions, as many as it may have at a time")
    if origin is None:
        return
    if sessions.count_sessions(state, account, origin.holder) >= sessions.CALLER_SESSIONS_MAX:
        raise ThrottlingException(
            f"The caller has {sessions.CALLER_SESSIONS_MAX:,} sessions in account {account}, the limit for one "
            "caller. Reuse a session until it expires."
        )
    if role is not None and sessions.count_sessions(state, account, role.unique_id) >= sessions.ROLE_SESSIONS_MAX:
        raise ThrottlingException(
            f"The role {role.name} has {sessions.ROLE_SESSIONS_MAX:,} sessions, the limit for one role"
        )


def _has_reserved_token(state: StateReader, session: AccessKeyRecord) -> bool:
    own = sessions.account_session_row(session.account, session.identity, SESSION_KEY_PREFIX)
    return (
        len(state.scan(Table.ACCOUNT_SESSIONS, prefix=own, limit=sessions.TOKENS_RESERVED)) < sessions.TOKENS_RESERVED
    )


# Validation.


def _check_session(body: _Asks) -> None:
    if not 2 <= len(body.session) <= NAME_CHARACTERS_MAX or NAME_PATTERN.fullmatch(body.session) is None:
        raise constraint_broken(
            body.session, "roleSessionName", "Member must satisfy regular expression pattern: [\\w+=,.@-]{2,64}"
        )
    check_range(body.seconds, "durationSeconds", least=SESSION_SECONDS_MIN, most=SESSION_SECONDS_MAX)


HANDLERS: Final[Handlers] = {
    AssumeRole: assume_role,
    AssumeRoleWithWebIdentity: assume_role_with_web_identity,
    GetSessionToken: get_session_token,
    RevokeRoleSessions: revoke_role_sessions,
}
