"""Applies the commands that bind an operator's scope to a claim, and that revoke and reinstate people."""

import re
from typing import Final

from msgspec.structs import replace

from keycluster.cluster.policies import fold
from keycluster.cluster.policies.trust import CLAIMS_OF_NO_SUBJECT
from keycluster.cluster.schema.iam.issuers import load_issuer
from keycluster.cluster.schema.iam.people import PersonRecord, load_person, person_id
from keycluster.cluster.schema.iam.sessions import RevocationRecord, source_row
from keycluster.cluster.schema.operation import Scope
from keycluster.cluster.schema.records import Table, store
from keycluster.cluster.schema.region.operators import (
    BINDINGS_MAX,
    BindingRecord,
    BindOperator,
    ReinstatePerson,
    RevokePerson,
    UnbindOperator,
    binding_source,
    load_bindings,
)
from keycluster.cluster.state_machine.accounts.register import check_known, check_not_closed
from keycluster.cluster.state_machine.iam import session_rows
from keycluster.cluster.state_machine.region.members import revoke_join_tokens_of
from keycluster.cluster.state_machine.transition import Handlers, Transition, check_field
from keycluster.cluster.types import ClusterTime
from keycluster.cluster.wire import admin
from keycluster.cluster.wire.errors import (
    AlreadyExistsException,
    LimitExceededException,
    NotFoundException,
    ValidationException,
)

TEXT_CHARACTERS_MAX: Final = 1_024
_SHARED_CLAIMS: Final = ("acr", "amr", "auth_time", "email_verified", "typ", "ver")
"""Like `CLAIMS_OF_NO_SUBJECT`, these have one value for all of a provider's users."""
_CHOSEN_CLAIMS: Final = ("family_name", "given_name", "name", "nickname", "nonce", "preferred_username")
"""OpenID Connect Core, 5.7, doesn't promise that these are unique, and users can often choose them."""


def bind_operator(transition: Transition, body: BindOperator) -> BindingRecord:
    """Repeating it changes nothing. It never replaces a binding, whose sessions would keep the old scope."""
    state, claim = transition.state, fold(body.claim)
    check_field(re.fullmatch(admin.BINDING_NAME, body.name), "name")
    check_field(all(1 <= len(text) <= TEXT_CHARACTERS_MAX for text in (body.audience, claim, body.value)), "claim")
    check_field(body.scope in set(Scope) - {Scope.ALL}, "scope")  # Rule O2.
    if (body.scope == Scope.ACCOUNTS) != (body.accounts_max > 0):
        raise ValidationException("The scope accounts needs AccountsMax, and no other scope takes it")
    if f"oidc:{claim}" in CLAIMS_OF_NO_SUBJECT or claim in _SHARED_CLAIMS:
        raise ValidationException(f"The claim {claim} is the same for everybody at the provider: bind a group or `sub`")
    if claim in _CHOSEN_CLAIMS:
        raise ValidationException(f"Users may be able to choose their claim {claim}: bind a group or `sub`")
    if load_issuer(state, body.issuer) is None:
        raise NotFoundException(f"There is no issuer {body.issuer}: register it first")
    check_known(state, body.account)
    check_not_closed(state, body.account)
    terms = body.issuer, body.audience, claim, body.value, body.scope, body.account
    bindings = load_bindings(state)
    if (known := bindings.get(body.name)) is not None:
        if terms != known.terms or body.accounts_max != known.accounts_left:
            raise AlreadyExistsException(f"The binding {body.name} has other settings: remove it, or use another name")
        return known
    if len(bindings) >= BINDINGS_MAX:
        raise LimitExceededException(f"A region has at most {BINDINGS_MAX} bindings")
    binding = BindingRecord(body.name, *terms, transition.now, transition.caller_name, body.accounts_max)
    put_binding(transition, binding)
    transition.concerned.add(body.account)
    return binding


def put_binding(transition: Transition, binding: BindingRecord) -> None:
    store(transition.state, Table.OPERATOR_BINDINGS, binding.name.encode(), binding)


def unbind_operator(transition: Transition, body: UnbindOperator) -> None:
    if body.name not in load_bindings(transition.state):
        raise NotFoundException(f"There is no binding {body.name}")
    remove_binding(transition, body.name)


def remove_binding(transition: Transition, name: str) -> None:
    transition.concerned.add(load_bindings(transition.state)[name].account)
    transition.state.delete(Table.OPERATOR_BINDINGS, name.encode())
    session_rows.revoke_source(transition, binding_source(name))
    revoke_join_tokens_of(transition, binding_source(name))


def revoke_person(transition: Transition, body: RevokePerson) -> admin.RevokePersonResponse:
    """Rule O6. It also takes a subject that the region has never seen, who may have a token already."""
    state, person = transition.state, person_id(body.issuer, body.subject)
    check_field(1 <= len(body.subject) <= TEXT_CHARACTERS_MAX, "subject")
    if load_person(state, person) is None and load_issuer(state, body.issuer) is None:
        raise NotFoundException(f"There is no issuer {body.issuer}")
    has_sessions = bool(state.scan(Table.SOURCE_SESSIONS, prefix=source_row(person), limit=1))
    last_login = store_revocation(transition, body.issuer, body.subject).last_login
    return admin.RevokePersonResponse(person=person, is_known=bool(last_login) or has_sessions)


def store_revocation(transition: Transition, issuer: str, subject: str) -> PersonRecord:
    """Returns the person as they were before."""
    state, person = transition.state, person_id(issuer, subject)
    record = load_person(state, person) or PersonRecord(issuer, subject)
    store(state, Table.PEOPLE, person.encode(), replace(record, revoked=record.revoked or transition.now))
    # Even without indexed sessions: this row makes nodes check their cached sessions from before version 8 again.
    store(state, Table.REVOCATIONS, source_row(person), RevocationRecord(transition.index))
    revoke_join_tokens_of(transition, person)
    return record


def reinstate_person(transition: Transition, body: ReinstatePerson) -> admin.ReinstatePersonResponse:
    known = load_person(transition.state, person_id(body.issuer, body.subject))
    if known is None:
        raise NotFoundException("The region knows no such person")
    store(transition.state, Table.PEOPLE, known.id.encode(), replace(known, revoked=ClusterTime(0)))
    return admin.ReinstatePersonResponse(person=known.id)


HANDLERS: Final[Handlers] = {
    BindOperator: bind_operator,
    UnbindOperator: unbind_operator,
    RevokePerson: revoke_person,
    ReinstatePerson: reinstate_person,
}
