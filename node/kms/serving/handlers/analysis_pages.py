"""Pagination markers and the simulated sender for the analyses of access (`cluster/authorisation/analysis/`)."""

from hashlib import sha256

from keycluster.cluster.authorisation.analysis.guardrail_bounds import Guardrail
from keycluster.cluster.authorisation.analysis.pages import Cursor
from keycluster.cluster.authorisation.request_context import Sender
from keycluster.cluster.schema.accounts.guardrail import load_guardrail
from keycluster.cluster.wire.errors import InvalidMarkerException, KMSInternalException
from keycluster.node.kms.serving.framework.invocation import Invocation
from keycluster.node.kms.serving.handlers.pagination import Listing, give, take


def current_guardrail(call: Invocation) -> Guardrail | None:
    policy, record = call.node.authoriser.guardrail(), load_guardrail(call.node.view, call.node.region_record)
    return None if policy is None or record is None else Guardrail(policy, record.policy)


def sender_now(call: Invocation) -> Sender:
    now = call.node.consensus.cluster_time()
    if now is None:
        raise KMSInternalException("This node doesn't know the time yet. Try another node of the region.")
    return Sender(call.node.region_record.region, now, call.caller, None, call.node.view)


def digest_of(*inputs: object) -> str:
    """Returns a digest of the inputs that all pages of a report must share."""
    return sha256(repr(inputs).encode()).hexdigest()[:16]


def start_of(call: Invocation, subject: str, marker: str | None, digest: str, *, inputs: str) -> Cursor:
    """Returns the position in a marker. Raises InvalidMarkerException, whose message begins with `inputs`."""
    if not marker:
        return Cursor()
    given, done, after, begun = take(call.node.keyring, _listing(call, subject), marker).split(" ")
    if given != digest:
        raise InvalidMarkerException(f"{inputs} or the request has changed since the first page: start again")
    return Cursor(int(done), after, begun)


def position_of(digest: str, cursor: Cursor | None) -> str | None:
    return None if cursor is None else f"{digest} {cursor.done} {cursor.after} {cursor.begun}"


def marker_for(call: Invocation, subject: str, position: str | None) -> str | None:
    if position is None:
        return None
    return give(call.node.keyring, call.node.region_record.generation, _listing(call, subject), position)


def _listing(call: Invocation, subject: str) -> Listing:
    return Listing(call.operation.name, call.caller, subject)
