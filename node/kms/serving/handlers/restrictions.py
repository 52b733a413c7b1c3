"""Refuses a request whose policy has a new void restriction, before its command is proposed (safety rule 5)."""

from collections.abc import Callable
from functools import partial

from keycluster.cluster.authorisation.stored_policies import is_cheap_to_read
from keycluster.cluster.authorisation.void_restrictions import may_restrict, proposed_restrictions, refuse_changed
from keycluster.cluster.policies import PolicyKind
from keycluster.node.kms.serving.framework.invocation import Invocation
from keycluster.node.kms.serving.framework.slow import Cost, in_thread


def refuse_void_restrictions(
    call: Invocation, text: str | None, kind: PolicyKind, stored: Callable[[], str] | None = None
) -> None:
    """`stored` returns the policy that `text` replaces, and is called only if `text` has a void restriction.

    It must authorise the request. Otherwise the choice of error would tell anybody whether a statement is stored.
    """
    if not text or not may_restrict(text):
        return
    found = _run(call, text, partial(proposed_restrictions, text, kind))
    if not found:
        return
    if stored is not None and not call.node.consensus.may_serve():  # Its copy of the policy may be out of date.
        raise call.operation.unavailable("This node can't serve at the moment. Try another node of the region.")
    previous = "" if stored is None else stored()
    _run(call, previous, partial(refuse_changed, found, previous))


def _run[T](call: Invocation, text: str, work: partial[T]) -> T:
    return work() if is_cheap_to_read(text) else in_thread(call, (work.func, text), Cost.POLICIES, work)
