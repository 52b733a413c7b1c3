"""The guardrail: an operator's policy of Deny statements, which applies to the calls of all accounts (rule A8).

It has the grammar of an identity policy. `Subject.decide` evaluates it before any other policy, with its own meter.
"""

from typing import Final

from keycluster.cluster.authorisation.stored_policies import compiled
from keycluster.cluster.policies import Policy, PolicyKind
from keycluster.cluster.policies.budget import Budget
from keycluster.cluster.schema.accounts.guardrail import load_guardrail
from keycluster.cluster.schema.records import StateReader
from keycluster.cluster.schema.region.records import RegionRecord

GUARDRAIL: Final = "guardrail"
"""The policy's name in explanations, and the owner of its share of the cache."""


def compile_guardrail(text: str, budget: Budget) -> Policy:
    return compiled(GUARDRAIL, text, PolicyKind.IDENTITY, budget, name=GUARDRAIL)


def guardrail_of(state: StateReader, region: RegionRecord) -> Policy | None:
    record = load_guardrail(state, region)
    return None if record is None else compile_guardrail(record.policy, Budget(region.version))
