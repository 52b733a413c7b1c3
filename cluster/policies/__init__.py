"""Policies: read strictly, compiled once, decided as AWS decides.

    document = read_policy(text, PolicyKind.KEY)          # Raises MalformedPolicyDocumentException with AWS's texts.
    policy = compile_policy(document, unique_ids)         # `unique_ids` of the users and roles in `document.names`.
    question = Question(principal, "kms:Encrypt", key_arn, key_account, context)
    verdict = decide(question, resource_policy=policy, identity_policies=policies, grant=find_grant)
    verdict.allowed, refusal(question, verdict)

There is no I/O, clock or state here. What a policy means belongs to the log's format: the request server and `apply`
ask the same functions, and members of two releases must get the same verdict. So nothing depends on the order of a set,
on Unicode's tables, on the stack that is left, or on anything else of the machine.

| module | what is in it |
| --- | --- |
| `principals.py`, `access_request.py`, `decision.py` | who asks, what is asked, what is answered |
| `document.py` | the strict reader, with `strict_json.py`, `elements.py`, `principal_element.py`, `conditions.py` |
| `condition_keys.py`, `operators.py` | the catalogues: what conditions can ask of a request, and how |
| `patterns.py`, `arns.py` | wildcards and variables, matched in bounded time |
| `budget.py` | the limits on the steps of a decision, and of a policy that is stored |
| `compiling.py`, `deciding.py`, `explaining.py` | `Policy`, `decide`, and a refusal in AWS's words |
"""

from keycluster.cluster.policies.access_request import AccessRequest, Context
from keycluster.cluster.policies.budget import decision_steps_max
from keycluster.cluster.policies.compiling import Policy, compile_policy
from keycluster.cluster.policies.condition_keys import CLAIMS, KEYS, ConditionKey, Source, fold
from keycluster.cluster.policies.deciding import BETWEEN_ACCOUNTS, LOCKED_OUT, decide, keeps_access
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
    "decision_steps_max",
    "fold",
    "keeps_access",
    "near_misses",
    "read_policy",
    "refusal",
    "root",
    "session",
    "unknown_principal",
    "user",
    "web_identity",
]
