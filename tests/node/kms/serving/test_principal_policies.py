"""Managed policies, groups, boundaries, session policies, tags and GetSessionToken, through a node's native API."""

import pytest

from keycluster.cluster.schema.iam.sessions import TERMS_BYTES_MAX
from keycluster.cluster.state_machine.row_charges import is_surveyed
from keycluster.cluster.types import SECOND
from keycluster.node.kms.serving.api.unsigned import anonymous_caller
from tests.support.node.kms.audit.audited_node import GUEST, OWNER, SOURCE, audited_node
from tests.support.node.kms.audit.calls import ISSUER, AuditScene
from tests.support.policy_region import allow, deny, policy
from tests.support.token_issuer import URL

pytestmark = pytest.mark.slow

DENIED, INVALID = "AccessDeniedException", "UnrecognizedClientException"
ASSUME, TAG = "sts:AssumeRole", "sts:TagSession"
OF_THE_TEAM = {"StringEquals": {"aws:ResourceTag/team": "${aws:PrincipalTag/Team}"}}


def trusting(principal, actions=(ASSUME, TAG), **elements):
    return policy({"Effect": "Allow", "Principal": principal, "Action": list(actions), **elements})


def tags(**pairs):
    return [{"Key": key, "Value": value} for key, value in pairs.items()]


def now(node):
    async def read():
        return node.server.context.now()

    return node.run(read)


class Account:
    """Sets up the owner's account. Its key has the default policy and the tag `team=red`."""

    def __init__(self, node):
        self.node, self.root = node, node.root(OWNER)
        self.key = self.ask("CreateKey", Tags=[{"TagKey": "team", "TagValue": "red"}])["KeyMetadata"]["Arn"]

    def ask(self, operation, /, **fields):
        return self.node.ask(self.root, operation, **fields)

    def managed(self, *statements):
        created = self.ask("iam:CreatePolicy", PolicyName=self.node.name(), PolicyDocument=policy(*statements))
        return created["Policy"]["Arn"]

    def rewrite(self, arn, *statements):
        self.ask("iam:CreatePolicyVersion", PolicyArn=arn, PolicyDocument=policy(*statements), SetAsDefault=True)

    def user(self, *statements):
        name = self.node.name()
        self.ask("iam:CreateUser", UserName=name)
        if statements:
            self.ask("iam:PutUserPolicy", UserName=name, PolicyName="own", PolicyDocument=policy(*statements))
        return name, self.node.caller(self.ask("iam:CreateAccessKey", UserName=name)["AccessKey"]["AccessKeyId"])

    def group(self, user, *arns):
        name = self.node.name()
        self.ask("iam:CreateGroup", GroupName=name)
        for arn in arns:
            self.ask("iam:AttachGroupPolicy", GroupName=name, PolicyArn=arn)
        self.ask("iam:AddUserToGroup", GroupName=name, UserName=user)
        return name

    def role(self, *statements, trust=None, **fields):
        name, trust = self.node.name(), trust or trusting({"AWS": [OWNER, GUEST]})
        arn = self.ask("iam:CreateRole", RoleName=name, AssumeRolePolicyDocument=trust, **fields)["Role"]["Arn"]
        self.ask("iam:PutRolePolicy", RoleName=name, PolicyName="own", PolicyDocument=policy(*statements))
        return arn

    def assuming(self, role, by=None, **fields):
        return self.node.call(by or self.node.admin(OWNER), ASSUME, RoleArn=role, RoleSessionName="same", **fields)

    def session(self, role, by=None, **fields):
        return self.holder(self.assuming(role, by, **fields))

    def holder(self, call):
        return self.node.caller(call.response["Credentials"]["AccessKeyId"])

    def denial(self, caller):
        """Returns the cause of a denial, or "". The request server, its cache, `apply` and a simulation must agree."""
        calls = [self.node.call(caller, "Encrypt", KeyId=self.key, Plaintext=b"x") for _ in range(2)]
        calls.append(self.node.call(caller, "EnableKey", KeyId=self.key))
        assert {call.code for call in calls} in ({""}, {DENIED})
        messages = [call.answer.error.message if call.code else "" for call in calls]
        messages.append(self.simulate(caller).get("Message") or "")
        [cause] = {message.partition(f"{self.key} ")[2].replace("EnableKey", "Encrypt") for message in messages}
        return cause

    def simulate(self, caller):
        who = caller.access_key_id if caller.access_key_id.startswith("ASIA") else caller.principal
        return self.ask("SimulateAccess", Principal=who, ActionName="kms:Encrypt", Resource=self.key)


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with audited_node(tmp_path_factory.mktemp("region")) as running:
        yield running


