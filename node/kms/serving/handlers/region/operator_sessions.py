"""Request handlers that start an operator's session with an identity token, and that end the caller's session."""

import re
from hashlib import sha256
from typing import Final

from keycluster.cluster.schema.iam.credentials import WebIdentity
from keycluster.cluster.schema.iam.identities import NAME_CHARACTERS_MAX
from keycluster.cluster.schema.iam.people import person_of_token
from keycluster.cluster.schema.records import StateReader
from keycluster.cluster.schema.region.operator_sessions import EndSession, StartOperatorSession
from keycluster.cluster.schema.region.operators import (
    BindingRecord,
    load_bindings,
)
from keycluster.cluster.state_machine.region.operator_sessions import NO_BINDING_TEXT, authorise_login
from keycluster.cluster.types import AccountId, ClusterTime
from keycluster.cluster.wire import admin
from keycluster.cluster.wire.errors import AccessDeniedException, KMSInternalException, ValidationException
from keycluster.node.kms.serving.framework.invocation import Handler, Invocation
from keycluster.node.kms.serving.handlers.iam.credentials import new_credential
from keycluster.node.kms.serving.handlers.iam.sessions import retryable_unless
from keycluster.node.kms.serving.issuers.web_identity import verify_for_account


def start_operator_session(call: Invocation, request: admin.StartOperatorSessionRequest) -> StartOperatorSession:
    """Verifies the token, and that a binding admits it. A stranger's command must not reach the log."""
    now = call.node.consensus.cluster_time()
    if now is None:
        raise KMSInternalException("This node doesn't know the time yet. Try another node of the region.")
    with retryable_unless(call.node.consensus.may_serve()):  # Rule L3: before the state is read.
        verified = verify_for_account(request.web_identity_token, call.node.view, AccountId(""), now)
        token = verified.identity
        binding = _choose_binding(call.node.view, token, request.scope)
        secret = request.login_secret
        body = StartOperatorSession(
            binding=binding.name,
            account=binding.account,
            name=_display_name(token),
            # Rule O4. With the person in the hash, nobody else can continue a login, even with its secret.
            login="" if secret is None else sha256(person_of_token(token).encode() + secret).hexdigest()[:32],
            credential=new_credential(call, for_session=True),
            web_identity=token,
            token_issued=verified.issued or ClusterTime(0),
            token_expires=verified.expires,
        )
        authorise_login(call.node.view, now, body)
    return body


def _choose_binding(state: StateReader, token: WebIdentity, scope: str | None) -> BindingRecord:
    """Of several bindings with the scope `accounts`, it prefers one that may still create an account."""
    admitting = [binding for binding in load_bindings(state).values() if binding.admits(token)]
    if not admitting:
        raise AccessDeniedException(NO_BINDING_TEXT)
    scopes = sorted({binding.scope for binding in admitting})
    if scope is None and len(scopes) > 1:
        raise ValidationException(f"Choose one of this identity token's scopes: {', '.join(scopes)}")
    if scope not in (None, *scopes):
        raise AccessDeniedException(f"This identity token doesn't get the scope {scope}, but: {', '.join(scopes)}")
    return min((one for one in admitting if scope in (None, one.scope)), key=lambda one: not one.accounts_left)


def _display_name(token: WebIdentity) -> str:
    # Rule O5: with an address that the provider hasn't verified, a person could pose as a colleague to the officers.
    claims = ("email", "preferred_username", "sub")[token.values("email_verified") == ("false",) :]
    name = next(value for claim in claims for value in token.values(claim) if value)
    return re.sub(r"[^\w+=,.@-]", "-", name, flags=re.ASCII)[:NAME_CHARACTERS_MAX]


def end_session(_call: Invocation, _request: admin.EndSessionRequest) -> EndSession:
    return EndSession()


HANDLERS: Final[dict[str, Handler]] = {"StartOperatorSession": start_operator_session, "EndSession": end_session}
