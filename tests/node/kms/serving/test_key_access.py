"""GetKeyAccess and PreviewKeyPolicy at a real node: their results agree with the calls that principals make."""

import json
import random
from collections import Counter

import pytest
from msgspec.structs import replace

from tests.support.full import FULL
from tests.support.node.kms.audit.audited_node import GUEST, OWNER, THIRD, audited_node
from tests.support.policy_region import allow, deny, policy

pytestmark = pytest.mark.slow

BATCHES, BATCH_SIZE = (20, 10) if FULL else (1, 6)
"""Each batch of policy sets gets a new node, because `audited_node` has a time limit."""
DENIED = "AccessDeniedException"
ADMIN = allow(["kms:PutKeyPolicy", "kms:GetKeyPolicy", "kms:ListGrants", "kms:CreateGrant"], OWNER)
ACTIONS = ("Encrypt", "GenerateDataKey", "DescribeKey", "ListResourceTags", "EnableKey")
REQUESTS = (({}, "192.0.2.1"), ({"team": "red"}, "198.51.100.1"), ({"team": "blue", "x": "y"}, "192.0.2.1"))
RED = {"StringEquals": {"kms:EncryptionContext:team": "red"}}
CONDITIONS = (
    RED,
    {"StringNotEquals": {"kms:EncryptionContext:team": "blue"}},
    {"StringEquals": {"kms:EncryptionContext:team": "${aws:PrincipalTag/team}"}},
    {"Null": {"kms:EncryptionContextKeys": "true"}},
    {"IpAddress": {"aws:SourceIp": "192.0.2.0/24"}},
    {"DateGreaterThan": {"aws:CurrentTime": "2020-01-01T00:00:00Z"}},
    {"StringEquals": {"aws:PrincipalTag/team": "red"}},
    {"StringEquals": {"aws:ResourceTag/team": "${aws:PrincipalTag/team}"}},
    {"StringEquals": {"kms:CallerAccount": [OWNER, THIRD]}},
    {"StringNotEquals": {"aws:PrincipalAccount": OWNER}},
    {"StringLike": {"kms:CallerAccount": "33*"}},
    {"ArnLike": {"aws:PrincipalArn": "arn:aws:iam::*:user/a*"}},
    {"StringLike": {"aws:userid": "*:named"}},
    {"StringEquals": {"aws:PrincipalType": "User"}},
    {"StringEquals": {"kms:ViaService": "objects.us-east-1.amazonaws.com"}},
    {"StringEquals": {"kms:KeySpec": "SYMMETRIC_DEFAULT"}, "NotIpAddress": {"aws:SourceIp": "192.0.2.0/24"}},
)
OF_ACCOUNTS = (
    {"StringNotEquals": {"aws:PrincipalAccount": ["${aws:ResourceAccount}", THIRD]}},
    {"StringNotEquals": {"aws:PrincipalAccount": "${aws:ResourceAccount}"}},
    {"ArnNotLike": {"aws:PrincipalArn": f"arn:aws:iam::{THIRD}:user/*"}},
    {"StringEquals": {"aws:ResourceAccount": GUEST}},
)