@pytest.fixture
def account(node):
    return Account(node)


def test_every_change_to_a_users_policies_applies_to_the_next_request(account):
    name, user = account.user()
    arn = account.managed(allow("kms:*"))
    assert "no identity-based policy" in account.denial(user)
    account.ask("iam:AttachUserPolicy", UserName=name, PolicyArn=arn)
    assert not account.denial(user)
    account.rewrite(arn, allow("kms:Sign"))
    assert "no identity-based policy" in account.denial(user)
    account.ask("iam:SetDefaultPolicyVersion", PolicyArn=arn, VersionId="v1")
    assert not account.denial(user)
    account.ask("iam:DetachUserPolicy", UserName=name, PolicyArn=arn)
    assert account.denial(user)
    group = account.group(name, arn)
    assert not account.denial(user)
    assert account.simulate(user)["Statement"] == {
        "PolicyType": "identity policy",
        "PolicyName": arn,
        "Number": 1,
        "Group": group,
    }
    account.ask("iam:PutGroupPolicy", GroupName=group, PolicyName="stop", PolicyDocument=policy(deny("*")))
    assert account.denial(user) == "with an explicit deny in an identity-based policy"
    assert account.simulate(user)["Statement"]["PolicyName"] == f"stop of group {group}"
    account.ask("iam:DeleteGroupPolicy", GroupName=group, PolicyName="stop")
    assert not account.denial(user)
    account.ask("iam:DetachGroupPolicy", GroupName=group, PolicyArn=arn)
    assert account.denial(user)
    account.ask("iam:AttachGroupPolicy", GroupName=group, PolicyArn=arn)
    assert not account.denial(user)
    account.ask("iam:RemoveUserFromGroup", GroupName=group, UserName=name)
    assert account.denial(user)


def test_a_boundary_limits_sessions_that_already_exist(account):
    role, boundary = account.role(allow("*")), account.managed(allow("kms:Sign"), allow("kms:*", Condition=OF_THE_TEAM))
    session, name = account.session(role), role.rpartition("/")[2]
    assert not account.denial(session)
    account.ask("iam:PutRolePermissionsBoundary", RoleName=name, PermissionsBoundary=boundary)
    assert account.denial(session) == "because no permissions boundary allows the kms:Encrypt action"
    explained = account.simulate(session)
    assert explained["Missing"] == "permissions boundary"
    assert list(explained["NearMisses"]) == [
        {"PolicyType": "permissions boundary", "PolicyName": boundary, "Number": 2}
    ]
    account.ask("iam:TagRole", RoleName=name, Tags=tags(team="red"))
    assert not account.denial(session)
    account.rewrite(boundary, deny("*"))
    assert account.denial(session) == "with an explicit deny in a permissions boundary"
    account.ask("iam:DeleteRolePermissionsBoundary", RoleName=name)
    assert not account.denial(session)


def test_a_boundary_limits_grants_iam_and_the_lockout_check(account):
    name, user = account.user(allow(["iam:*", "sts:*", "kms:CreateKey", "kms:PutKeyPolicy"]))
    grant = account.ask("CreateGrant", KeyId=account.key, GranteePrincipal=user.principal, Operations=["Encrypt"])
    role, call = account.role(allow("*")), account.node.call

    def codes():
        return [
            call(user, "Encrypt", KeyId=account.key, Plaintext=b"x").code,
            call(user, "iam:ListUsers").code,
            call(user, "iam:CreateGroup", GroupName=account.node.name()).code,
            account.assuming(role, user).code,
            call(user, "CreateKey", Policy=policy(allow("kms:*", OWNER))).code,
        ]

    assert codes() == [""] * 5
    boundary = account.managed(allow("kms:CreateKey"))
    account.ask("iam:PutUserPermissionsBoundary", UserName=name, PermissionsBoundary=boundary)
    assert codes() == [*[DENIED] * 4, "MalformedPolicyDocumentException"]
    assert call(user, "RetireGrant", KeyId=account.key, GrantId=grant["GrantId"]).code == DENIED


