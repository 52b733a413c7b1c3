"""A region's guardrail and suspensions decide the replicas and primaries that arrive in it (account rules A3, A8)."""

import pytest

from keycluster.cluster.schema.accounts.guardrail import SetGuardrail
from keycluster.cluster.schema.accounts.lifecycle import ResumeAccounts, SuspendAccount
from keycluster.cluster.schema.iam.inline_policies import PutRolePolicy
from tests.support.cluster.related_regions import A, B, RelatedRegions, hand_over, replicate, with_replicas
from tests.support.context_on_memory import ACCOUNT, OTHER_ACCOUNT
from tests.support.policy_region import allow, deny, policy

DENY_ALL, SUSPEND = SetGuardrail(policy(deny("*"))), SuspendAccount(ACCOUNT)


@pytest.mark.parametrize(
    ("condition", "is_accepted"),
    [
        ({"StringNotEquals": {"kms:KeySpec": "RSA_4096"}}, False),
        ({"StringEquals": {"kms:MultiRegionKeyType": "REPLICA", "aws:RequestedRegion": B}}, False),
        ({"StringEquals": {"aws:PrincipalAccount": ACCOUNT}}, False),
        ({"StringEquals": {"aws:PrincipalAccount": OTHER_ACCOUNT}}, True),
        ({"Bool": {"aws:SecureTransport": "false"}}, True),
        ({"NotIpAddress": {"aws:SourceIp": "203.0.113.0/24"}}, False),
        ({"NotIpAddress": {"aws:SourceIp": "203.0.113.0/24"}, "Null": {"aws:SourceIp": "false"}}, True),
    ],
)
def test_the_guardrails_conditions_decide_a_replica_and_a_primary(condition, is_accepted):
    guardrail = SetGuardrail(policy(deny("kms:*", Condition=condition)))
    regions = RelatedRegions()
    regions[B].ok(guardrail)
    regions.run(A, replicate(B))
    assert (regions.key(B) is not None) is is_accepted
    assert is_accepted or "guardrail" in regions.config(A).refusal.message
    if "kms:MultiRegionKeyType" not in repr(condition):
        regions = with_replicas(B)
        regions[B].ok(guardrail)
        regions.run(A, hand_over(B))
        assert regions.primaries() == [B if is_accepted else A]


def test_the_accounts_role_is_the_caller_and_cannot_overrule_the_guardrail():
    regions, role = RelatedRegions(), f"replicas-from-{A}"
    regions[B].create_role(role)
    regions[B].ok(PutRolePolicy(role, "all", policy(allow("kms:*"))))
    for pattern, is_accepted in ((f"role/{role}", False), ("root", True)):
        only = {"ArnLike": {"aws:PrincipalArn": f"arn:aws:iam::*:{pattern}"}}
        regions[B].ok(SetGuardrail(policy(deny("*", Condition=only))))
        regions.run(A, replicate(B))
        assert (regions.key(B) is not None) is is_accepted


def test_a_suspension_is_named_and_ends_with_the_resumption():
    regions = RelatedRegions()
    regions[B].ok(SUSPEND)
    regions.run(A, replicate(B))
    assert f"is suspended in region {B}" in regions.config(A).refusal.message
    regions[B].ok(ResumeAccounts((ACCOUNT,)))
    regions.run(A, replicate(B))
    regions.run(A, hand_over(B))
    assert regions.primaries() == [B]


@pytest.mark.parametrize("restriction", [DENY_ALL, SUSPEND])
def test_an_existing_replica_still_gets_new_material(restriction):
    regions = with_replicas(B)
    regions[B].ok(restriction)
    regions.run(A, regions.rotation())
    assert len(regions.key(B).backing_keys) == 2
    assert regions.key(B).current.id == regions.key(A).current.id


@pytest.mark.parametrize("restriction", [DENY_ALL, SUSPEND])
def test_a_primary_whose_handover_is_refused_stays_one_despite_its_own_regions_restriction(restriction):
    regions = with_replicas(B)
    regions[A].ok(hand_over(B))
    for name in (A, B):
        regions[name].ok(restriction)
    regions.settle()
    assert regions.primaries() == [A]


@pytest.mark.parametrize("restriction", [DENY_ALL, SUSPEND])
def test_version_7_accepts_both(restriction):
    regions = RelatedRegions(versions=(7, 7, 7))
    regions[B].ok(restriction)
    regions.run(A, replicate(B))
    regions.run(A, hand_over(B))
    assert regions.primaries() == [B]
