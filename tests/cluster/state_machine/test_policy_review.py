"""Version 4 rejects costly and unsafe policies. Those that are stored are named until their owners replace them."""

from hashlib import sha256

import pytest

from keycluster.cluster.authorisation.stored_policies import compiled
from keycluster.cluster.policies import PolicyKind
from keycluster.cluster.policies.budget import IN_THREAD, STORED_READ_STEPS_MAX
from keycluster.cluster.raft.messages import EntryKind, encode_version
from keycluster.cluster.schema.iam.attachments import AttachGroupPolicy, AttachUserPolicy
from keycluster.cluster.schema.iam.groups import AddUserToGroup, RemoveUserFromGroup
from keycluster.cluster.schema.iam.inline_policies import PutGroupPolicy, PutRolePolicy, PutUserPolicy
from keycluster.cluster.schema.iam.managed_policies import CreatePolicyVersion
from keycluster.cluster.schema.iam.roles import UpdateAssumeRolePolicy
from keycluster.cluster.schema.iam.users import DeleteUser
from keycluster.cluster.schema.keys.aliases import DeleteAlias
from keycluster.cluster.schema.keys.lifecycle import DisableKey
from keycluster.cluster.schema.keys.policies import PutKeyPolicy
from keycluster.cluster.schema.region.quotas import CountKeys
from keycluster.cluster.schema.replay.revocations import Revocation
from keycluster.cluster.state_machine.policy_review import needs_recheck, policy_findings
from keycluster.cluster.state_machine.row_charges import is_surveyed
from keycluster.cluster.versions import OLDEST_SERVED
from keycluster.cluster.wire import operations as wire
from keycluster.node.kms.serving.handlers.region.policy_warnings import policy_warnings
from keycluster.node.kms.upkeep.maintenance import Maintenance
from tests.support.applying_context import ApplyingContext
from tests.support.context_on_memory import ACCOUNT
from tests.support.expensive_requests import deny, document, largest
from tests.support.iam_machine import IamMachine
from tests.support.identity_machine import trust_policy
from tests.support.policy_region import PolicyRegion
from tests.support.replay_steps import changes, restore, revocation

ROOT, GITHUB = {"AWS": ACCOUNT}, "token.actions.githubusercontent.com"
CHEAP, DENIED = document([]), "AccessDeniedException"


def trail_patterns(count=4_000):
    return document([deny(Action="cloudtrail:" + "?*" * count)])


def of_github(**claims):
    provider = {"Federated": f"arn:aws:iam::{ACCOUNT}:oidc-provider/{GITHUB}"}
    condition = {f"{GITHUB}:{claim}": value for claim, value in claims.items()}
    return trust_policy(provider, "sts:AssumeRoleWithWebIdentity", **condition)


def upgrade(machine, to=4):
    for version in range(machine.region.version + 1, to + 1):
        machine.apply_payload(encode_version(version), EntryKind.VERSION)


def listed(machine):
    """Completes the review, and returns the last part of each ARN that it names."""
    for _ in range(50):
        if is_surveyed(machine.state) and not needs_recheck(machine.state):
            return {finding.arn.rpartition(":")[2] for finding in policy_findings(machine.state, limit=50)}
        machine.ok(CountKeys(), caller=machine.region_speaks)
    raise AssertionError("the review has no end")


def is_denied(machine, caller):
    return machine.code(DeleteAlias("alias/none"), caller=caller) == DENIED


def test_costly_identity_policies_deny_and_are_named_until_they_are_replaced_one_by_one():
    machine = IamMachine(version=3)
    machine.create_user("ann"), machine.create_role("app"), machine.create_group("staff")
    managed, ann = machine.create_policy("p"), machine.caller_with(machine.create_access_key("ann"))
    machine.ok(AddUserToGroup("staff", "ann"))
    machine.ok(AttachUserPolicy("ann", managed))

    def writes(text):
        yield CreatePolicyVersion(managed, min(text, trail_patterns(1_000), key=len), True)  # At most 6 kB.
        yield PutRolePolicy("app", "one", text)
        yield from (PutUserPolicy("ann", name, text) for name in ("one", "two"))
        yield PutGroupPolicy("staff", "one", text)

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
        machine.ok(CreatePolicyVersion(arn, trail_patterns(250), True))
        machine.ok(AttachUserPolicy("ann", arn))
    upgrade(machine)
    assert listed(machine) == {"user/ann"}
    for arn in arns:
        machine.ok(CreatePolicyVersion(arn, CHEAP, True))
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