def test_sessions_of_one_name_have_their_own_policies(account):
    role, arn = account.role(allow("kms:*")), account.managed(allow("kms:*"))
    whole, narrow = account.session(role), account.session(role, Policy=policy(allow("kms:Sign")))
    managed = account.session(role, Policy=policy(allow("kms:Sign")), PolicyArns=[{"arn": arn}])
    assert not account.denial(whole)
    assert not account.denial(managed)
    assert account.denial(narrow) == "because no session policy allows the kms:Encrypt action"
    account.rewrite(arn, deny("*"))
    assert account.denial(managed) == "with an explicit deny in a session policy"


def test_a_session_policy_cant_widen(account):
    session = account.session(account.role(allow("kms:Sign")), Policy=policy(allow("*")))
    assert "no identity-based policy" in account.denial(session)


def test_deleting_a_managed_session_policy_doesnt_lift_its_limit(account):
    arn = account.managed(allow("kms:*"))
    session = account.session(account.role(allow("kms:*")), PolicyArns=[{"arn": arn}])
    assert not account.denial(session)
    account.ask("iam:DeletePolicy", PolicyArn=arn)
    assert "has been deleted" in account.denial(session)


@pytest.mark.parametrize(
    ("fields", "code"),
    [
        ({"Policy": "{"}, "MalformedPolicyDocumentException"),
        ({"Policy": policy(allow("*", "*"))}, "MalformedPolicyDocumentException"),
        ({"Policy": policy(allow("*")).ljust(TERMS_BYTES_MAX + 1)}, "PackedPolicyTooLargeException"),
        ({"Tags": tags(**{f"k{n}": "v" * 256 for n in range(40)})}, "PackedPolicyTooLargeException"),
        ({"PolicyArns": [{"arn": f"arn:aws:iam::{OWNER}:policy/missing"}]}, "MalformedPolicyDocumentException"),
        ({"PolicyArns": [{"arn": "arn:aws:iam::aws:policy/NoSuchPolicy"}]}, "MalformedPolicyDocumentException"),
        ({"PolicyArns": [{}]}, "ValidationException"),
        ({"PolicyArns": [{"arn": f"arn:aws:iam::{OWNER}:policy/{n}"} for n in range(11)]}, "ValidationException"),
        ({"Tags": tags(**{f"k{n}": "" for n in range(51)})}, "ValidationException"),
        ({"Tags": tags(team="a", TEAM="b")}, "InvalidParameterValueException"),
        ({"Tags": tags(**{"AWS:team": "a"})}, "InvalidParameterValueException"),
        ({"Tags": tags(team="a"), "TransitiveTagKeys": ["other"]}, "InvalidParameterValueException"),
    ],
)
def test_bad_session_policies_and_tags_start_no_session(account, fields, code):
    role = account.role(allow("*"))
    assert account.assuming(role, **fields).code == code
    assert not account.ask("ListRoleSessions", RoleName=role.rpartition("/")[2]).get("Sessions")


def test_managed_session_policies_belong_to_the_roles_account(account, node):
    theirs = node.ask(node.root(GUEST), "iam:CreatePolicy", PolicyName="p", PolicyDocument=policy(allow("*")))
    asked = [{"arn": theirs["Policy"]["Arn"]}]
    assert account.assuming(account.role(allow("*")), node.admin(GUEST), PolicyArns=asked).code.startswith("Malformed")
    untrusting = account.role(allow("*"), trust=trusting({"AWS": OWNER}))
    assert account.assuming(untrusting, node.admin(GUEST), PolicyArns=asked).code == DENIED


def test_a_sessions_policies_count_towards_the_byte_quota_until_it_is_deleted(account, node):
    def used():
        return node.ask(node.operator, "DescribeAccount", Account=OWNER)["BytesUsed"]

    role = account.role(allow("*"))
    node.admin(OWNER)
    node.run(node.region.until, lambda: is_surveyed(node.server.context.view))
    before = used()
    session = account.session(role, Policy=policy(allow("*")).ljust(TERMS_BYTES_MAX))
    assert used() >= before + TERMS_BYTES_MAX
    account.ask("RevokeRoleSessions", AccessKeyId=session.access_key_id)
    assert used() == before
    assert node.call(session, "Encrypt", KeyId=account.key, Plaintext=b"x").code == INVALID


