"""The guardrail: an operator's policy of Deny statements, which applies to the calls of all accounts (rule A8).

It has the grammar of an identity policy, but may have `"Principal": "*"`, as AWS's resource control policies must.
`Subject.decide` evaluates it before any other policy, with its own meter.
"""

import json
from functools import lru_cache
from typing import Final

from keycluster.cluster import features
from keycluster.cluster.authorisation.stored_policies import compiled, read_new_policy
from keycluster.cluster.policies import Document, Policy, PolicyKind, strict_json
from keycluster.cluster.policies.budget import Budget
from keycluster.cluster.schema.accounts.guardrail import load_guardrail
from keycluster.cluster.schema.records import StateReader
from keycluster.cluster.schema.region.records import RegionRecord
from keycluster.cluster.wire.errors import MalformedPolicyDocumentException
from keycluster.cluster.wire.policy_statements import listed

GUARDRAIL: Final = "guardrail"
"""The policy's name in explanations, and the owner of its share of the cache."""

_EVERYBODY: Final = ("*", {"AWS": "*"}, {"AWS": ["*"]})


@lru_cache(maxsize=2)  # `apply` needs the stored guardrail for each command.
def as_identity_policy(text: str) -> str:
    """Drops the `Principal` elements. Returns the text itself if it has none, or is no policy.

    Raises MalformedPolicyDocumentException for an element that doesn't name everybody.
    """
    try:
        document = strict_json.read(text)
    except ValueError:
        return text
    written = document.get("Statement") if isinstance(document, dict) else None
    is_changed = False
    for number, statement in enumerate(listed(written), 1):
        if isinstance(statement, dict) and statement.keys() & {"Principal", "NotPrincipal"}:
            if "NotPrincipal" in statement or statement.pop("Principal") not in _EVERYBODY:
                raise MalformedPolicyDocumentException(
                    f'Statement {number} names a principal, but a guardrail can only have "Principal": "*". To select '
                    "callers, test aws:PrincipalArn or aws:PrincipalAccount."
                )
            is_changed = True
    return json.dumps(document, separators=(",", ":"), ensure_ascii=False) if is_changed else text


def read_new_guardrail(text: str, version: int) -> Document:
    """Reads a guardrail that a region of this version is about to store. Raises as `read_policy` does."""
    if version >= features.GUARDRAIL_PRINCIPALS.since:
        text = as_identity_policy(text)
    return read_new_policy(text, PolicyKind.IDENTITY, version)


def check_only_denies(document: Document) -> None:
    for number, statement in enumerate(document.statements, 1):
        if not statement.is_deny:
            raise MalformedPolicyDocumentException(f"Statement {number} is an Allow, but a guardrail can only deny")


def compile_guardrail(text: str, budget: Budget) -> Policy:
    return compiled(GUARDRAIL, as_identity_policy(text), PolicyKind.IDENTITY, budget, name=GUARDRAIL)


def guardrail_of(state: StateReader, region: RegionRecord) -> Policy | None:
    record = load_guardrail(state, region)
    return None if record is None else compile_guardrail(record.policy, Budget(region.version))
