"""Determines a new session's origin: the sources that it depends on, and the caller whose quota it uses."""

from msgspec.structs import replace

from keycluster.cluster import features
from keycluster.cluster.schema.iam.credentials import AccessKeyRecord, SessionOrigin, WebIdentity, load_access_key
from keycluster.cluster.schema.iam.identities import SESSION_KEY_PREFIX, RoleRecord
from keycluster.cluster.schema.iam.issuers import issuer_name
from keycluster.cluster.schema.iam.people import person_behind, person_of_token
from keycluster.cluster.schema.iam.sessions import SOURCES_MAX, source_row, sources_of
from keycluster.cluster.state_machine.transition import Transition
from keycluster.cluster.wire.errors import ValidationException

SUBJECT_CHARACTERS_MAX = 255  # OpenID Connect Core, section 2. A longer subject is truncated for display.


def origin_of_token(transition: Transition, role: RoleRecord, token: WebIdentity) -> SessionOrigin:
    """Returns the origin of a session started with an identity token. Each subject of an issuer has its own quota."""
    [subject] = token.values("sub")
    holder = source_row(f"{token.issuer}\n{subject}").hex()
    person = (person_of_token(token),) if transition.version >= features.OPERATOR_LOGINS.since else ()
    return SessionOrigin(transition.index, (token.issuer, *person, role.unique_id), holder, token_holder(token))


def token_holder(token: WebIdentity) -> str:
    """Returns `SessionOrigin.started_by`."""
    return f"{issuer_name(token.issuer)}:{token.values('sub')[0][:SUBJECT_CHARACTERS_MAX]}"


def origin_of_access_key(transition: Transition, role: RoleRecord, caller: AccessKeyRecord) -> SessionOrigin:
    """Returns the origin of a session started with an access key. Raises ValidationException if the chain is too long.

    Another account has a single quota, however many users and roles it creates, and the role's account sees only its
    account id. Within the account, a chained session uses the quota of the caller that started the chain.
    """
    inherited = _live_sources(transition, caller) if caller.expires else ()
    token = caller.web_identity
    if token is not None and not person_behind(caller) and transition.version >= features.OPERATOR_LOGINS.since:
        inherited += (person_of_token(token),)  # The caller is from before version 8.
    sources = tuple(dict.fromkeys((*inherited, caller.access_key_id, role.unique_id)))
    if len(sources) > SOURCES_MAX:
        raise ValidationException(
            f"The chain of sessions is too long: a session depends on at most {SOURCES_MAX} roles and unexpired "
            "credentials. Assume the role with the credentials that started the chain."
        )
    if caller.account != role.account:
        origin = SessionOrigin(transition.index, sources, holder=caller.account, started_by=caller.account)
    elif not caller.expires:
        origin = SessionOrigin(transition.index, sources, caller.identity, caller.principal, caller.access_key_id)
    elif caller.origin is None or not caller.origin.holder:  # The caller is a session from before version 3.
        origin = SessionOrigin(transition.index, sources, f"sessions of {caller.identity}", caller.principal)
    else:
        origin = replace(caller.origin, index=transition.index, sources=sources)
    lacks = caller.origin is not None and (caller.origin.lacks_sessions or not {*caller.origin.sources} <= {*inherited})
    return replace(origin, lacks_sessions=lacks and transition.version >= features.GRANT_ORIGINS.since)


def origin_of_session_token(transition: Transition, caller: AccessKeyRecord) -> SessionOrigin:
    """Returns the origin of credentials from GetSessionToken. They use the same quota as the caller's role sessions."""
    holder = caller.identity or caller.account
    return SessionOrigin(transition.index, (caller.access_key_id,), holder, caller.principal, caller.access_key_id)


def _live_sources(transition: Transition, session: AccessKeyRecord) -> tuple[str, ...]:
    """Returns the ids of the credentials, roles and sessions that a session descends from, except expired sessions.

    Expired sessions can no longer be revoked, and a chain that keeps renewing itself would accumulate them without
    bound.
    """
    return tuple(source for source in sources_of(session) if not _is_expired_session(transition, source))


def _is_expired_session(transition: Transition, source: str) -> bool:
    if not source.startswith(SESSION_KEY_PREFIX):
        return False
    session = load_access_key(transition.state, source)
    return session is None or 0 < session.expires <= transition.now
