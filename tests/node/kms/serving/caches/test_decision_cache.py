"""Caching policy decisions never changes a result."""

from types import SimpleNamespace
from typing import Any, Final

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from keycluster.cluster.authorisation.request_context import (
    _OF_SENDER,
    CONTEXT_NAMES,
    CONTEXT_PAIR,
    FACTS_OF_CALLER,
    FACTS_OF_REQUEST,
    TIME_KEYS,
    values_of_request,
)
from keycluster.cluster.schema.operation import Plane, Service
from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.cluster.types import SECOND, ClusterTime, KeyId
from keycluster.cluster.wire.errors import AccessDeniedException
from keycluster.cluster.wire.operations import CreateGrantRequest, EncryptRequest, GrantConstraints, ReEncryptRequest
from keycluster.node.kms.serving.caches.decision_cache import ASKED_MAX, CHARACTERS_MAX
from keycluster.node.kms.serving.framework import authoriser
from keycluster.node.kms.serving.framework.authoriser import Authoriser
from keycluster.node.kms.serving.registry import request_type
from tests.support.context_on_memory import NOW
from tests.support.policy_region import ROOT, PolicyRegion, allow, deny, from_address

CONTEXTS: Final = {"encryption_context", "source_encryption_context"}
Asked = dict[str, Any]
"""The parts of a request that tests vary: `context`, `source`, `secure`, `later` (seconds after `NOW`) and `alias`."""

CONDITIONS: Final[list[tuple[dict[str, Any], Asked, Asked]]] = [
    # A condition, a request that fulfils it, and one that doesn't and is alike but for that.
    ({"StringEquals": {"kms:EncryptionContext:App": "shop"}}, {"context": {"aPP": "shop"}}, {"context": {"aPP": "b"}}),
    (
        {"StringNotEquals": {"kms:EncryptionContext:tenant": ["a", "b"]}},
        {"context": {"tenant": "c", "TENANT": "c"}},
        {"context": {"tenant": "c", "TENANT": "a"}},
    ),
    (
        {"ForAllValues:StringEquals": {"kms:EncryptionContextKeys": ["App", "tenant"]}},
        {"context": {"App": "shop"}},
        {"context": {"app": "shop"}},
    ),
    ({"Null": {"kms:EncryptionContextKeys": "true"}}, {"context": {}}, {"context": {"tenant": "a"}}),
    ({"IpAddress": {"aws:SourceIp": "192.0.2.0/24"}}, {"source": "192.0.2.1"}, {"source": "203.0.113.1"}),
    ({"Bool": {"aws:SecureTransport": "true"}}, {"secure": True}, {"secure": False}),
    ({"DateLessThan": {"aws:CurrentTime": "2027-01-15T08:00:01Z"}}, {"later": 0}, {"later": 1}),
    ({"NumericLessThan": {"aws:EpochTime": "1800000002"}}, {"later": 1}, {"later": 2}),
    ({"StringEquals": {"kms:RequestAlias": "alias/one"}}, {"alias": "alias/one"}, {"alias": "alias/two"}),
]

REGION = PolicyRegion()
ALICE = REGION.user("alice")
STATEMENTS = st.builds(
    lambda say, conditions: say("kms:Encrypt", ALICE.principal, Condition=conditions),
    st.sampled_from([allow, allow, deny]),
    st.lists(st.sampled_from([condition for condition, _, _ in CONDITIONS]), min_size=1, max_size=2).map(
        lambda some: {operator: keys for one in some for operator, keys in one.items()}
    ),
)
REQUESTS = st.lists(st.sampled_from([asked for _, *both in CONDITIONS for asked in both]), max_size=3).map(
    lambda some: {name: value for one in some for name, value in one.items()}
)


def refusal(
    asked: Authoriser,
    arn: str,
    *,
    context: dict[str, str] | None = None,
    source: str = "192.0.2.1",
    secure: bool = True,
    later: int = 0,
    alias: str = "",
) -> str:
    """Returns the error for Alice's Encrypt, or "" if it is allowed."""
    REGION.machine.time = ClusterTime(NOW + later * SECOND)
    key = REGION.context.cached_key(KeyId(arn.rpartition("/")[2]))
    assert key is not None
    request = EncryptRequest(key_id=alias or arn, plaintext=b"x", encryption_context=context)
    try:
        asked.check(from_address(ALICE, source, secure=secure), "kms:Encrypt", key, request)
    except AccessDeniedException as refused:
        return refused.message
    return ""


@pytest.mark.parametrize(("condition", "good", "bad"), CONDITIONS)
def test_a_verdict_is_kept_for_the_same_facts_alone(condition: dict[str, Any], good: Asked, bad: Asked) -> None:
    arn = REGION.key(allow("kms:*", ROOT), allow("kms:Encrypt", ALICE.principal, Condition=condition))
    keeping = Authoriser(REGION.context)
    for _ in range(2):
        assert not refusal(keeping, arn, **good)
        assert refusal(keeping, arn, **bad)


