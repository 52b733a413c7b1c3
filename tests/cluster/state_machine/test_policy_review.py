"""Version 4 rejects costly and unsafe policies. Those that are stored are named until their owners replace them."""

from hashlib import sha256

import pytest

from keycluster.cluster.raft.messages import EntryKind, encode_version
from keycluster.cluster.schema import iam_commands as iam
from keycluster.cluster.schema.commands import CountKeys, DeleteAlias, DisableKey, PutKeyPolicy
from keycluster.cluster.schema.identity_commands import PutRolePolicy, PutUserPolicy, UpdateAssumeRolePolicy
from keycluster.cluster.schema.replay_commands import Revocation
from keycluster.cluster.state_machine.policy_review import policy_findings
from keycluster.cluster.state_machine.row_charges import is_surveyed
from keycluster.node.operations.handlers.policy_warnings import policy_warnings
from tests.support.context_on_memory import ACCOUNT
from tests.support.expensive_requests import deny, document
from tests.support.iam_machine import IamMachine
from tests.support.identity_machine import trust_policy
from tests.support.replay_steps import changes, restore, revocation

ROOT, GITHUB = {"AWS": ACCOUNT}, "token.actions.githubusercontent.com"
CHEAP, DENIED = document([]), "AccessDeniedException"


def trail_patterns(count=4_000):
    return document([deny(Action="cloudtrail:" + "?*" * count)])


def of_github(**claims):
    provider = {"Federated": f"arn:aws:iam::{ACCOUNT}:oidc-provider/{GITHUB}"}
    condition = {f"{GITHUB}:{claim}": value for claim, value in claims.items()}
    return trust_policy(provider, "sts:AssumeRoleWithWebIdentity", **condition)


def upgrade(machine):
    for version in range(machine.region.version + 1, 5):
        machine.apply_payload(encode_version(version), EntryKind.VERSION)


def listed(machine):
    """Completes the review, and returns the last part of each ARN that it names."""
    for _ in range(50):
        if is_surveyed(machine.state):
            return {finding.arn.rpartition(":")[2] for finding in policy_findings(machine.state, limit=50)}
        machine.ok(CountKeys(), caller=machine.region_speaks)
    raise AssertionError("the review has no end")


def is_denied(machine, caller):
    return machine.code(DeleteAlias("alias/none"), caller=caller) == DENIED


def test_costly_identity_policies_deny_and_are_named_until_they_are_replaced_one_by_one():
    machine = IamMachine(version=3)
    machine.create_user("ann"), machine.create_role("app"), machine.create_group("staff")
    managed, ann = machine.create_policy("p"), machine.caller_with(machine.create_access_key("ann"))
    machine.ok(iam.AddUserToGroup("staff", "ann"))
    machine.ok(iam.AttachUserPolicy("ann", managed))

    def writes(text):
        yield iam.CreatePolicyVersion(managed, min(text, trail_patterns(1_000), key=len), True)  # At most 6 kB.
        yield PutRolePolicy("app", "one", text)
        yield from (PutUserPolicy("ann", name, text) for name in ("one", "two"))
        yield iam.PutGroupPolicy("staff", "one", text)

    for write in writes(trail_patterns()):
        machine.ok(write)
    assert (listed(machine), is_denied(machine, ann)) == (set(), False)
    upgrade(machine)
    machine.ok(CountKeys(), caller=machine.region_speaks)
    assert "still being checked" in policy_warnings(machine.state)[-1]
    assert listed(machine) == {"user/ann", "role/app", "group/staff", "policy/p"}
    assert {machine.code(write) for write in writes(trail_patterns())} == {"LimitExceededException"}
    for write in writes(CHEAP):
        assert is_denied(machine, ann)
        assert "user/ann" in listed(machine)
        machine.ok(write)
    assert (listed(machine), is_denied(machine, ann), policy_warnings(machine.state)) == (set(), False, ())