class World:
    """Users, a role with three sessions, and principals of two other accounts."""

    def __init__(self, node):
        self.node, self.root = node, node.root(OWNER)
        self.callers = [self.root, node.root(GUEST), node.admin(GUEST), node.nobody(GUEST), node.admin(THIRD)]
        self.policies = {
            name: self.ask("iam:CreatePolicy", PolicyName=name, PolicyDocument=policy(allow("*")))["Policy"]["Arn"]
            for name in ("shared", "boundary")
        }
        self.ask("iam:CreateGroup", GroupName="team")
        self.ask("iam:AttachGroupPolicy", GroupName="team", PolicyArn=self.policies["shared"])
        for name, team in (("alice", "red"), ("bob", "blue")):
            self.ask("iam:CreateUser", UserName=name, Tags=[{"Key": "team", "Value": team}])
            self.callers.append(node.caller(self.ask("iam:CreateAccessKey", UserName=name)["AccessKey"]["AccessKeyId"]))
        self.alice, self.bob = self.callers[-2:]
        self.ask("iam:AddUserToGroup", GroupName="team", UserName="alice")
        self.ask("iam:PutUserPermissionsBoundary", UserName="bob", PermissionsBoundary=self.policies["boundary"])
        trust = policy({"Effect": "Allow", "Principal": {"AWS": OWNER}, "Action": ["sts:AssumeRole", "sts:TagSession"]})
        self.role = self.ask("iam:CreateRole", RoleName="app", AssumeRolePolicyDocument=trust)["Role"]["Arn"]
        for name, tags in (("plain", {}), ("tagged", {"Tags": [{"Key": "team", "Value": "red"}]}), ("named", {})):
            begun = node.ask(node.admin(OWNER), "sts:AssumeRole", RoleArn=self.role, RoleSessionName=name, **tags)
            self.callers.append(node.caller(begun["Credentials"]["AccessKeyId"]))
        self.names = [one.principal for one in (*self.callers[:3], self.alice, self.bob, self.callers[-1])]
        self.names.append(self.role)

    def ask(self, operation, /, **fields):
        return self.node.ask(self.root, operation, **fields)

    def key(self, *statements):
        tags = [{"TagKey": "team", "TagValue": "red"}]
        return self.ask("CreateKey", Policy=policy(ADMIN, *statements), Tags=tags)["KeyMetadata"]["Arn"]

    def clear(self):
        self.set_policies(lambda: policy(allow("kms:Sign")))

    def set_policies(self, document):
        for name in ("alice", "bob"):
            self.ask("iam:PutUserPolicy", UserName=name, PolicyName="own", PolicyDocument=document())
        self.ask("iam:PutRolePolicy", RoleName="app", PolicyName="own", PolicyDocument=document())
        for arn in self.policies.values():
            self.ask("iam:CreatePolicyVersion", PolicyArn=arn, PolicyDocument=document(), SetAsDefault=True)
            for version in self.ask("iam:ListPolicyVersions", PolicyArn=arn)["Versions"]:
                if not version.get("IsDefaultVersion"):
                    self.ask("iam:DeletePolicyVersion", PolicyArn=arn, VersionId=version["VersionId"])

    def entries(self, operation, field, **fields):
        """Returns the entries of all pages by principal and action."""
        found = {}
        while True:
            page = self.ask(operation, **fields)
            for row in page.get(field, ()):
                for entry in row["Access"]:
                    for action in entry["Actions"]:
                        assert (row["Principal"], action[4:]) not in found
                        found[row["Principal"], action[4:]] = entry
            if "NextMarker" not in page:
                return found
            fields["Marker"] = page["NextMarker"]

    def matrix(self, key):
        entries = self.entries("GetKeyAccess", "Principals", KeyId=key, IncludeDenied=True)
        return {at: entry["Decision"] for at, entry in entries.items()}

    def cell(self, matrix, caller, action):
        """Returns the access in the most specific row that stands for the caller."""
        rows = [caller.principal, self.role if "assumed-role" in caller.principal else ""]
        if caller.account != OWNER:
            rows += [f"arn:aws:iam::{caller.account}:root", "*"]
        return next((matrix[row, action]["Access"] for row in rows if (row, action) in matrix), "denied")

    def may(self, caller, action, key, context, source):
        fields = {"Encrypt": {"Plaintext": b"x"}, "GenerateDataKey": {"KeySpec": "AES_256"}}.get(action, {})
        if fields and context:
            fields["EncryptionContext"] = context
        code = self.node.call(replace(caller, source=source), action, KeyId=key, **fields).code
        assert code in ("", DENIED)
        return not code


@pytest.fixture(scope="module")
def world(tmp_path_factory):
    with audited_node(tmp_path_factory.mktemp("region")) as node:
        yield World(node)