def test_a_users_tags_are_principal_tags(account):
    name, user = account.user(allow("kms:*", Condition=OF_THE_TEAM))
    assert account.denial(user)
    account.ask("iam:TagUser", UserName=name, Tags=tags(TEAM="red"))
    assert not account.denial(user)
    account.ask("iam:UntagUser", UserName=name, TagKeys=["TEAM"])
    assert account.denial(user)


def test_session_tags_override_the_roles_and_only_transitive_ones_pass_on(account, node):
    role = account.role(allow("sts:*"), allow("kms:*", Condition=OF_THE_TEAM), Tags=tags(Team="blue"))
    assert account.denial(account.session(role))
    tagged = account.session(role, node.admin(GUEST), Tags=tags(team="red"))
    assert not account.denial(tagged)
    assert account.denial(account.session(role, tagged))
    transitive = account.session(role, Tags=tags(team="red"), TransitiveTagKeys=["TEAM"])
    assert not account.denial(account.session(role, account.session(role, transitive)))
    assert account.assuming(role, transitive, Tags=tags(Team="blue")).code == "InvalidParameterValueException"
    without_tags = account.role(allow("*"), trust=trusting({"AWS": OWNER}, [ASSUME]))
    assert account.assuming(without_tags, tagged).code == ""
    assert f"perform: {TAG} on" in account.assuming(without_tags, transitive).answer.error.message
    explained = account.ask(
        "SimulateAccess", Principal=transitive.access_key_id, ActionName=ASSUME, Resource=without_tags
    )
    assert (explained["DeniedAction"], explained["Missing"]) == (TAG, "trust policy")


@pytest.mark.parametrize("key", ["team", "project"])
@pytest.mark.parametrize(
    "limit",
    [
        {"ForAllValues:StringEquals": {"aws:TagKeys": "project"}},
        {"ForAllValues:StringEquals": {"sts:TransitiveTagKeys": "project"}},
        {"Null": {"aws:RequestTag/team": "true"}},
        {"StringEquals": {"aws:RequestTag/project": "red"}},
    ],
)
def test_an_inherited_tag_is_authorised_and_recorded_like_a_requested_one(account, limit, key):
    role = account.role(allow("*"), trust=trusting({"AWS": OWNER}, Condition=limit))
    tagged = {"Tags": tags(**{key: "red"}), "TransitiveTagKeys": [key]}
    hop = account.session(account.role(allow("sts:*")), **tagged)
    chained = account.assuming(role, hop)
    assert chained.code == account.assuming(role, **tagged).code == ("" if key == "project" else DENIED)
    simulated = account.ask("SimulateAccess", Principal=hop.access_key_id, ActionName=ASSUME, Resource=role)
    assert simulated["Allowed"] is not bool(chained.code)
    for record in (chained.records[OWNER], *chained.from_journal.values()):
        assert record["requestParameters"]["incomingTransitiveTags"] == {key: "red"}


@pytest.mark.parametrize(
    "statements",
    [
        [allow("*"), deny("*", Condition={"ForAnyValue:StringEquals": {"aws:TagKeys": "Équipe"}})],
        [allow("*"), deny("*", Condition={"ForAnyValue:StringLike": {"aws:TagKeys": "${aws:PrincipalTag/a, 'Éq'}*"}})],
        [allow("*", Condition={"ForAllValues:StringNotLike": {"aws:TagKeys": "Éq*"}})],
        [allow("*", Condition={"ForAllValues:StringEquals": {"aws:TagKeys": "Other"}})],
    ],
)
def test_a_forbidden_tag_cannot_be_changed_under_another_spelling(account, node, statements):
    role, (name, user) = account.role(allow("*")), account.user(*statements)
    for key, code in (("Équipe", DENIED), ("éQUIPE", DENIED), ("Other", "")):
        calls = (
            node.call(user, "iam:TagUser", UserName=name, Tags=tags(**{key: "blue"})),
            node.call(user, "iam:UntagUser", UserName=name, TagKeys=[key]),
            node.call(user, "TagResource", KeyId=account.key, Tags=[{"TagKey": key, "TagValue": "blue"}]),
            account.assuming(role, user, Tags=tags(**{key: "blue"})),
        )
        assert {call.code for call in calls} == {code}


