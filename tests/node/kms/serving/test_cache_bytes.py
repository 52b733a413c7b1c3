"""Each cache that a tenant can fill stays within its bytes, whatever the tenant puts into it."""

import gc
import tracemalloc
from collections.abc import Callable
from itertools import islice

import pytest

from keycluster.cluster.authorisation import stored_policies
from keycluster.cluster.authorisation.stored_policies import PolicyCache
from keycluster.cluster.policies import PolicyKind
from keycluster.cluster.policies.budget import SERVING
from keycluster.cluster.schema.keys.aliases import DeleteAlias
from keycluster.cluster.wire import operations as wire
from keycluster.node.kms.serving.caches import grant_cache
from keycluster.node.kms.serving.framework import authoriser
from tests.support.expensive_requests import MANY_NAMES, document, largest
from tests.support.policy_region import ROOT, PolicyRegion, allow, code_of

LIMIT = 1 << 20


def growth(work: Callable[[], object]) -> int:
    """Returns the number of bytes that stay allocated."""
    gc.collect()
    tracemalloc.start()
    try:
        work()
        gc.collect()
        return tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()


@pytest.mark.slow
def test_compiled_policies() -> None:
    cache, statements = PolicyCache(4 * LIMIT), largest("wildcards in resources")

    def fill() -> None:
        for number in range(16):
            cache.compiled("account", document(statements, label=str(number)), PolicyKind.IDENTITY, SERVING)

    assert LIMIT // 2 < growth(fill) <= 4 * LIMIT


def test_apply_compiles_each_policy_of_many_callers_once(monkeypatch: pytest.MonkeyPatch) -> None:
    region = PolicyRegion()
    long = [allow(f"kms:N{number}", Sid="x" * 20_000) for number in range(30)]
    users = [region.user(f"user{number}", statement) for number, statement in enumerate(long)]
    stored_policies.CACHE.clear()
    read_policy, read = stored_policies.read_policy, []
    monkeypatch.setattr(stored_policies, "read_policy", lambda *given: read.append(given) or read_policy(*given))
    for user in users * 3:
        assert code_of(region.change, DeleteAlias("alias/none"), caller=user) == "AccessDeniedException"
    assert len(read) == len(users)


def encrypt_with_many_names(region: PolicyRegion, caller: object, key: str, **also: str) -> None:
    for number in range(100):
        context = dict.fromkeys(map(chr, range(0x100 + number, 0x100 + number + 400)), "") | also
        assert region.may(caller, wire.EncryptRequest(key_id=key, plaintext=b"x", encryption_context=context))


@pytest.mark.slow
def test_kept_verdicts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(authoriser, "VERDICT_BYTES_MAX", LIMIT)
    region = PolicyRegion()
    key = region.key(allow("kms:*", ROOT, Condition={"Null": {"kms:EncryptionContextKeys": "false"}}))
    assert growth(lambda: encrypt_with_many_names(region, region.root, key)) <= LIMIT


@pytest.mark.slow
def test_answers_of_grants(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(grant_cache, "ANSWER_BYTES_MAX", LIMIT)
    region = PolicyRegion()
    key, alice = region.key(), region.user("alice")
    constraints = wire.GrantConstraints(encryption_context_subset={"a": "b"})
    grant = {"grantee_principal": alice.principal, "operations": ("Encrypt",), "constraints": constraints}
    region.ask(wire.CreateGrantRequest(key_id=key, **grant))
    assert growth(lambda: encrypt_with_many_names(region, alice, key, a="b")) <= LIMIT


@pytest.mark.slow
def test_rows_weigh_at_least_what_they_take() -> None:
    """Many short tags, and many forms of grants, take far more memory than their rows' lengths suggest."""
    region, names = PolicyRegion(), list(islice(MANY_NAMES, 50))
    alice = region.user("alice", allow("kms:Sign"))
    tags = tuple(wire.Tag(tag_key=name, tag_value=name) for name in names)
    keys = [region.key(allow("kms:*", ROOT), tags=tags, description="\U0001f511" + "x" * 8_000) for _ in range(10)]
    for start in range(40):
        constraints = wire.GrantConstraints(encryption_context_subset=dict.fromkeys(names[start : start + 8], ""))
        grant = {"grantee_principal": alice.principal, "operations": ("Encrypt",), "constraints": constraints}
        region.ask(wire.CreateGrantRequest(key_id=keys[0], **grant))
    region.context.clear()
    used = growth(lambda: [region.may(alice, wire.EncryptRequest(key_id=key, plaintext=b"x")) for key in keys])
    assert used <= region.context.cache.statistics().bytes_kept


@pytest.mark.slow
def test_a_decision_without_conditions_is_small() -> None:
    region = PolicyRegion()
    users = [region.user(f"user{number}", allow("kms:Encrypt")) for number in range(20)]
    requests = [wire.EncryptRequest(key_id=region.key(), plaintext=b"x") for _ in range(20)]

    def decide_all() -> None:
        assert all(region.may(user, request) for user in users for request in requests)
        region.context.view.reads.clear()

    decide_all()  # Fills the other caches.
    region.context.authoriser.forget_decisions()
    assert growth(decide_all) <= 250 * len(users) * len(requests)