def test_a_user_whose_policies_are_too_costly_only_together_is_named():
    machine = IamMachine(version=3)
    machine.create_user("ann")
    arns = [machine.create_policy(f"p{number}") for number in range(6)]
    for arn in arns:
        machine.ok(iam.CreatePolicyVersion(arn, trail_patterns(250), True))
        machine.ok(iam.AttachUserPolicy("ann", arn))
    upgrade(machine)
    assert listed(machine) == {"user/ann"}
    for arn in arns:
        machine.ok(iam.CreatePolicyVersion(arn, CHEAP, True))
    assert not listed(machine)


@pytest.mark.parametrize(
    ("version", "actions"),
    [(3, [f"kms:*?{'x' * 50}{number}*" for number in range(100)]), (2, "kms:" + "?" * 8_000)],
    ids=["costly to match", "costly to read"],
)
def test_only_its_accounts_root_can_replace_a_key_policy_whose_actions_exceed_the_budget(version, actions):
    machine = IamMachine(version=version)
    key = machine.create_key(policy=document([deny(Action=actions)], "*")).key_id
    machine.ok(DisableKey(key))
    upgrade(machine)
    assert listed(machine) == {f"key/{key}"}
    assert "steps" in machine.refusal(DisableKey(key))[1]
    replacing = PutKeyPolicy(machine.arn(key), document([], ROOT))
    assert machine.code(replacing, caller=machine.other) == DENIED
    machine.ok(replacing)
    machine.ok(DisableKey(key))
    assert not listed(machine)


def test_the_root_cannot_take_over_a_listed_key_that_its_administrator_can_still_manage():
    machine = IamMachine(version=3)
    admin = machine.traveller("admin")
    text = document([deny(Action=[f"kms:*a?{number}*" for number in range(170)])], {"AWS": admin.principal})
    key = machine.create_key(policy=text, bypasses_lockout_check=True).key_id
    upgrade(machine)
    assert listed(machine) == {f"key/{key}"}
    assert machine.code(PutKeyPolicy(key, document([], ROOT))) == DENIED
    machine.ok(PutKeyPolicy(key, document([], {"AWS": admin.principal})), caller=admin)


def test_a_long_list_of_addresses_from_version_2_is_named_and_stays_in_effect():
    machine = IamMachine(version=2)
    ranges = [f"2001:db8:{number:x}::/48" for number in range(1_000)]
    key = machine.create_key(policy=document([deny(Condition={"IpAddress": {"aws:SourceIp": ranges}})], "*")).key_id
    upgrade(machine)
    assert listed(machine) == {f"key/{key}"}
    machine.ok(DisableKey(key))


def test_an_open_trust_policy_is_rejected_from_version_4_on_and_a_stored_one_is_named():
    machine = IamMachine(version=3)
    role = machine.create_role("app", trust_policy=of_github())
    upgrade(machine)
    for write in (machine.new_role("other", trust_policy=of_github()), UpdateAssumeRolePolicy("app", of_github())):
        code, message = machine.refusal(write)
        assert (code, f"{GITHUB}:sub" in message) == ("MalformedPolicyDocumentException", True)
    assert listed(machine) == {"role/app"}
    machine.ok(PutRolePolicy("app", "one", CHEAP))
    (warning,) = policy_warnings(machine.state)
    assert f"{role} is unsafe" in warning
    machine.ok(UpdateAssumeRolePolicy("app", of_github(sub="repo:example/shop:ref:refs/heads/main")))
    assert not policy_warnings(machine.state)


def test_a_restore_narrows_a_trust_policy_that_stays_open():
    machine = IamMachine(version=3)
    machine.create_role("app", trust_policy=of_github())
    upgrade(machine)
    restore(machine)
    texts = {"narrowed": of_github(aud="ours"), "replaces": sha256(of_github().encode()).digest()}
    assert changes(machine, revocation(Revocation.NARROW_TRUST_POLICY, "app", account=ACCOUNT, **texts))
    assert listed(machine) == {"role/app"}