@pytest.mark.parametrize(
    "statements",
    [
        [allow("*", Condition={"StringEquals": {"aws:RequestTag/team": "red"}})],
        [allow("*", Condition={"ForAnyValue:StringNotEquals": {"aws:RequestTag/team": "blue"}})],
        [allow("*", Condition={"StringEquals": {"aws:PrincipalTag/team": "${aws:RequestTag/team}"}})],
        [allow("*"), deny("*", Condition={"StringNotEquals": {"aws:RequestTag/team": "red"}})],
        [allow("*"), deny("*", Condition={"StringEquals": {"aws:RequestTag/team": "blue"}})],
    ],
)
def test_a_second_spelling_does_not_bring_in_a_forbidden_value(account, node, statements):
    name, user = account.user(*statements)
    account.ask("iam:TagUser", UserName=name, Tags=tags(team="red"))
    for value, code in (("blue", DENIED), ("red", "")):
        both = [{"TagKey": "team", "TagValue": "red"}, {"TagKey": "TEAM", "TagValue": value}]
        assert node.call(user, "CreateKey", Tags=both).code == code


@pytest.mark.parametrize(("team", "code"), [("red", DENIED), ("blue", "")])
def test_a_roles_tags_count_however_a_request_reaches_the_role(account, node, team, code):
    role = account.role(allow("*"), Tags=tags(team=team))
    session = account.session(role).access_key_id
    _, user = account.user(allow("*"), deny("*", Condition={"StringEquals": {"aws:ResourceTag/team": "red"}}))
    for principal in (role, session):
        assert node.call(user, "SimulateAccess", Principal=principal, ActionName="kms:ListKeys").code == code
    assert node.call(user, "RevokeRoleSessions", AccessKeyId=session).code == code


def test_both_policies_must_allow_tagging_and_can_test_the_tags(account):
    only_red = {
        "StringEquals": {"aws:RequestTag/team": "red", "aws:ResourceTag/stage": "test"},
        "ForAllValues:StringEquals": {"aws:TagKeys": "team", "sts:TransitiveTagKeys": "none"},
    }
    role = account.role(allow("*"), trust=trusting({"AWS": OWNER}, Condition=only_red), Tags=tags(stage="test"))
    assert account.assuming(role, Tags=tags(team="red")).code == ""
    assert account.assuming(role, Tags=tags(team="blue")).code == DENIED
    assert account.assuming(role, Tags=tags(team="red", more="")).code == DENIED
    assert account.assuming(role, Tags=tags(team="red"), TransitiveTagKeys=["team"]).code == DENIED
    assert account.assuming(role, account.user(allow(ASSUME))[1], Tags=tags(team="red")).code == DENIED


def test_an_identity_token_names_and_tags_its_session(account, node):
    AuditScene(node).token()  # Registers the issuer.
    provider = f"arn:aws:iam::{OWNER}:oidc-provider/{URL.removeprefix('https://')}"
    from_provider = {"StringEquals": {**OF_THE_TEAM["StringEquals"], "aws:FederatedProvider": provider}}
    web = "sts:AssumeRoleWithWebIdentity"

    def assuming(actions, team, **fields):
        claims = {
            "https://aws.amazon.com/role_session_name": "job-7",
            "https://aws.amazon.com/tags": {"principal_tags": {"team": [team]}, "transitive_tag_keys": ["team"]},
        }
        token = ISSUER.token(ISSUER.claims(now(node), **claims))
        role = account.role(allow("kms:*", Condition=from_provider), trust=trusting({"Federated": provider}, actions))
        call = node.call(anonymous_caller(SOURCE), web, RoleArn=role, WebIdentityToken=token, **fields)
        if call.code in ("", DENIED):
            simulated = account.ask("SimulateAccess", WebIdentityToken=token, ActionName=web, Resource=role)
            assert simulated.get("Message") == (call.answer.error and call.answer.error.message)
        return call

    call = assuming([web, TAG], "red")
    assert not account.denial(account.holder(call))
    for record in (call.records[OWNER], call.from_journal[OWNER]):
        expected = {"roleSessionName": "job-7", "principalTags": {"team": "red"}, "transitiveTagKeys": ["team"]}
        assert record["requestParameters"].items() >= expected.items()
    assert account.denial(account.holder(assuming([web, TAG], "blue")))
    assert "session policy" in account.denial(account.holder(assuming([web, TAG], "red", Policy=policy(deny("*")))))
    assert assuming([web], "red").code == DENIED
    assert assuming([web, TAG], "r" * 257).code == "ValidationException"
    assert assuming([web, TAG], "red", RoleSessionName="other").code == "ValidationException"