def random_statement(draw, names=()):
    actions = draw.sample([f"kms:{name}" for name in (*ACTIONS, "En*", "*Key", "*e*Key")], draw.randint(1, 4))
    statement = (deny if draw.random() < 0.25 else allow)(actions)
    if statement["Effect"] == "Allow" and draw.random() < 0.2:
        statement["NotAction"] = statement.pop("Action")
    if draw.random() < 0.55:
        statement["Condition"] = draw.choice(CONDITIONS)
    if names:
        element = "NotPrincipal" if statement["Effect"] == "Deny" and draw.random() < 0.2 else "Principal"
        statement[element] = {"AWS": draw.sample([*names, names[0], "*"], draw.randint(1, 3))}
    elif draw.random() < 0.2:
        statement["Resource"] = draw.choice(["arn:aws:kms:*:*:key/*", "arn:aws:kms:*:*:key/none"])
    return statement


@pytest.fixture
def new_world(tmp_path):
    with audited_node(tmp_path) as node:
        yield World(node)


def random_guardrail(draw):
    """It spares the calls that set up and analyse the keys."""
    actions = [f"kms:{name}" for name in ACTIONS]
    statements = [deny(draw.sample(actions, 2), Condition=one) for one in draw.sample([*CONDITIONS, *OF_ACCOUNTS], 3)]
    if draw.random() < 0.3:
        statements.append(deny(draw.choice(actions), Resource=f"arn:aws:kms:*:{draw.choice([OWNER, GUEST])}:key/*"))
    return policy(*statements)


@pytest.mark.parametrize("has_guardrail", [False, True])
@pytest.mark.parametrize("batch", range(BATCHES))
def test_the_matrix_and_the_preview_agree_with_real_calls(new_world, batch, has_guardrail):
    world, counts = new_world, Counter()
    for seed in range(batch * BATCH_SIZE, (batch + 1) * BATCH_SIZE):
        draw = random.Random(seed)
        world.set_policies(lambda draw=draw: policy(*(random_statement(draw) for _ in range(draw.randint(1, 3)))))
        first, second = ([random_statement(draw, world.names) for _ in range(draw.randint(2, 6))] for _ in range(2))
        key, text = world.key(*first), policy(ADMIN, *second)
        for _ in range(draw.randint(0, 3)):
            kind = draw.choice(["", "EncryptionContextEquals", "EncryptionContextSubset"])
            fields = {"Constraints": {kind: {"team": draw.choice(["red", "blue"])}}} if kind else {}
            fields |= {"GranteePrincipal": draw.choice(world.names), "Operations": draw.sample(ACTIONS[:3], 2)}
            world.ask("CreateGrant", KeyId=key, **fields)
        if has_guardrail:
            world.node.ask(world.node.operator, "SetGuardrail", Policy=random_guardrail(draw))
        before, changes = world.matrix(key), world.entries("PreviewKeyPolicy", "Changes", KeyId=key, Policy=text)
        assert world.matrix(key) == before
        world.ask("PutKeyPolicy", KeyId=key, Policy=text)
        after = world.matrix(key)
        for at in before.keys() & after.keys():
            if at in changes:
                decision = changes[at]["Decision"]
                # Only the preview marks an allowed session whose own policies begin to count.
                is_limited = ["session's own policies" in one["Text"] for one in decision.get("Conditions", ())] == [
                    True
                ]
                assert ("allowed" if is_limited else decision["Access"]) == after[at]["Access"], (seed, at)
            elif at[0] != "*":  # It stands for other accounts in each policy.
                assert before[at]["Access"] == after[at]["Access"], (seed, at)
        assert all(one.get("Conditions") for one in after.values() if one["Access"] == "conditional"), seed
        for caller in world.callers:
            for action in ACTIONS:
                cell = world.cell(after, caller, action)
                # A denial of another account takes 20 ms, so those get one request.
                requests = REQUESTS if caller.account == OWNER else [draw.choice(REQUESTS)]
                for context, source in requests:
                    allowed = world.may(caller, action, key, context, source)
                    counts[cell, allowed] += 1
                    assert cell != ("denied" if allowed else "allowed"), (seed, caller.principal, action, context)
                if caller in (world.root, world.alice, world.bob):
                    simulated = world.ask(
                        "SimulateAccess", Principal=caller.principal, ActionName=f"kms:{action}", Resource=key
                    )
                    assert simulated["Allowed"] == world.may(caller, action, key, {}, caller.source), (seed, action)
    print(f"\n{BATCH_SIZE} policy sets, {counts.total()} calls by cell and outcome: {dict(counts)}")
    assert len(counts) == 4
    assert counts["conditional", True] + counts["conditional", False] < counts.total() / 2


