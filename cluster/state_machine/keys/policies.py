"""Applies PutKeyPolicy, and derives a key's stored fields from a new policy."""

from typing import Any, Final

from keycluster.cluster import features
from keycluster.cluster.authorisation.issuer_claims import check_issuers
from keycluster.cluster.authorisation.policy import check_policy, default_policy
from keycluster.cluster.authorisation.request_context import NO_VALUES, Values, values_of_key
from keycluster.cluster.authorisation.sharing import accounts_allowed
from keycluster.cluster.authorisation.stored_policies import read_new_policy
from keycluster.cluster.policies import LOCKED_OUT, PolicyKind, compile_policy
from keycluster.cluster.schema.keys.policies import PutKeyPolicy
from keycluster.cluster.state_machine.iam.identities import bind_principals
from keycluster.cluster.state_machine.transition import Handlers, Transition
from keycluster.cluster.types import AccountId
from keycluster.cluster.wire import operations
from keycluster.cluster.wire.errors import MalformedPolicyDocumentException


def put_key_policy(transition: Transition, body: PutKeyPolicy) -> operations.PutKeyPolicyResponse:
    key = transition.key(body.key)
    policy = policy_fields(
        transition,
        body.policy,
        arn=transition.arn(key),
        account=key.account,
        bypasses_lockout_check=body.bypasses_lockout_check,
        of_key=values_of_key(key),
    )
    transition.change_key(key, **policy)
    return operations.PutKeyPolicyResponse()


def policy_fields(
    transition: Transition,
    text: str | None,
    *,
    arn: str,
    account: AccountId,
    bypasses_lockout_check: bool,
    of_key: Values = NO_VALUES,
) -> dict[str, Any]:
    """Returns the fields of a key's record that follow from its new policy. `of_key` has the key's condition values.

    The default policy isn't stored, so that a million keys don't hold a million copies. Raises LimitExceededException
    or MalformedPolicyDocumentException, the latter also if the policy would lock the caller out.
    """
    partition = transition.region.partition
    if text is None or text == default_policy(account, partition):
        return {"policy": None, "policy_names": (), "shared_with": ()}
    if transition.version < features.KEY_POLICIES.since:
        check_policy(text, account, partition)
        return {"policy": text}
    document = read_new_policy(text, PolicyKind.KEY, transition.version)
    check_issuers(transition.state, document, transition.version)
    names = bind_principals(transition, document)
    if not bypasses_lockout_check:
        subject = transition.subject.under(None)  # The check is about the new policy, not the guardrail.
        context = transition.context(of_key)
        request = subject.request("kms:PutKeyPolicy", arn, account, context)
        if not subject.decide(request, compile_policy(document, dict(names))).allowed:
            raise MalformedPolicyDocumentException(LOCKED_OUT)
    return {"policy": text, "policy_names": names, "shared_with": accounts_allowed(document, account)}


HANDLERS: Final[Handlers] = {PutKeyPolicy: put_key_policy}
