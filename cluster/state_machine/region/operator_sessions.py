"""Applies the commands that start an operator's session with an identity token, and that end the caller's session."""

import re
from typing import Final, cast

from msgspec.structs import replace

from keycluster.cluster.schema.iam.credentials import AccessKeyRecord, OperatorLogin, SessionOrigin
from keycluster.cluster.schema.iam.identities import NAME_CHARACTERS_MAX, NAME_PATTERN, SESSION_KEY_PREFIX
from keycluster.cluster.schema.iam.issuers import TOKEN_SKEW_S, expired_token, fingerprint, load_issuer
from keycluster.cluster.schema.iam.people import PersonRecord, check_not_revoked, load_person, person_of_token
from keycluster.cluster.schema.iam.sessions import count_sessions
from keycluster.cluster.schema.records import StateReader, Table, store
from keycluster.cluster.schema.region.operator_sessions import (
    BINDING_PEOPLE_MAX,
    BINDING_SESSIONS_MAX,
    PERSON_SESSIONS_MAX,
    SESSION_S,
    SESSION_S_MIN,
    EndSession,
    StartOperatorSession,
)
from keycluster.cluster.schema.region.operators import BINDINGS_MAX, BindingRecord, binding_source, load_bindings
from keycluster.cluster.schema.region.records import load_region
from keycluster.cluster.state_machine.iam import session_rows
from keycluster.cluster.state_machine.iam.access_keys import check_new_credential
from keycluster.cluster.state_machine.iam.descriptions import session_credentials
from keycluster.cluster.state_machine.iam.issuers import NO_KEY_TEXT
from keycluster.cluster.state_machine.iam.session_origin import token_holder
from keycluster.cluster.state_machine.region.operators import put_binding
from keycluster.cluster.state_machine.transition import Handlers, Transition, check_field
from keycluster.cluster.types import SECOND, ClusterTime
from keycluster.cluster.wire import admin
from keycluster.cluster.wire.errors import (
    AccessDeniedException,
    ExpiredTokenException,
    InvalidIdentityTokenException,
    LimitExceededException,
    ThrottlingException,
    ValidationException,
)

NO_BINDING_TEXT: Final = "No binding gives an operator's scope to this identity token"


def start_operator_session(transition: Transition, body: StartOperatorSession) -> admin.StartOperatorSessionResponse:
    """The response has the sealed secret, which the proposer opens."""
    token, now = body.web_identity, transition.now
    check_field(NAME_PATTERN.fullmatch(body.name) and len(body.name) <= NAME_CHARACTERS_MAX, "name")
    check_field(re.fullmatch(r"([0-9a-f]{32})?", body.login), "login")
    binding = authorise_login(transition.state, now, body)
    check_new_credential(transition, body.credential, SESSION_KEY_PREFIX)
    transition.clearances += 1
    person, expires = person_of_token(token), _session_end(now, body)
    login = OperatorLogin(binding.name, binding.created, body.name, body.login or body.credential.access_key_id)
    sources = token.issuer, person, binding_source(binding.name), _login_source(login)
    session = AccessKeyRecord(
        access_key_id=body.credential.access_key_id,
        account=binding.account,
        principal=f"arn:{transition.region.partition}:sts::{binding.account}:operator/{person}/{body.name}",
        secret_sealed=body.credential.secret_sealed,
        version=1,
        operator=False,
        active=True,
        created=now,
        expires=expires,
        web_identity=token.for_session(),
        scope=binding.scope,
        origin=SessionOrigin(transition.index, sources, person, token_holder(token)),
        login=login,
    )
    session_rows.make_room(transition, session)
    _check_quotas(transition.state, binding, person)
    session_rows.add_session(transition, session, None)
    _note_person(transition, binding, body)
    credentials = session_credentials(session)
    return admin.StartOperatorSessionResponse(
        access_key_id=credentials.access_key_id,
        secret_access_key=credentials.secret_access_key,
        expiration=credentials.expiration,
        seconds=(expires - now) // SECOND,
        scope=binding.scope,
        binding=binding.name,
        name=body.name,
        person=person,
        account=binding.account,
    )