def test_what_is_asked_for_later_counts_from_then_on() -> None:
    """The second condition is asked only where the first one doesn't hold."""
    by_app, by_tenant = ({"StringEquals": {f"kms:EncryptionContext:{name}": "yes"}} for name in ("app", "tenant"))
    statements = [allow("kms:Encrypt", ALICE.principal, Condition=one) for one in (by_app, by_tenant)]
    arn = REGION.key(allow("kms:*", ROOT), *statements)
    keeping = Authoriser(REGION.context)
    for app, tenant in (("yes", "no"), ("no", "yes"), ("no", "no"), ("yes", "yes")):
        refused = refusal(keeping, arn, context={"app": app, "tenant": tenant})
        assert bool(refused) is (app == tenant == "no")


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(st.lists(STATEMENTS, min_size=1, max_size=3), st.lists(REQUESTS, min_size=20, max_size=30), st.booleans())
def test_a_kept_verdict_is_that_of_the_policies(
    statements: list[dict[str, Any]], requests: list[Asked], has_grant: bool
) -> None:
    """Whatever requests came before, with and without a grant for some encryption context."""
    arn = REGION.key(allow("kms:*", ROOT), *statements)
    if has_grant:
        constraints = GrantConstraints(encryption_context_subset={"tenant": "a"})
        given_to_alice = {"grantee_principal": ALICE.principal, "operations": ("Encrypt",), "constraints": constraints}
        REGION.ask(CreateGrantRequest(key_id=arn, **given_to_alice), REGION.root)  # type: ignore[arg-type]
    keeping = Authoriser(REGION.context)
    for asked in requests:
        assert refusal(keeping, arn, **asked) == refusal(Authoriser(REGION.context), arn, **asked)


def test_every_value_of_a_request_follows_from_a_known_fact() -> None:
    """Otherwise a cached decision would be reused for requests that differ in that value."""
    facts = {CONTEXT_PAIR, CONTEXT_NAMES, *FACTS_OF_CALLER, *FACTS_OF_REQUEST, *TIME_KEYS}
    encrypt = EncryptRequest(key_id="alias/one", plaintext=b"x", encryption_context={"a": "b"})
    again = ReEncryptRequest(
        ciphertext_blob=b"x", destination_key_id="alias/two", destination_encryption_context={"a": "b"}
    )
    asked = [("kms:Encrypt", encrypt), ("kms:ReEncryptTo", again)]
    for operation in OPERATIONS.values():
        if operation.service is Service.KMS and operation.plane is not Plane.WRITE:
            members = dict.fromkeys(request_type(operation).__struct_fields__, "said")
            asked.append((operation.action, SimpleNamespace(**members | dict.fromkeys(CONTEXTS & members.keys()))))
    names = {name for action, request in asked for name, _ in values_of_request(action, request)}
    assert names == {CONTEXT_PAIR, CONTEXT_NAMES, *FACTS_OF_REQUEST}
    assert _OF_SENDER.keys() - facts == {"aws:RequestedRegion"}, "the same for all requests"


@pytest.mark.parametrize(
    "context", [{"long": "x" * CHARACTERS_MAX}, {str(number): "" for number in range(CHARACTERS_MAX)}]
)
def test_what_would_take_much_room_is_not_kept(context: dict[str, str]) -> None:
    arn = REGION.key(allow("kms:*", ROOT), allow("kms:Encrypt", ALICE.principal, Condition=asks_for("long")))
    keeping = Authoriser(REGION.context)
    assert not refusal(keeping, arn, context=context)
    assert not keeping._kept


def test_a_policy_that_asks_for_much_is_decided_each_time() -> None:
    names = [f"n{number}" for number in range(ASKED_MAX + 1)]
    arn = REGION.key(allow("kms:*", ROOT), allow("kms:Encrypt", ALICE.principal, Condition=asks_for(*names)))
    keeping = Authoriser(REGION.context)
    assert not refusal(keeping, arn)
    assert not keeping._kept


def test_kept_verdicts_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(authoriser, "VERDICT_BYTES_MAX", 25_000)
    arn = REGION.key(allow("kms:*", ROOT), allow("kms:Encrypt", ALICE.principal, Condition=asks_for("n")))
    keeping = Authoriser(REGION.context)
    for number in range(35):
        assert not refusal(keeping, arn, context={"n": str(number)})
        [kept] = keeping._kept.values()
        assert sum(len(verdicts) for _, verdicts in kept._by_names.values()) <= 10


def asks_for(*names: str) -> dict[str, Any]:
    return {"StringNotEquals": {f"kms:EncryptionContext:{name}": "no" for name in names}}