def test_audit_records_show_session_policies_and_tags_as_cloudtrail_does(account):
    arn, document = account.managed(allow("*")), policy(allow("*"))
    fields = {"Policy": document, "PolicyArns": [{"arn": arn}], "Tags": tags(Team="red"), "TransitiveTagKeys": ["Team"]}
    call = account.assuming(account.role(allow("*")), **fields)
    expected = {
        "policy": document,
        "policyArns": [{"arn": arn}],
        "tags": [{"key": "Team", "value": "red"}],
        "transitiveTagKeys": ["Team"],
    }
    for record in (call.records[OWNER], call.from_journal[OWNER]):
        assert record["requestParameters"].items() >= expected.items()
        assert record["responseElements"]["packedPolicySize"] == 2


def test_a_session_that_doesnt_exist_yet_can_be_simulated(account):
    asked = {"Principal": account.role(allow("kms:*", Condition=OF_THE_TEAM)), "ActionName": "kms:Encrypt"}
    asked |= {"Resource": account.key, "SessionTags": {"team": "red"}}
    assert account.ask("SimulateAccess", **asked)["Allowed"]
    assert (
        account.ask("SimulateAccess", **asked, SessionPolicy=policy(allow("kms:Sign")))["Missing"] == "session policy"
    )
    asked["Principal"] = account.user()[1].principal
    assert account.node.call(account.root, "SimulateAccess", **asked).code == "ValidationException"


def test_iam_actions_are_simulated_with_the_tags_of_their_resource(account):
    name, user = account.user(allow("iam:*", Condition={"StringEquals": {"aws:ResourceTag/team": "red"}}))
    arn, group = account.managed(allow("*")), account.group(name)
    account.ask("iam:TagPolicy", PolicyArn=arn, Tags=tags(team="red"))
    role = account.role(allow("*"), Path="/team/", Tags=tags(team="red")).rpartition("/")[2]
    for action, resource, fields, allowed in (
        ("iam:GetPolicy", arn, {"PolicyArn": arn}, True),
        ("iam:GetRole", f"role/{role}", {"RoleName": role}, True),
        ("iam:GetGroup", f"group/{group}", {"GroupName": group}, False),
    ):
        simulated = account.ask("SimulateAccess", Principal=user.principal, ActionName=action, Resource=resource)
        error = account.node.call(user, action, **fields).answer.error
        assert (simulated["Allowed"], simulated.get("Message")) == (allowed, error and error.message)


def realistic(count):
    """Returns statements like those of real policies. Nineteen of them are 6 kB, the limit for a managed policy."""
    actions = ["kms:Encrypt", "kms:EnableKey", "kms:GenerateDataKey*", "kms:DescribeKey"]
    keys = [f"arn:aws:kms:us-east-1:{OWNER}:key/1234abcd-12ab-34cd-56ef-1234567890ab", f"arn:aws:kms:*:{OWNER}:key/*"]
    condition = {"StringEquals": {"kms:EncryptionContext:a": "b"}}
    return [allow(actions, Sid=f"s{number}", Resource=keys, Condition=condition) for number in range(count)]


def test_large_principals_work_and_the_cost_of_their_policies_is_bounded(account):
    name, user = account.user()
    for _ in range(10):
        account.ask("iam:AttachUserPolicy", UserName=name, PolicyArn=account.managed(*realistic(12)))
    of_groups = [account.managed(*realistic(2)) for _ in range(50)]
    for first in range(0, 50, 5):
        account.group(name, *of_groups[first : first + 5])
    boundary = account.managed(*realistic(18), allow("kms:*"))
    account.ask("iam:PutUserPermissionsBoundary", UserName=name, PermissionsBoundary=boundary)
    account.rewrite(of_groups[-1], allow("kms:*"))
    assert not account.denial(user)
    for arn in of_groups[:-1]:
        account.rewrite(arn, *realistic(19))
    assert "too complex together" in account.denial(user)