def test_cells_name_their_statements_grants_and_conditions(world):
    world.clear()
    alice, bob = world.alice.principal, world.bob.principal
    outside = {"NotIpAddress": {"aws:SourceIp": "10.0.0.0/8"}, "StringEquals": {"aws:username": "alice"}}
    key = world.key(
        allow("kms:Encrypt", alice, Sid="Red", Condition=RED),
        deny("kms:Encrypt", "*", Condition=outside),
        allow("kms:DescribeKey", {"AWS": [bob, GUEST]}),
    )
    constraints = {"EncryptionContextSubset": {"a": "b"}}
    grant = world.ask("CreateGrant", KeyId=key, GranteePrincipal=alice, Operations=["Decrypt"], Constraints=constraints)
    matrix = world.matrix(key)
    assert [
        (one["Effect"], one["Text"], one["Statement"]["Number"]) for one in matrix[alice, "Encrypt"]["Conditions"]
    ] == [
        ("Allow", 'kms:EncryptionContext:team StringEquals "red"', 2),
        ("Deny", 'aws:SourceIp NotIpAddress "10.0.0.0/8"', 3),
    ]
    assert matrix[alice, "Decrypt"]["GrantId"] == grant["GrantId"]
    assert matrix[alice, "Decrypt"]["Conditions"][0]["Text"] == 'the encryption context includes {"a": "b"}'
    assert (matrix[bob, "DescribeKey"]["Access"], matrix[bob, "Encrypt"]["Access"]) == ("allowed", "denied")
    assert matrix[f"arn:aws:iam::{GUEST}:root", "DescribeKey"]["Access"] == "conditional"
    assert {row for row, _ in matrix if GUEST in row} == {f"arn:aws:iam::{GUEST}:root"}


def test_pages_of_any_size_give_the_same_matrix_until_the_policy_changes(world, monkeypatch):
    key = world.key(allow("kms:Encrypt", {"AWS": world.names[1:3]}, Condition=RED))
    world.ask("CreateGrant", KeyId=key, GranteePrincipal=world.callers[-1].principal, Operations=["Decrypt"])
    whole = world.matrix(key)
    monkeypatch.setattr("keycluster.cluster.authorisation.analysis.pages.PAGE_STEPS", 0)
    assert world.matrix(key) == whole
    page = world.ask("GetKeyAccess", KeyId=key, IncludeDenied=True)
    assert len(page["Principals"][0]["Access"][0]["Actions"]) == 1
    world.ask("PutKeyPolicy", KeyId=key, Policy=policy(ADMIN))
    assert (
        world.node.call(world.root, "GetKeyAccess", KeyId=key, Marker=page["NextMarker"]).code
        == "InvalidMarkerException"
    )


@pytest.mark.parametrize("operation", ["GetKeyAccess", "PreviewKeyPolicy"])
@pytest.mark.parametrize(("team", "code"), [("red", "AccessDeniedException"), ("blue", "")])
def test_a_deny_on_the_keys_tag_applies(world, operation, team, code):
    of_team = {"StringEquals": {"aws:ResourceTag/team": team}}
    world.set_policies(lambda: policy(allow("*"), deny(f"keycluster:{operation}", Condition=of_team)))
    key = world.key(allow("kms:*", f"arn:aws:iam::{OWNER}:root"))
    fields = {"Policy": policy(ADMIN)} if operation == "PreviewKeyPolicy" else {}
    assert world.node.call(world.alice, operation, KeyId=key, **fields).code == code


