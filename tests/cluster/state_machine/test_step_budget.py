"""`apply` and the step budget: enforced from version 3 on, with a way out for policies that version 2 stored."""

from typing import Any

import pytest

from keycluster.cluster.schema.iam.inline_policies import DeleteUserPolicy, PutRolePolicy, PutUserPolicy
from keycluster.cluster.schema.iam.roles import UpdateAssumeRolePolicy
from keycluster.cluster.schema.keys.aliases import DeleteAlias
from keycluster.cluster.schema.keys.lifecycle import DisableKey
from keycluster.cluster.schema.keys.policies import PutKeyPolicy
from keycluster.cluster.schema.keys.tags import TagResource
from keycluster.cluster.state_machine.policy_review import policy_findings
from keycluster.node.kms.serving.handlers.region import policy_warnings
from tests.support.cluster.upgrading_machine import Upgrading
from tests.support.context_on_memory import ACCOUNT
from tests.support.expensive_requests import NAME, SHAPES, SPELLINGS, deny, document, largest
from tests.support.identity_machine import IdentityMachine, trust_policy

ROOT = {"AWS": ACCOUNT}
COSTLY = SHAPES["question marks"].build(100)
TOO_COMPLEX = "LimitExceededException"


def costly_trust(key: str = "sts:ExternalId", action: str = "sts:AssumeRole") -> str:
    patterns = ",".join(f'"*x?x?{number}y*"' for number in range(400))
    text = trust_policy(ROOT, action, marker="x")
    return text.replace('"StringEquals": {"marker": "x"}', f'"StringNotLike": {{"{key}": [{patterns}]}}')


def test_no_kind_of_costly_policy_is_stored() -> None:
    machine = IdentityMachine()
    key = machine.create_key().key_id
    machine.create_user("alice")
    machine.create_role("app")
    for body in (
        machine.new_create_key(policy=document(COSTLY, ROOT)),
        PutKeyPolicy(key, document(COSTLY, ROOT)),
        PutUserPolicy("alice", "p", document(COSTLY)),
        PutRolePolicy("app", "p", document(COSTLY)),
        machine.new_role("other", trust_policy=costly_trust()),
        UpdateAssumeRolePolicy("app", costly_trust()),
    ):
        code, message = machine.refusal(body)
        assert (code, "too complex" in message) == (TOO_COMPLEX, True)


def test_the_policies_of_a_user_share_one_budget() -> None:
    machine = IdentityMachine()
    machine.create_user("alice")
    full = document(largest("question marks"))
    machine.ok(PutUserPolicy("alice", "one", full))
    machine.ok(PutUserPolicy("alice", "one", full))
    assert "too complex together" in machine.refusal(PutUserPolicy("alice", "two", full))[1]


def test_a_user_may_have_as_many_small_policies_as_fit_into_aws_limit() -> None:
    machine = IdentityMachine()
    machine.create_user("alice")
    text = '{"Version":"2012-10-17","Statement":{"Effect":"Allow","Action":"kms:*","Resource":"*"}}'
    for number in range(10_240 // len(text)):
        machine.ok(PutUserPolicy("alice", f"p{number}", text))


def test_decisions_are_metered_from_version_3_on() -> None:
    machine = Upgrading()
    statement = deny(Condition={"StringLike": {f"aws:RequestTag/{NAME}": [f"*x?{number}*" for number in range(20)]}})
    key = machine.create_key(policy=document([statement], ROOT)).key_id
    tagging = TagResource(key, tuple((name, "x" * 256) for name in sorted(SPELLINGS[:50])))
    machine.create_role("app", trust_policy=costly_trust())
    traveller = machine.traveller()
    machine.ok(tagging)
    machine.ok(machine.new_session("app", external_id="x" * 1_000), caller=traveller)
    machine.upgrade()
    assert "3,000,000 steps" in machine.refusal(tagging)[1]
    assuming = machine.new_session("app", external_id="x" * 1_000)
    assert "3,000,000 steps" in machine.refusal(assuming, caller=traveller)[1]
    machine.ok(TagResource(key, ((NAME, "x"),)))


def locking_policy(action: str) -> str:
    """Every decision about `action` is over the budget."""
    condition = {"StringLike": {"aws:PrincipalArn": [f"*x?x?{number}*" for number in range(1_000)]}}
    return document([deny(Action=action, Condition=condition)], ROOT)


def test_the_root_can_replace_a_key_policy_that_the_budget_locks() -> None:
    machine = Upgrading()
    key = machine.create_key(policy=locking_policy("kms:*")).key_id
    machine.create_user("admin")
    machine.ok(PutUserPolicy("admin", "all", document([])))
    admin = machine.caller_with(machine.create_access_key("admin"))
    machine.upgrade()
    replacing = PutKeyPolicy(key, document([], ROOT))
    assert "steps" in machine.refusal(DisableKey(key))[1]
    assert "steps" in machine.refusal(replacing, caller=admin)[1]
    assert (
        machine.code(PutKeyPolicy(machine.arn(key), replacing.policy), caller=machine.other) == "AccessDeniedException"
    )
    machine.ok(replacing)
    machine.ok(DisableKey(key), caller=admin)


def test_the_root_gains_nothing_where_the_budget_does_not_hinder_replacing() -> None:
    machine = Upgrading()
    frozen = locking_policy("kms:Encrypt").replace('"Action":"*"', '"Action":"kms:Describe*"')
    key = machine.create_key(policy=frozen, bypasses_lockout_check=True).key_id
    machine.upgrade()
    assert machine.code(PutKeyPolicy(key, document([], ROOT))) == "AccessDeniedException"


def test_costly_policies_are_listed_until_they_are_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    machine = Upgrading()
    key = machine.create_key(policy=document(COSTLY, ROOT)).key_id
    machine.create_key(policy=document(largest("question marks"), ROOT))
    user, role = machine.create_user("alice"), machine.create_role("app", trust_policy=costly_trust())
    machine.create_user("bob")
    for name in "one", "two", "three":
        machine.ok(PutUserPolicy("alice", name, document(largest("question marks"))))
    alice = machine.caller_with(machine.create_access_key("alice"))
    machine.upgrade()
    machine.survey()

    def listed() -> Any:
        return [finding.arn for finding in policy_findings(machine.state, limit=10)]

    assert listed() == [machine.arn(key), user, role]
    monkeypatch.setattr(policy_warnings, "NAMED_MAX", 2)
    first, second, more = policy_warnings.policy_warnings(machine.state)
    assert (machine.arn(key) in first, user in second, more.startswith("more policies")) == (True, True, True)
    assert machine.code(DeleteAlias("alias/none"), caller=alice) == "NotFoundException"  # Her policies still decide.
    machine.ok(DisableKey(key))
    machine.ok(PutUserPolicy("alice", "one", document([])))  # Cheaper, though still over the budget together.
    assert listed() == [machine.arn(key), user, role]
    machine.ok(DeleteUserPolicy("alice", "two"))
    machine.ok(PutKeyPolicy(key, document([], ROOT)))
    machine.ok(UpdateAssumeRolePolicy("app", trust_policy(ROOT)))
    assert listed() == []