@pytest.mark.parametrize("is_root", [False, True])
def test_a_session_token_has_the_callers_permissions_except_for_iam(account, node, is_root):
    caller = node.operator if is_root else account.user(allow("*"))[1]
    got = node.call(caller, "sts:GetSessionToken")
    session = account.holder(got)
    lifetime = got.response["Credentials"]["Expiration"] - now(node) / SECOND
    assert round(lifetime / 3_600) == (1 if is_root else 12)
    assert node.ask(session, "sts:GetCallerIdentity") == node.ask(caller, "sts:GetCallerIdentity")
    assert not account.denial(session)
    for operation, fields in {
        "iam:ListUsers": {},
        "iam:CreateUser": {"UserName": "other"},
        "iam:CreateAccessKey": {"UserName": "admin"},
        "sts:GetSessionToken": {},
        "ListAccessKeys": {},
    }.items():
        assert node.call(session, operation, **fields).code == DENIED, operation


@pytest.mark.parametrize("is_root", [False, True])
def test_a_session_token_is_listed_and_can_be_revoked(account, node, is_root):
    def listed():
        pages = [account.ask("ListRoleSessions")]
        while "NextMarker" in pages[-1]:
            pages.append(account.ask("ListRoleSessions", Marker=pages[-1]["NextMarker"]))
        return {one["AccessKeyId"]: one for page in pages for one in page["Sessions"]}

    caller = node.operator if is_root else account.user()[1]
    session, spared = (account.holder(node.call(caller, "sts:GetSessionToken")) for _ in range(2))
    named = {"AccessKeyId": session.access_key_id}
    assert listed()[session.access_key_id]["StartedBy"] == caller.principal
    _, only_roles = account.user(allow("iam:*", Resource=f"arn:aws:iam::{OWNER}:role/*"))
    assert node.call(only_roles, "RevokeRoleSessions", **named).code == DENIED
    assert node.call(node.root(GUEST), "RevokeRoleSessions", **named).code == "NoSuchEntityException"
    assert node.ask(node.admin(OWNER), "RevokeRoleSessions", **named)["UserArn"] == caller.principal
    assert [node.call(one, "sts:GetCallerIdentity").code for one in (session, spared, caller)] == [INVALID, "", ""]
    assert session.access_key_id not in listed()


def test_a_session_token_follows_its_user_and_is_revoked_with_its_access_key(account, node):
    name, user = account.user(allow("sts:*"), allow("kms:*", Condition={"StringLike": {"aws:username": "name*"}}))
    session = account.holder(node.call(user, "sts:GetSessionToken"))
    assert not account.denial(session)
    identity = node.call(session, "GenerateRandom", NumberOfBytes=1).records[OWNER]["userIdentity"]
    assert (identity["type"], identity["sessionContext"]["attributes"]["mfaAuthenticated"]) == ("IAMUser", "false")
    chained = account.session(account.role(allow("*"), MaxSessionDuration=7_200), session, DurationSeconds=7_200)
    account.ask("iam:UpdateUser", UserName=name, NewUserName=f"new-{name}")
    assert account.denial(session)
    identity = node.call(node.caller(session.access_key_id), "ListKeys").records[OWNER]["userIdentity"]
    assert identity["userName"] == f"new-{name}"
    account.ask("iam:UpdateAccessKey", UserName=f"new-{name}", AccessKeyId=user.access_key_id, Status="Inactive")
    for caller in (session, chained):
        assert node.call(caller, "sts:GetCallerIdentity").code == INVALID


def test_a_roots_session_token_is_revoked_with_its_access_key(account, node):
    access_key_id = node.ask(node.operator, "CreateAccessKey", Account=OWNER)["AccessKeyId"]
    session = account.holder(node.call(node.caller(access_key_id), "sts:GetSessionToken"))
    assert not account.denial(session)
    node.ask(node.operator, "DeactivateAccessKey", AccessKeyId=access_key_id)
    assert node.call(session, "Encrypt", KeyId=account.key, Plaintext=b"x").code == INVALID
    assert node.call(session, "EnableKey", KeyId=account.key).code == INVALID


@pytest.mark.parametrize("is_root", [False, True])
def test_a_node_rejects_an_expired_session_token_that_it_has_cached(account, node, monkeypatch, is_root):
    caller = account.root if is_root else account.user(allow("*"))[1]
    session = account.holder(node.call(caller, "sts:GetSessionToken", DurationSeconds=900))
    assert node.call(session, "Encrypt", KeyId=account.key, Plaintext=b"x").code == ""
    later = now(node) + 901 * SECOND
    monkeypatch.setattr(node.server.context.authoriser, "_now", lambda: later)
    assert node.call(session, "Encrypt", KeyId=account.key, Plaintext=b"x").code == "ExpiredTokenException"
