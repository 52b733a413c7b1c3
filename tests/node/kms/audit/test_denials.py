"""A denial's cause is in the record of the account that owns the deciding policy, and in no other."""

import pytest

from tests.support.node.kms.audit.audited_node import GUEST, OWNER, audited_node
from tests.support.policy_region import allow, deny, policy

pytestmark = pytest.mark.slow
OF_OWNER, OF_GUEST = allow("kms:*", OWNER), allow("kms:*", GUEST)
KEY_DENY, OWN_DENY = (
    deny("kms:*", "*", Sid="Theirs", Condition={"Null": {"aws:username": "false"}}),
    deny("*", Sid="Ours"),
)
BY_KEY = {"reason": "DENIED", "policyType": "key policy", "sid": "Theirs"}
BY_USER = {"reason": "DENIED", "policyType": "identity policy", "policyName": "p", "statement": 1, "sid": "Ours"}
NOT_IN_KEY = {"reason": "NO_RESOURCE_POLICY", "policyType": "key policy"}
NOT_IN_USER = {"reason": "NO_IDENTITY_POLICY", "policyType": "identity policy"}


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with audited_node(tmp_path_factory.mktemp("region")) as running:
        yield running


def new_user(node, account, *statements):
    root, name = node.root(account), node.name()
    node.ask(root, "iam:CreateUser", UserName=name)
    if statements:
        node.ask(root, "iam:PutUserPolicy", UserName=name, PolicyName="p", PolicyDocument=policy(*statements))
    return node.caller(node.ask(root, "iam:CreateAccessKey", UserName=name)["AccessKey"]["AccessKeyId"])


def denials(call):
    assert call.code == "AccessDeniedException"
    found = {account: one["additionalEventData"]["keycluster"].get("denial") for account, one in call.records.items()}
    return {account: denial for account, denial in found.items() if denial}


@pytest.mark.parametrize("operation", ["Encrypt", "Decrypt", "DescribeKey", "CreateGrant"])
@pytest.mark.parametrize(
    ("account", "of_key", "of_user", "told", "expected"),
    [
        (OWNER, [KEY_DENY], [allow("*")], OWNER, BY_KEY | {"statement": 2}),
        (OWNER, [], [OWN_DENY], OWNER, BY_USER),
        (OWNER, [], [], OWNER, NOT_IN_USER),
        (GUEST, [OF_GUEST, KEY_DENY], [allow("*")], OWNER, BY_KEY | {"statement": 3}),
        (GUEST, [], [allow("*")], OWNER, NOT_IN_KEY),
        (GUEST, [OF_GUEST], [OWN_DENY], GUEST, BY_USER),
        (GUEST, [OF_GUEST], [], GUEST, NOT_IN_USER),
        (GUEST, [allow("kms:Sign", GUEST)], [OWN_DENY], OWNER, NOT_IN_KEY),  # Its Deny could probe the key's tags.
    ],
)
def test_denied_on_a_key(node, *, operation, account, of_key, of_user, told, expected):
    root = node.root(OWNER)
    key = node.ask(root, "CreateKey", Policy=policy(OF_OWNER, *of_key))["KeyMetadata"]["Arn"]
    request = {
        "Encrypt": {"KeyId": key, "Plaintext": b"x"},
        "Decrypt": {"CiphertextBlob": node.ask(root, "Encrypt", KeyId=key, Plaintext=b"x")["CiphertextBlob"]},
        "DescribeKey": {"KeyId": key},
        "CreateGrant": {"KeyId": key, "GranteePrincipal": f"arn:aws:iam::{OWNER}:root", "Operations": ["Decrypt"]},
    }[operation]
    call = node.call(new_user(node, account, *of_user), operation, **request)
    found = denials(call)
    assert found.keys() == {told}
    assert found[told].items() >= (expected | {"action": f"kms:{operation}"}).items()
    assert "Theirs" not in call.answer.error.explained


@pytest.mark.parametrize(
    ("trusted", "told", "kind"), [(GUEST, GUEST, "identity policy"), (OWNER, OWNER, "trust policy")]
)
def test_denied_on_another_accounts_role(node, trusted, told, kind):
    trust = policy({"Effect": "Allow", "Action": "sts:AssumeRole", "Principal": {"AWS": trusted}})
    role = node.ask(node.root(OWNER), "iam:CreateRole", RoleName=node.name(), AssumeRolePolicyDocument=trust)
    call = node.call(
        new_user(node, GUEST, OWN_DENY), "sts:AssumeRole", RoleArn=role["Role"]["Arn"], RoleSessionName="s1"
    )
    assert {account: denial["policyType"] for account, denial in denials(call).items()} == {told: kind}


def test_a_retried_write_has_the_cause_of_its_first_attempt(node):
    caller = new_user(node, OWNER, deny("*", Sid="S" * 1_000))
    first, second = (denials(node.call(caller, "iam:CreateUser", b"r" * 16, UserName="x")) for _ in range(2))
    assert first == second
    assert (first[OWNER]["resource"], first[OWNER]["sid"]) == (f"arn:aws:iam::{OWNER}:user/x", "S" * 128)
