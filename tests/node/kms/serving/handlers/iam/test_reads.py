"""IAM's lists page through everything exactly once, and its reads show only the caller's account."""

import pytest

from keycluster.cluster.schema.iam.aws_policies import BUILT_IN
from keycluster.node.kms.serving.handlers.iam.aws_policy_list import PATHS
from tests.support.iam_machine import ADMINISTRATOR, ENCRYPTS
from tests.support.identity_machine import trust_policy
from tests.support.node.kms.audit.audited_node import GUEST, OWNER, audited_node
from tests.support.policy_region import allow, policy

pytestmark = pytest.mark.slow

SHARED = f"arn:aws:iam::{OWNER}:policy/team/shared"
USERS = [f"member{number}" for number in range(12)]
TAGS = [{"Key": f"größe{number}" + "x" * 120, "Value": ""} for number in range(3)]
MISSING = "NoSuchEntityException"


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with audited_node(tmp_path_factory.mktemp("region")) as running:

        def ask(operation, **fields):
            return running.ask(running.root(OWNER), f"iam:{operation}", **fields)

        ask("CreatePolicy", PolicyName="shared", Path="/team/", PolicyDocument=ENCRYPTS, Tags=TAGS)
        ask("CreatePolicy", PolicyName="unused", PolicyDocument=ENCRYPTS)
        ask("CreateGroup", GroupName="staff")
        ask(
            "CreateRole",
            RoleName="app",
            AssumeRolePolicyDocument=trust_policy({"AWS": OWNER}),
            PermissionsBoundary=SHARED,
        )
        for user in USERS:
            ask("CreateUser", UserName=user, PermissionsBoundary=SHARED, Tags=TAGS)
            ask("AddUserToGroup", GroupName="staff", UserName=user)
            ask("AttachUserPolicy", UserName=user, PolicyArn=SHARED)
        for arn in (SHARED, ADMINISTRATOR):
            ask("AttachGroupPolicy", GroupName="staff", PolicyArn=arn)
        yield running


def listed(node, operation, field, name, *, account=OWNER, size=5, **fields):
    """Returns one field of each item on all pages."""
    found = []
    while True:
        page = node.ask(node.root(account), f"iam:{operation}", MaxItems=size, **fields)
        assert len(page[field]) <= size
        found += (item[name] for item in page[field])
        if not page["IsTruncated"]:
            return found
        fields["Marker"] = page["Marker"]


def test_members_and_entities_are_listed_once(node):
    assert sorted(listed(node, "GetGroup", "Users", "UserName", GroupName="staff")) == sorted(USERS)
    assert sorted(listed(node, "ListEntitiesForPolicy", "PolicyUsers", "UserName", PolicyArn=SHARED)) == sorted(USERS)
    for usage, roles in (("PermissionsPolicy", []), ("PermissionsBoundary", ["app"])):
        assert (
            listed(node, "ListEntitiesForPolicy", "PolicyRoles", "RoleName", PolicyArn=SHARED, PolicyUsageFilter=usage)
            == roles
        )
    assert (
        listed(node, "ListEntitiesForPolicy", "PolicyUsers", "UserName", PolicyArn=SHARED, EntityFilter="Group") == []
    )
    described = node.ask(node.root(OWNER), "iam:GetPolicy", PolicyArn=SHARED)["Policy"]
    assert (described["AttachmentCount"], described["PermissionsBoundaryUsageCount"]) == (13, 13)


def test_policies_are_listed_by_scope_use_and_path(node):
    def names(**fields):
        return listed(node, "ListPolicies", "Policies", "PolicyName", **{"size": 100} | fields)

    assert names(Scope="Local", size=1) == ["shared", "unused"]
    assert names() == ["shared", "unused", *(path.rpartition("/")[2] for path in PATHS)]
    assert names(OnlyAttached=True) == ["shared", "AdministratorAccess"]
    assert (
        names(Scope="Local", PathPrefix="/team/")
        == names(Scope="Local", PolicyUsageFilter="PermissionsBoundary")
        == ["shared"]
    )
    assert listed(node, "ListAttachedGroupPolicies", "AttachedPolicies", "PolicyArn", GroupName="staff", size=1) == [
        SHARED,
        ADMINISTRATOR,
    ]
    assert listed(node, "ListPolicyTags", "Tags", "Key", PolicyArn=SHARED, size=2) == [tag["Key"] for tag in TAGS]


def test_another_account_sees_nothing(node):
    guest = node.root(GUEST)
    access_key_id = node.nobody(OWNER).access_key_id
    assert node.call(guest, "iam:GetPolicy", PolicyArn=SHARED).code == MISSING
    assert node.call(guest, "iam:GetAccessKeyLastUsed", AccessKeyId=access_key_id).code == MISSING
    assert (
        listed(node, "ListEntitiesForPolicy", "PolicyGroups", "GroupName", account=GUEST, PolicyArn=ADMINISTRATOR) == []
    )


def test_only_aws_s_own_names_can_be_attached(node):
    def code(name):
        arn = f"arn:aws:iam::aws:policy/{name}"
        return node.call(node.root(OWNER), "iam:AttachRolePolicy", RoleName="app", PolicyArn=arn).code

    assert sorted(PATHS) == PATHS
    assert BUILT_IN.keys() <= set(PATHS)
    assert code("service-role/AWSLambdaBasicExecutionRole") == ""
    assert code("AdministratorAcess") == code("AWSCompromisedKeyQuarantineV2") == MISSING


def test_reads_see_the_tags_of_their_target(node):
    root = node.root(OWNER)
    reader = node.nobody(OWNER)
    document = policy(allow("iam:GetUser") | {"Condition": {"StringEquals": {"iam:ResourceTag/team": "red"}}})
    node.ask(root, "iam:PutUserPolicy", UserName="nobody", PolicyName="p", PolicyDocument=document)
    node.ask(root, "iam:TagUser", UserName=USERS[0], Tags=[{"Key": "Team", "Value": "red"}])
    assert [node.call(reader, "iam:GetUser", UserName=name).code for name in (*USERS[:2], "absent")] == [
        "",
        *["AccessDeniedException"] * 2,
    ]


@pytest.mark.parametrize("operation", ["ListMFADevices", "ListSSHPublicKeys", "ListSigningCertificates"])
def test_empty_lists_report_a_missing_user(node, operation):
    assert node.call(node.root(OWNER), f"iam:{operation}", UserName="absent").code == MISSING
    assert node.call(node.root(OWNER), f"iam:{operation}").code == ""


@pytest.mark.parametrize(
    ("operation", "field", "more"),
    [
        ("iam:GetAccessKeyLastUsed", "AccessKeyId", {}),
        ("SimulateAccess", "Principal", {"ActionName": "kms:ListKeys"}),
        ("RevokeRoleSessions", "AccessKeyId", {}),
    ],
)
def test_a_denial_is_the_same_for_an_id_that_exists_and_one_that_does_not(node, operation, field, more):
    admin = node.admin(OWNER)
    session = node.ask(admin, "sts:GetSessionToken")["Credentials"]["AccessKeyId"]
    live = admin.access_key_id if operation.startswith("iam:") else session
    messages = set()
    for asked in (live, live[:4] + "A" * 16):
        call = node.call(node.nobody(OWNER), operation, **{field: asked}, **more)
        assert call.code == "AccessDeniedException"
        messages.add(call.answer.error.message.replace(asked, "ID"))
    assert len(messages) == 1
