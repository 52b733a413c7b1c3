"""`GetCallerPermissions` reports an action as denied only if no request of the caller could perform it."""

import pytest

from keycluster.cluster.wire import access
from keycluster.cluster.wire import operations as wire
from keycluster.cluster.wire.errors import NotFoundException, ValidationException
from keycluster.node.kms.serving.framework import slow
from keycluster.node.kms.serving.handlers.iam import own_permissions
from tests.support.policy_region import ROOT, PolicyRegion, allow, deny

ON_KEY = ("kms:DisableKey", "kms:TagResource", "kms:ScheduleKeyDeletion")


def denied(region, caller, actions, resource=None):
    request = access.GetCallerPermissionsRequest(action_names=actions, resource=resource)
    return set(region.ask(request, caller).denied_actions)


def when(operator, name, value):
    return {"Condition": {operator: {name: value}}}


@pytest.mark.parametrize(
    ("statements", "expected"),
    [
        ([], ON_KEY),
        ([allow("kms:*")], ()),
        ([allow("kms:*"), deny("kms:DisableKey")], ON_KEY[:1]),
        ([allow("kms:*", Resource="arn:aws:kms:us-east-1:123456789012:key/other")], ON_KEY),
        ([allow("kms:*", **when("StringEquals", "aws:ResourceTag/team", "blue"))], ON_KEY),
        ([allow("kms:*", **when("StringEquals", "kms:KeySpec", "RSA_2048"))], ON_KEY),
        ([allow("kms:TagResource", **when("StringEquals", "aws:RequestTag/team", "blue"))], ON_KEY[::2]),
        ([allow(ON_KEY[2], **when("NumericEquals", "kms:ScheduleKeyDeletionPendingWindowInDays", "7"))], ON_KEY[:2]),
    ],
)
def test_a_denial_that_depends_on_the_requests_fields_is_not_reported(statements, expected):
    region = PolicyRegion()
    key = region.key(tags=(wire.Tag(tag_key="team", tag_value="red"),))
    assert denied(region, region.user("alice", *statements), ON_KEY, key) == set(expected)
    assert denied(region, region.session("app", *statements), ON_KEY, key) == set(expected)


def test_a_key_policy_can_deny_the_root():
    region = PolicyRegion()
    key = region.key(allow("kms:*", ROOT), deny("kms:DisableKey", "*"))
    assert denied(region, region.root, ON_KEY, key) == {"kms:DisableKey"}


def test_an_iam_action_without_a_resource_is_denied_only_if_no_resource_is_allowed():
    region, actions = PolicyRegion(), ("iam:CreateUser", "iam:DeleteUser")
    alice = region.user("alice", allow("iam:CreateUser", Resource="arn:aws:iam::*:user/team-*"))
    assert denied(region, alice, actions) == {"iam:DeleteUser"}
    assert denied(region, alice, actions, "user/team-a") == {"iam:DeleteUser"}
    assert denied(region, alice, actions, "user/alice") == set(actions)


def test_another_accounts_resources_are_refused():
    region = PolicyRegion()
    key = region.key(caller=region.other_root)
    with pytest.raises(ValidationException):
        denied(region, region.root, ON_KEY, key)
    with pytest.raises(NotFoundException):
        denied(region, region.root, ON_KEY, key.rpartition("/")[2])


def test_the_work_is_bounded(monkeypatch):
    monkeypatch.setattr(own_permissions, "STEPS_MAX", 0)
    region = PolicyRegion()
    assert denied(region, region.user("alice"), ON_KEY, region.key()) == {ON_KEY[0]}


def test_it_doesnt_reveal_which_roles_exist():
    region = PolicyRegion()
    region.session("app")
    alice = region.user("alice")
    for role in ("role/app", "role/none"):
        assert denied(region, alice, ("sts:AssumeRole", "sts:TagSession"), role) == set()


def test_it_stays_out_of_the_queue_for_analyses(monkeypatch):
    region, costs = PolicyRegion(), []
    alice = region.user("alice")
    monkeypatch.setattr(slow, "in_thread", lambda _call, _name, cost, work: costs.append(cost) or work())
    denied(region, alice, ("kms:ListKeys",))
    assert costs == [slow.Cost.OWN_PERMISSIONS]


def test_an_action_that_a_constrained_grant_allows_is_not_reported():
    region, actions = PolicyRegion(), ("kms:CreateGrant", "kms:Decrypt", "kms:Encrypt", "kms:GenerateDataKey")
    alice, key = region.user("alice", deny("kms:GenerateDataKey")), region.key()
    grant = wire.CreateGrantRequest(
        key_id=key,
        grantee_principal=alice.principal,
        operations=("CreateGrant", "Decrypt", "GenerateDataKey"),
        constraints=wire.GrantConstraints(encryption_context_subset={"a": "b"}),
    )
    region.ask(grant)
    assert denied(region, alice, actions, key) == {"kms:Encrypt", "kms:GenerateDataKey"}
