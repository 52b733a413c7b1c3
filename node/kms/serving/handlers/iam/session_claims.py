"""The handler of `CheckSessionClaims`: reports whether sessions can have the `ISSUER:sub` keys that a policy tests.

It needs no permission. It confirms only the issuers that the caller names, as the error for an unsigned token does, and
reads no account's providers.
"""

from collections.abc import Sequence
from typing import Final

from keycluster.cluster.authorisation.issuer_claims import is_registered
from keycluster.cluster.schema.records import StateReader
from keycluster.cluster.wire.access import CheckSessionClaimsRequest, CheckSessionClaimsResponse
from keycluster.node.kms.serving.framework.invocation import Handler, Invocation


def check_session_claims(call: Invocation, request: CheckSessionClaimsRequest) -> CheckSessionClaimsResponse:
    call.node.authoriser.check_guardrail(call.caller, call.operation.action)
    return session_claims(call.node.view, request.issuers)


def session_claims(view: StateReader, issuers: Sequence[str]) -> CheckSessionClaimsResponse:
    return CheckSessionClaimsResponse(
        sessions_have_claims=True,
        unregistered_issuers=tuple(name for name in issuers if not is_registered(view, name)),
    )


HANDLERS: Final[dict[str, Handler]] = {"CheckSessionClaims": check_session_claims}
