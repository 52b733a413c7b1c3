"""The IAM policy engine: parses policies strictly, compiles them once, and evaluates them by AWS's rules.

    document = read_policy(text, PolicyKind.KEY, meter)   # Raises MalformedPolicyDocumentException, as AWS does.
    policy = compile_policy(document, unique_ids)         # `unique_ids` of the users and roles in `document.names`.
    request = AccessRequest(principal, "kms:Encrypt", key_arn, key_account, context)
    decision = decide(request, meter, resource_policy=policy, identity_policies=policies, grant=find_grant)
    decision.allowed, refusal(request, decision)

There is no I/O, clock or state here. The meaning of a policy is part of the log's format: the request server and
`apply` call the same functions, and nodes of two releases must reach the same decision. Nothing may therefore depend on
the order of a set, on Unicode's tables, on the remaining stack, or on any other property of the machine.

| module | contents |
| --- | --- |
| `principals.py`, `access_request.py`, `decision.py` | the caller, the request, and the decision |
| `document.py` | the strict parser, with `strict_json.py`, `elements.py`, `principal_element.py`, `conditions.py` |
| `condition_keys.py`, `operators.py` | the catalogues of condition keys and operators |
| `statement_keys.py` | where condition keys outside the catalogue are accepted |
| `key_warnings.py` | the warnings about accepted condition keys that no request has |
| `patterns.py`, `arns.py` | wildcards and variables, matched in bounded time |
| `trust.py`, `shared_issuers.py` | the checks that a new trust policy admits no strangers |
| `budget.py` | the limits on the steps of a decision, and of a policy that is stored |
| `compiling.py`, `deciding.py`, `explaining.py` | `Policy`, `decide`, and AWS's messages for denials |
"""

from keycluster.cluster.policies.access_request import AccessRequest, Context
from keycluster.cluster.policies.compiling import Policy, compile_policy
from keycluster.cluster.policies.condition_keys import CLAIMS, KEYS, ConditionKey, Source, fold
from keycluster.cluster.policies.deciding import BETWEEN_ACCOUNTS, LOCKED_OUT, decide
from keycluster.cluster.policies.decision import Decision, Reason
from keycluster.cluster.policies.document import Document, PolicyKind, read_policy, unknown_principal
from keycluster.cluster.policies.explaining import NOT_FOR_ROOTS, near_misses, refusal
from keycluster.cluster.policies.principals import (
    LINKED_PATH,
    NamedIdentity,
    Principal,
    as_service,
    root,
    session,
    user,
    web_identity,
)

__all__ = [
    "BETWEEN_ACCOUNTS",
    "CLAIMS",
    "KEYS",
    "LINKED_PATH",
    "LOCKED_OUT",
    "NOT_FOR_ROOTS",
    "AccessRequest",
    "ConditionKey",
    "Context",
    "Decision",
    "Document",
    "NamedIdentity",
    "Policy",
    "PolicyKind",
    "Principal",
    "Reason",
    "Source",
    "as_service",
    "compile_policy",
    "decide",
    "fold",
    "near_misses",
    "read_policy",
    "refusal",
    "root",
    "session",
    "unknown_principal",
    "user",
    "web_identity",
]