def authorise_login(state: StateReader, now: ClusterTime, body: StartOperatorSession) -> BindingRecord:
    """Returns the binding if it admits the token, and raises KmsError otherwise.

    The node calls this before it proposes the command, and `apply` calls it again.
    """
    token, binding = body.web_identity, load_bindings(state).get(body.binding)
    check_field(len(token.values("sub")) == 1, "identity token")
    if binding is None or binding.account != body.account or not binding.admits(token):
        raise AccessDeniedException(NO_BINDING_TEXT)
    issuer = load_issuer(state, token.issuer)
    if issuer is None or token.key_fingerprint not in map(fingerprint, issuer.keys):
        raise InvalidIdentityTokenException(NO_KEY_TEXT)
    check_not_revoked(state, token)
    if now >= body.token_expires + TOKEN_SKEW_S * SECOND:
        raise expired_token(now, body.token_expires)
    if _session_end(now, body) < now + SESSION_S_MIN * SECOND:
        raise ExpiredTokenException(
            "An operator's session needs an identity token that was issued within the last hour (its claim `iat`). "
            "Get a new token, or check the clocks of the provider and of the region"
        )
    region = load_region(state)
    if region is not None and body.token_issued // SECOND < region.locked_out // SECOND:  # Theft rule T5.
        raise ExpiredTokenException("The identity token is from before the region's lock-out. Get a new token")
    return binding


def _session_end(now: ClusterTime, body: StartOperatorSession) -> ClusterTime:
    """Rule O3. Some providers' tokens last a day, and would keep a person in for as long after the provider's no."""
    return ClusterTime(min(now, body.token_issued) + SESSION_S * SECOND)


def _login_source(login: OperatorLogin) -> str:
    return f"login/{login.id}"


def _check_quotas(state: StateReader, binding: BindingRecord, person: str) -> None:
    """The account's own limit doesn't apply, or its workloads could keep the operators out."""
    if count_sessions(state, binding.account, person) >= PERSON_SESSIONS_MAX:
        raise ThrottlingException(f"A person has at most {PERSON_SESSIONS_MAX} sessions. Reuse one until it expires.")
    if count_sessions(state, binding.account, binding_source(binding.name)) >= BINDING_SESSIONS_MAX:
        raise ThrottlingException(
            f"The binding {binding.name} has {BINDING_SESSIONS_MAX:,} sessions, which is its limit"
        )


def _note_person(transition: Transition, binding: BindingRecord, body: StartOperatorSession) -> None:
    token = body.web_identity
    person = load_person(transition.state, person_of_token(token)) or PersonRecord(token.issuer, token.values("sub")[0])
    used = person.bindings
    if binding.name not in used:
        if binding.people >= BINDING_PEOPLE_MAX:
            raise LimitExceededException(
                f"The binding {binding.name} has admitted {BINDING_PEOPLE_MAX:,} people: an operator must bind it again"
            )
        put_binding(transition, replace(binding, people=binding.people + 1))
        used = (*used, binding.name)[-BINDINGS_MAX:]
    person = replace(person, name=body.name, bindings=used, last_login=transition.now)
    store(transition.state, Table.PEOPLE, person.id.encode(), person)


def end_session(transition: Transition, _body: EndSession) -> admin.EndSessionResponse:
    """Needs no permission, and no guardrail denies it: it only gives access up."""
    session = cast(AccessKeyRecord, transition.access_key)
    if not session.expires:
        raise ValidationException("The caller's access key is permanent, so it has no session to end")
    session_rows.revoke_session(transition, session)
    if session.login is not None:  # The sessions that its renewals have replaced are still valid.
        session_rows.revoke_source(transition, _login_source(session.login))
    return admin.EndSessionResponse()


HANDLERS: Final[Handlers] = {StartOperatorSession: start_operator_session, EndSession: end_session}
