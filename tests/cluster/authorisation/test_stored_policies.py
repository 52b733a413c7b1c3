"""Accounts don't evict each other's compiled policies, and the event loop compiles only small ones."""

import pytest

from keycluster.cluster.authorisation import stored_policies
from keycluster.cluster.authorisation.principal_policies import IdentityPolicies
from keycluster.cluster.authorisation.principals import compile_subject
from keycluster.cluster.authorisation.stored_policies import NotCompiledYet, PolicyCache
from keycluster.cluster.policies import PolicyKind
from keycluster.cluster.policies.budget import SERVING
from keycluster.cluster.schema.iam.identities import PolicyRecord
from tests.support.cluster.policies.context import WHO
from tests.support.expensive_requests import document


def test_an_account_that_fills_the_cache_evicts_only_its_own_policies(monkeypatch):
    cache, read_policy, read = PolicyCache(200_000), stored_policies.read_policy, []
    monkeypatch.setattr(stored_policies, "read_policy", lambda *given: read.append(given) or read_policy(*given))

    def misses(account, policies):
        read.clear()
        for number in range(policies):
            cache.compiled(account, document([], label=f"{account}{number}"), PolicyKind.IDENTITY, SERVING)
        return len(read)

    assert [misses("modest", 5), misses("greedy", 100), misses("modest", 5), misses("greedy", 5)] == [5, 100, 0, 5]


def test_many_policies_are_compiled_in_a_thread_and_found_again_although_the_cache_is_full(monkeypatch):
    monkeypatch.setattr(stored_policies, "compiled", PolicyCache(0).compiled)
    records = tuple(PolicyRecord("p", document([], label=str(number))) for number in range(100))
    assert compile_subject(WHO["alice"], IdentityPolicies(records[:5]), budget=SERVING).policies
    with pytest.raises(NotCompiledYet) as raised:
        compile_subject(WHO["alice"], IdentityPolicies(records), budget=SERVING)
    held = raised.value.work()
    assert list(compile_subject(WHO["alice"], IdentityPolicies(records), budget=SERVING).policies) == held