def sharing_policies(machine, *names):
    """Gives users six cheap managed policies through a group. Returns the writes that make them too costly together."""
    machine.create_group("staff")
    arns = [machine.create_policy(f"p{number}") for number in range(6)]
    for arn in arns:
        machine.ok(AttachGroupPolicy("staff", arn))
    for name in names:
        machine.create_user(name)
        machine.ok(AddUserToGroup("staff", name))
    assert not listed(machine)
    return [CreatePolicyVersion(arn, trail_patterns(250), True) for arn in arns]


async def test_the_leader_names_users_that_later_versions_of_managed_policies_take_over_the_budget():
    region = ApplyingContext(IamMachine(version=4))
    machine, node = region.machine, region.context
    for write in sharing_policies(machine, "ann", "bob"):
        machine.ok(write)
    assert is_denied(machine, machine.caller_with(machine.create_access_key("ann")))
    await Maintenance(node=node.node, consensus=region.consensus, keyring=node.keyring, entropy=node.entropy).look()
    assert len(policy_warnings(machine.state)) == 2
    machine.ok(RemoveUserFromGroup("staff", "bob"))
    machine.ok(DeleteUser("bob"))
    assert listed(machine) == {"user/ann"}


def test_a_write_during_a_recheck_reaches_the_users_that_it_has_passed():
    machine = IamMachine(version=4)
    for write in sharing_policies(machine, "ann", "bob"):
        machine.ok(write)
    machine.ok(CountKeys(), caller=machine.region_speaks)
    assert len(policy_warnings(machine.state)) == 1
    machine.ok(RemoveUserFromGroup("staff", "ann"))
    assert listed(machine) == {"user/bob"}


def test_a_user_that_its_groups_new_policies_take_over_the_budget_is_named():
    machine = IamMachine(version=4)
    machine.create_user("ann")
    for group in ("a", "b"):
        machine.create_group(group)
        machine.ok(AddUserToGroup(group, "ann"))
    assert not listed(machine)
    for group in ("a", "b"):
        machine.ok(PutGroupPolicy(group, "one", document(largest("question marks"))))
    assert listed(machine) == {"user/ann"}


def test_the_review_names_what_version_3_has_stored():
    machine = IamMachine(version=3)
    for write in sharing_policies(machine, "ann", "bob"):
        machine.ok(write)
    machine.create_role("app", trust_policy=of_github())
    machine.create_key(policy=document([deny(Action=[f"kms:*?{'x' * 50}{number}*" for number in range(100)])], "*"))
    machine.ok(RemoveUserFromGroup("staff", "bob"))
    assert not listed(machine)
    upgrade(machine, to=OLDEST_SERVED)
    assert len(listed(machine)) == len(policy_warnings(machine.state)) == 3


def test_policies_that_are_too_costly_to_read_are_named_and_can_be_replaced():
    def warnings():
        listed(region.machine)
        return policy_warnings(region.machine.state)

    # Release 0.3.0 stores such an identity policy, and keeps such a key policy from 0.2.0.
    region, of_key = PolicyRegion(version=2), document([deny(Action="cloudtrail:" + "?*" * 4_000)], ROOT)
    for text, kind in ((of_key, PolicyKind.KEY), (trail_patterns(), PolicyKind.IDENTITY)):
        assert compiled(ACCOUNT, text, kind, IN_THREAD).read_steps > STORED_READ_STEPS_MAX
    ann, key = region.user("ann"), region.machine.create_key(policy=of_key).key_id
    upgrade(region.machine, to=3)
    region.change(PutUserPolicy("ann", "one", trail_patterns()))
    upgrade(region.machine, to=OLDEST_SERVED)
    region.hear()
    using = wire.DescribeKeyRequest(key_id=key)
    assert len(warnings()) == 2
    assert not region.may(region.root, using)
    assert region.ask(wire.GetKeyPolicyRequest(key_id=key)).policy == of_key
    region.ask(wire.PutKeyPolicyRequest(key_id=key, policy=document([], ROOT)))
    assert not region.may(ann, using)
    region.change(PutUserPolicy("ann", "one", CHEAP))
    assert region.may(ann, using)
    assert not warnings()