@pytest.mark.parametrize("operation", ["GetKeyAccess", "PreviewKeyPolicy"])
def test_only_an_identity_policy_gives_the_permission(world, operation):
    world.clear()
    key, closed = world.key(allow("*", {"AWS": [world.bob.principal, GUEST]})), world.key()
    fields = {"Policy": policy(ADMIN)} if operation == "PreviewKeyPolicy" else {}
    own = allow(f"keycluster:{operation}", Resource=[key, closed])
    world.set_policies(lambda: policy(allow(["kms:*", "iam:*"])))
    assert world.node.call(world.bob, operation, KeyId=key, **fields).code == DENIED
    world.set_policies(lambda: policy(own))
    assert not world.node.call(world.bob, operation, KeyId=key, **fields).code
    assert world.ask("SimulateAccess", Principal="user/bob", ActionName=own["Action"], Resource=key)["Allowed"]
    assert world.node.call(world.bob, operation, KeyId=closed, **fields).code == DENIED
    assert world.node.call(world.node.root(GUEST), operation, KeyId=key, **fields).code == DENIED


def test_the_preview_warns_of_the_lockout_that_saving_rejects(world):
    key, text = world.key(), policy(allow("kms:*", world.alice.principal))
    assert world.ask("PreviewKeyPolicy", KeyId=key, Policy=text)["LocksOutCaller"]
    assert world.node.call(world.root, "PutKeyPolicy", KeyId=key, Policy=text).code
    assert not world.ask("PreviewKeyPolicy", KeyId=key, Policy=policy(ADMIN)).get("LocksOutCaller")


def test_recorded_calls_are_decided_with_their_own_values(world):
    world.clear()
    key = world.key(allow("kms:Encrypt", world.alice.principal))
    text = policy(ADMIN, allow("kms:Encrypt", world.alice.principal, Condition=RED))
    call = {"Account": OWNER, "PrincipalId": world.alice.identity, "ActionName": "kms:Encrypt"}
    calls = [call | {"EncryptionContext": {"team": "red"}}, call | {"EncryptionContext": {}}, call]
    decided = world.ask("PreviewKeyPolicy", KeyId=key, Policy=text, Calls=calls)["Calls"]
    assert [one["Decision"]["Access"] for one in decided] == ["allowed", "denied", "conditional"]


@pytest.mark.parametrize(
    ("old", "new", "at"),
    [
        ('"Second",', '"Second",,', ",\n"),
        ('"Sid": "Second"', '"Sid": "a", "Sid": "b"', '"Sid": "b"'),
        ('"Deny"', '"deny"', '"Effect": "deny"'),
        ('"Sid": "Second"', '"Sids": "Second"', '"Sids"'),
        ("StringEquals", "StringEqual", '"StringEqual"'),
        ("kms:EncryptionContext:team", "aws:SourceVpce", '"aws:SourceVpce"'),
        (f'"{GUEST}"', f'"arn:aws:iam::{OWNER}:user/ghost"', '"arn:aws:iam'),
        (f'"{GUEST}"', '"ghost"', '"ghost"'),
        ("2012-10-17", "2013", '"Version"'),
        ("Second", "Sec\N{EN DASH}ond", "\N{EN DASH}"),
    ],
)
def test_errors_have_their_line_and_column(world, old, new, at):
    valid = policy(ADMIN, deny("kms:Decrypt", GUEST, Sid="Second", Condition=RED))
    text = json.dumps(json.loads(valid), indent=2).replace(old, new)
    error = world.ask("PreviewKeyPolicy", KeyId=world.key(), Policy=text)["Error"]
    assert text.splitlines(keepends=True)[error["Line"] - 1][error["Column"] - 1 :].startswith(at), error
