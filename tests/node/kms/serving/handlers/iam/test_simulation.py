"""`SimulateAccess` decides as the real call would, and reveals nothing that the caller couldn't find out anyway."""

from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from keycluster.cluster.schema.commands import Caller
from keycluster.cluster.schema.iam.inline_policies import PutRolePolicy, PutUserPolicy
from keycluster.cluster.wire import access, iam
from keycluster.cluster.wire import operations as wire
from keycluster.cluster.wire.errors import AccessDeniedException, KmsError
from tests.support.context_on_memory import ACCOUNT, OTHER_ACCOUNT
from tests.support.full import FULL
from tests.support.node.kms.serving.statements import IDENTITY_STATEMENTS, KEY_STATEMENTS
from tests.support.policy_region import OTHER_ROOT, ROOT, PolicyRegion, allow, code_of, deny, from_address, policy
from tests.support.token_issuer import SUBJECT, URL, TokenIssuer

EXAMPLES = 1_000 if FULL else 40
CONTEXT = {"Team": "alice"}
REGION = PolicyRegion()
ALICE = REGION.user("alice")
APP = REGION.session("app")
CALLERS = (REGION.root, ALICE, APP)

Make = Callable[[str], Any]
REQUESTS: dict[str, tuple[Make, dict[str, Any]]] = {
    # The request, and the simulation's inputs other than key and action.
    "kms:Encrypt": (
        lambda key: wire.EncryptRequest(key_id=key, plaintext=b"x", encryption_context=CONTEXT),
        {"encryption_context": CONTEXT},
    ),
    "kms:GenerateDataKey": (lambda key: wire.GenerateDataKeyRequest(key_id=key, key_spec="AES_256"), {}),
    "kms:DescribeKey": (lambda key: wire.DescribeKeyRequest(key_id=key), {}),
    "kms:GetKeyPolicy": (lambda key: wire.GetKeyPolicyRequest(key_id=key), {}),
    "kms:ListGrants": (lambda key: wire.ListGrantsRequest(key_id=key), {}),
    "kms:TagResource": (
        lambda key: wire.TagResourceRequest(key_id=key, tags=(wire.Tag(tag_key="Stage", tag_value="test"),)),
        {"conditions": {"aws:RequestTag/Stage": ("test",), "aws:TagKeys": ("Stage",)}},
    ),
    "kms:CreateGrant": (
        lambda key: wire.CreateGrantRequest(key_id=key, grantee_principal=ALICE.principal, operations=("Encrypt",)),
        {"conditions": {"kms:GranteePrincipal": (ALICE.principal,), "kms:GrantOperations": ("Encrypt",)}},
    ),
    "kms:PutKeyPolicy": (
        lambda key: wire.PutKeyPolicyRequest(key_id=key, policy=policy(allow("kms:*", ROOT))),
        {},
    ),
    "kms:EnableKeyRotation": (lambda key: wire.EnableKeyRotationRequest(key_id=key), {}),
    "kms:EnableKey": (lambda key: wire.EnableKeyRequest(key_id=key), {}),
    "kms:ScheduleKeyDeletion": (lambda key: wire.ScheduleKeyDeletionRequest(key_id=key), {}),
}
KMS_CONDITIONS: tuple[dict[str, Any], ...] = (
    {"StringEquals": {"kms:EncryptionContext:team": "alice"}},
    {"ForAllValues:StringEquals": {"kms:EncryptionContextKeys": ["Team"]}},
    {"NumericLessThan": {"kms:ScheduleKeyDeletionPendingWindowInDays": "30"}},
    {"NumericEquals": {"kms:RotationPeriodInDays": "365"}},
    {"Bool": {"kms:BypassPolicyLockoutSafetyCheck": "false"}},
    {"ForAnyValue:StringEquals": {"kms:GrantOperations": ["Encrypt"]}},
    {"StringEquals": {"aws:RequestTag/Stage": "test"}},
    {"StringEquals": {"kms:EncryptionAlgorithm": "SYMMETRIC_DEFAULT"}},
)


def of_kms(statements: st.SearchStrategy[dict[str, Any]]) -> st.SearchStrategy[dict[str, Any]]:
    """Statements about all these actions, half of them with one of KMS's conditions."""
    actions = st.sampled_from(["kms:*", "kms:*", *REQUESTS])
    conditions = st.sampled_from([{}, *({"Condition": condition} for condition in KMS_CONDITIONS)])
    return st.builds(
        lambda one, action, condition: {**one, "Action": action, **condition}, statements, actions, conditions
    )


def refusal_of(request: Any, caller: Caller) -> str:
    """The text of the refusal if policies or grants refuse it. Any other fault comes later."""
    try:
        REGION.ask(request, caller)
    except AccessDeniedException as refused:
        return refused.message
    except KmsError:
        pass
    return ""


def simulated(
    region: PolicyRegion,
    principal: str,
    action: str,
    resource: str | None = None,
    *,
    asker: Caller | None = None,
    conditions: dict[str, tuple[str, ...]] | None = None,
    **members: Any,
) -> access.SimulateAccessResponse:
    said = tuple(access.ConditionKeyValues(name=name, values=values) for name, values in (conditions or {}).items())
    request = access.SimulateAccessRequest(
        principal=principal, action_name=action, resource=resource, conditions=said or None, **members
    )
    answer: access.SimulateAccessResponse = region.ask(request, asker)
    return answer


@pytest.mark.slow
@pytest.mark.timeout(600)  # The full number of examples takes two minutes on a slow machine.
@settings(max_examples=EXAMPLES, deadline=None)
@given(
    st.lists(of_kms(KEY_STATEMENTS), max_size=3),
    st.lists(of_kms(IDENTITY_STATEMENTS), min_size=1, max_size=3),
    st.sampled_from([None, {}, CONTEXT, {"Team": "bob"}]),
    st.sampled_from(["192.0.2.1", "198.51.100.1"]),
    st.booleans(),
)
def test_answer_is_the_calls_own(
    on_key: list[Any], own: list[Any], granted: dict[str, str] | None, source: str, secure: bool
) -> None:
    """Decision and message match for any policies and grant, for eleven actions by a root, a user and a role."""
    REGION.change(PutUserPolicy("alice", "own", policy(*own)))
    REGION.change(PutRolePolicy("app", "own", policy(*own)))
    key = REGION.key(*on_key, tags=(wire.Tag(tag_key="Team", tag_value="alice"),))
    if granted is not None:
        grant = wire.CreateGrantRequest(
            key_id=key,
            grantee_principal=ALICE.principal,
            operations=("Encrypt", "DescribeKey"),
            constraints=wire.GrantConstraints(encryption_context_subset=granted),
        )
        refusal_of(grant, REGION.root)
    for known in CALLERS:
        caller, asker = (from_address(one, source, secure=secure) for one in (known, REGION.root))
        for action, (request, said) in REQUESTS.items():
            answer = simulated(REGION, caller.principal, action, key, asker=asker, **said)
            refused = refusal_of(request(key), caller)
            assert (answer.allowed, answer.message or "") == (not refused, refused), (caller.principal, action)


def test_alias_and_second_key_count_as_in_the_call() -> None:
    """Conditions may ask by which alias a key is named, and whether ReEncrypt stays with one key."""
    region = PolicyRegion()
    by_alias = {"Condition": {"StringEquals": {"kms:RequestAlias": "alias/a"}}}
    to_another = {"Condition": {"Bool": {"kms:ReEncryptOnSameKey": "false"}}}
    user = region.user("user", allow("kms:Encrypt", **by_alias), allow("kms:ReEncrypt*", **to_another))
    first, second = region.key(), region.key()
    region.ask(wire.CreateAliasRequest(alias_name="alias/a", target_key_id=first))
    for key in ("alias/a", first):
        allowed = region.may(user, wire.EncryptRequest(key_id=key, plaintext=b"x"))
        assert simulated(region, "user/user", "kms:Encrypt", key).allowed is allowed is (key == "alias/a")
    blob = region.ask(wire.EncryptRequest(key_id=first, plaintext=b"x")).ciphertext_blob
    for key, same in ((second, "false"), (first, "true")):
        allowed = code_of(region.ask, wire.ReEncryptRequest(ciphertext_blob=blob, destination_key_id=key), user) == ""
        said = {"kms:ReEncryptOnSameKey": (same,)}
        answers = {
            simulated(region, "user/user", f"kms:ReEncrypt{way}", at, conditions=said).allowed
            for way, at in (("From", first), ("To", key))
        }
        assert answers == {allowed} == {key == second}


# Why.


@pytest.fixture(scope="module")
def region() -> PolicyRegion:
    region = PolicyRegion()
    region.user("shop", allow(["kms:Encrypt", "kms:Decrypt"], Sid="Use"), deny("kms:Decrypt", Sid="Never"))
    region.user("bob")
    region.session("app", allow("kms:*", Condition={"IpAddress": {"aws:SourceIp": "203.0.113.0/24"}}))
    return region


def test_the_deciding_statement_is_named(region: PolicyRegion) -> None:
    """The statement that allows or denies is identified by policy, position and Sid."""
    key = region.key()
    answer = simulated(region, "user/shop", "kms:Encrypt", key)
    assert (answer.allowed, answer.reason) == (True, "a statement allows it")
    use = access.Statement(policy_type="identity policy", policy_name="own", number=1, sid="Use")
    assert answer.statement == use
    answer = simulated(region, "user/shop", "kms:Decrypt", key)
    assert not answer.allowed
    assert (answer.statement.number, answer.statement.sid) == (2, "Never")
    assert answer.message.endswith("with an explicit deny in an identity-based policy")


def test_the_missing_statement_is_named(region: PolicyRegion) -> None:
    """The result names the policy that lacks it, and statements that would match under other conditions."""
    answer = simulated(region, "user/bob", "kms:Encrypt", region.key())
    assert (answer.allowed, answer.missing, answer.near_misses) == (False, "identity policy", ())
    closed = region.key(allow("kms:*", f"arn:aws:iam::{ACCOUNT}:user/shop"))
    assert simulated(region, "user/bob", "kms:Encrypt", closed).missing == "key policy"
    answer = simulated(region, "role/app", "kms:Encrypt", region.key())
    assert answer.missing == "identity policy"
    assert [(miss.policy_name, miss.number) for miss in answer.near_misses] == [("own", 1)]
    there = {"aws:SourceIp": ("203.0.113.7",)}
    assert simulated(region, "role/app", "kms:Encrypt", region.key(), conditions=there).allowed


def test_a_grant_is_named(region: PolicyRegion) -> None:
    """If no policy allows the call, the result gives the grant's id."""
    key = region.key()
    bob = f"arn:aws:iam::{ACCOUNT}:user/bob"
    made = region.ask(wire.CreateGrantRequest(key_id=key, grantee_principal=bob, operations=("Encrypt",)))
    answer = simulated(region, bob, "kms:Encrypt", key)
    assert (answer.allowed, answer.grant_id) == (True, made.grant_id)
    assert not simulated(region, bob, "kms:Decrypt", key).allowed


@pytest.mark.parametrize(
    ("action", "resource", "allowed"),
    [
        ("kms:CreateKey", None, True),
        ("kms:GenerateRandom", None, False),
        ("kms:CreateKey", "whatever", True),
        ("kms:ListRetirableGrants", "user/clerk", True),
        ("kms:ListRetirableGrants", "user/shop", False),
        ("kms:CreateAlias", "alias/team-a", True),
        ("kms:CreateAlias", f"arn:aws:kms:us-east-1:{ACCOUNT}:alias/team-a", True),
        ("kms:CreateAlias", "alias/other", False),
        ("iam:GetUser", "user/clerk", True),
        ("iam:GetUser", "user/shop", False),
        ("iam:ListUsers", None, True),
        ("iam:CreateRole", "role/new", False),
    ],
)
def test_actions_without_a_key(action: str, resource: str | None, allowed: bool) -> None:
    """Identity policies alone decide, on the ARN that the call would be about."""
    region = PolicyRegion()
    region.user("shop")
    region.user(
        "clerk",
        allow("kms:CreateKey", Condition={"StringEquals": {"kms:KeySpec": "SYMMETRIC_DEFAULT"}}),
        allow("kms:CreateAlias", Resource=f"arn:aws:kms:*:{ACCOUNT}:alias/team-*"),
        allow(["iam:GetUser", "kms:ListRetirableGrants"], Resource=f"arn:aws:iam::{ACCOUNT}:user/${{aws:username}}"),
        allow("iam:ListUsers", Resource=f"arn:aws:iam::{ACCOUNT}:user/"),
    )
    assert simulated(region, "user/clerk", action, resource).allowed is allowed


ON_USERS = f"arn:aws:iam::{ACCOUNT}:user/*"
OWN_POLICIES: tuple[tuple[dict[str, Any], ...], ...] = (
    (allow("*"),),
    (allow("iam:*"), deny("iam:CreateUser", Resource=f"{ON_USERS[:-1]}new")),
    (allow("kms:*"), deny("kms:CreateKey", Condition={"StringEquals": {"kms:KeyOrigin": "AWS_KMS"}})),
    (allow(["iam:Get*", "iam:List*"], Resource=ON_USERS),),
    (allow("iam:*", Resource=f"arn:aws:iam::{ACCOUNT}:role/app"),),
    (allow("*", Condition={"IpAddress": {"aws:SourceIp": "203.0.113.0/24"}}),),
    (deny("*"),),
)


def test_answer_is_the_calls_own_without_a_key() -> None:
    """Compares decisions and messages for seven identity policies and eleven KMS and IAM calls."""
    region = PolicyRegion()
    alice = region.user("alice")
    region.user("bob")
    region.session("app")
    calls: dict[tuple[str, str | None], Callable[[], Any]] = {
        ("kms:ListKeys", None): lambda: region.ask(wire.ListKeysRequest(), alice),
        ("kms:ListAliases", None): lambda: region.ask(wire.ListAliasesRequest(), alice),
        ("kms:GenerateRandom", None): lambda: region.ask(wire.GenerateRandomRequest(number_of_bytes=1), alice),
        ("kms:CreateKey", None): lambda: region.ask(wire.CreateKeyRequest(), alice),
        ("iam:ListUsers", None): lambda: region.read("iam:ListUsers", iam.ListUsersRequest(), caller=alice),
        ("iam:ListRoles", None): lambda: region.read("iam:ListRoles", iam.ListRolesRequest(), caller=alice),
        ("iam:GetUser", "user/bob"): lambda: region.read(
            "iam:GetUser", iam.GetUserRequest(user_name="bob"), caller=alice
        ),
        ("iam:GetUser", "user/no"): lambda: region.read(
            "iam:GetUser", iam.GetUserRequest(user_name="no"), caller=alice
        ),
        ("iam:GetRole", "role/app"): lambda: region.read(
            "iam:GetRole", iam.GetRoleRequest(role_name="app"), caller=alice
        ),
        ("iam:CreateUser", "user/new"): lambda: region.change(region.identities.new_user("new"), caller=alice),
        ("iam:PutUserPolicy", "user/bob"): lambda: region.change(
            PutUserPolicy("bob", "p", policy(allow("*"))), caller=alice
        ),
    }
    for own in OWN_POLICIES:
        region.change(PutUserPolicy("alice", "own", policy(*own)))
        for (action, resource), call in calls.items():
            answer = simulated(region, "user/alice", action, resource)
            refused = ""
            try:
                call()
            except AccessDeniedException as refusal:
                refused = refusal.message
            except KmsError:
                pass
            assert (answer.allowed, answer.message or "") == (not refused, refused), (action, own)


# Who may simulate, and the information they get.


def test_asking_needs_a_right_on_the_principal(region: PolicyRegion) -> None:
    """AWS's own. Without it nobody learns whether there is such a user; nobody asks about another account's."""
    helpdesk = region.user(
        "helpdesk", allow("iam:SimulatePrincipalPolicy", Resource=f"arn:aws:iam::{ACCOUNT}:user/shop")
    )
    key = region.key(allow("kms:*", ROOT, Sid="Everything"), deny("kms:Encrypt", "*", Sid="Frozen"))
    answer = simulated(region, "user/shop", "kms:Encrypt", key, asker=helpdesk)
    assert answer.message.endswith("with an explicit deny in a resource-based policy")  # As shop is told.
    assert answer.statement is None  # It is in a policy that the help desk may not read.
    assert simulated(region, "user/shop", "kms:Encrypt", key).statement.sid == "Frozen"
    for principal in ("user/bob", "user/nobody", "role/app", "root", f"arn:aws:iam::{OTHER_ACCOUNT}:user/carol"):
        with pytest.raises(AccessDeniedException, match="not authorized to perform: iam:SimulatePrincipalPolicy"):
            simulated(region, principal, "kms:Encrypt", key, asker=helpdesk)
    with pytest.raises(AccessDeniedException):
        simulated(region, OTHER_ROOT, "kms:Encrypt", key)
    assert code_of(simulated, region, "user/nobody", "kms:Encrypt", key) == "NoSuchEntityException"


def test_nothing_is_told_of_another_accounts_keys(region: PolicyRegion) -> None:
    """A missing key, an unshared key and a key whose policy denies access all give the same response."""
    mine = region.key(caller=region.other_root)
    denied = region.key(
        allow("kms:*", OTHER_ROOT), allow("kms:*", ROOT), deny("kms:Encrypt", ROOT), caller=region.other_root
    )
    nowhere = f"{mine[:-4]}ffff"
    answers = [simulated(region, "user/shop", "kms:Encrypt", key) for key in (mine, denied, nowhere)]
    shop = region.user_again("shop")
    for answer, key in zip(answers, (mine, denied, nowhere), strict=True):
        assert answer.resource == key
        assert answer.message == region.refusal(wire.EncryptRequest(key_id=key, plaintext=b"x"), shop)
    assert len({(a.allowed, a.reason, a.message, a.statement, a.missing, a.near_misses) for a in answers}) == 1
    shared = region.key(allow("kms:*", OTHER_ROOT), allow("kms:Encrypt", ROOT, Sid="Secret"), caller=region.other_root)
    answer = simulated(region, "root", "kms:Encrypt", shared)
    assert (answer.allowed, answer.statement) == (True, None)


# Bad input.


@pytest.mark.parametrize(
    ("conditions", "said"),
    [
        ({"aws:SourceVpce": ("vpce-1",)}, "never known"),
        ({"aws:MultiFactorAuthPresent": ("true",)}, "kind of credentials"),
        ({"s3:prefix": ("a",)}, "never known"),
        ({"aws:username": ("root",)}, "is determined by the principal"),
        ({"kms:ViaService": ("s3.us-east-1.amazonaws.com",)}, "same in all requests"),
        ({"kms:EncryptionContext:a": ("b",)}, "is determined by the encryption context"),
        ({"kms:KeySpec": ("RSA_2048",)}, "is determined by the key"),
        ({"aws:ResourceTag/Team": ("a",)}, "is determined by the key"),
        ({"kms:GrantOperations": ("Encrypt",)}, "No request for kms:Encrypt has"),
        ({"aws:SourceIp": ("nowhere",)}, "has the type IPAddress"),
        ({"aws:SecureTransport": ("perhaps",)}, "has the type Bool"),
        ({"aws:CurrentTime": ("soon",)}, "has the type Date"),
        ({"aws:SourceIp": ("192.0.2.1", "192.0.2.2")}, "has one value"),
        ({"aws:SourceIp": ("192.0.2.1",), "AWS:sourceip": ("192.0.2.1",)}, "given twice"),
    ],
)
def test_conditions_that_no_request_can_have(
    region: PolicyRegion, conditions: dict[str, tuple[str, ...]], said: str
) -> None:
    """The result would be meaningless."""
    with pytest.raises(KmsError, match=said) as refused:
        simulated(region, "user/shop", "kms:Encrypt", region.key(), conditions=conditions)
    assert refused.value.code == "ValidationException"


@pytest.mark.parametrize(
    ("principal", "action", "resource", "code"),
    [
        ("shop", "kms:Encrypt", "KEY", "ValidationException"),
        ("*", "kms:Encrypt", "KEY", "ValidationException"),
        ("arn:aws-cn:iam::123456789012:user/shop", "kms:Encrypt", "KEY", "ValidationException"),
        ("user/shop", "kms:Encrypt", None, "ValidationException"),
        ("user/shop", "kms:Encrypt", "no-key", "NotFoundException"),
        ("user/shop", "kms:Frobnicate", "KEY", "ValidationException"),
        ("user/shop", "s3:GetObject", None, "ValidationException"),
        ("user/shop", "kms:RetireGrant", "KEY", "ValidationException"),
        ("user/shop", "keycluster:RemoveNode", None, "ValidationException"),
        ("user/shop", "iam:GetUser", None, "ValidationException"),
        ("user/shop", "iam:GetUser", "nonsense", "ValidationException"),
    ],
)
def test_questions_without_an_answer(
    region: PolicyRegion, principal: str, action: str, resource: str | None, code: str
) -> None:
    """They are rejected instead of guessed."""
    resource = region.key() if resource == "KEY" else resource
    assert code_of(simulated, region, principal, action, resource) == code


def test_time_may_be_another(region: PolicyRegion) -> None:
    """Then it is so for every condition about time."""
    region.user("temp", allow("kms:*", Condition={"DateLessThan": {"aws:EpochTime": "2001-01-01T00:00:00Z"}}))
    key = region.key()
    assert not simulated(region, "user/temp", "kms:Encrypt", key).allowed
    then = {"aws:CurrentTime": ("2000-06-01T00:00:00Z",)}
    assert simulated(region, "user/temp", "kms:Encrypt", key, conditions=then).allowed


def test_users_with_a_path_are_found_by_their_names(region: PolicyRegion) -> None:
    """IAM's operations find them the same way. An ARN must include the path."""
    region.identities.ok(region.identities.new_user("deep", path="/teams/a/"))
    region.hear()
    found = simulated(region, "user/deep", "kms:ListKeys")
    assert found.principal == f"arn:aws:iam::{ACCOUNT}:user/teams/a/deep"
    assert simulated(region, "user/teams/a/deep", "kms:ListKeys").principal == found.principal
    without = f"arn:aws:iam::{ACCOUNT}:user/deep"
    assert code_of(simulated, region, without, "kms:ListKeys") == "NoSuchEntityException"


# Roles.


def test_roles_are_taken_as_the_answer_says() -> None:
    """Covers a user, a session and a root with nine trust policies. The error messages match too."""
    region = PolicyRegion()
    alice, bob = region.user("alice", allow("sts:AssumeRole")), region.user("bob")
    app = region.session("app", allow("sts:AssumeRole"))
    trusts: list[dict[str, Any]] = [
        allow("sts:AssumeRole", whom, **also)
        for whom in (ROOT, alice.principal, f"arn:aws:iam::{ACCOUNT}:role/app")
        for also in (
            {},
            {"Condition": {"StringEquals": {"sts:ExternalId": "7"}}},
            {"Condition": {"IpAddress": {"aws:SourceIp": "192.0.2.0/24"}}},
        )
    ]
    found = set()
    for number, trust in enumerate(trusts):
        document = {name: value for name, value in trust.items() if name != "Resource"}
        region.identities.ok(region.identities.new_role(f"r{number}", trust_policy=policy(document)))
        region.hear()
        for caller in (alice, bob, app, region.root):
            for external_id in ("", "7"):
                said = {"conditions": {"sts:ExternalId": (external_id,)}} if external_id else {}
                answer = simulated(region, caller.principal, "sts:AssumeRole", f"role/r{number}", **said)
                body = region.identities.new_session(f"r{number}", external_id=external_id)
                outcome = region.identities.apply(body, caller=caller)
                region.hear()
                assert (answer.allowed, answer.message or "") == (outcome.ok is not None, outcome.error_message)
                found.add((answer.allowed, answer.missing, len(answer.near_misses)))
    assert {(True, None, 0), (False, None, 0), (False, "trust policy", 1), (False, "identity policy", 0)} <= found


def test_bearer_of_a_token_learns_which_condition_fails() -> None:
    """A pod is told nothing but that it isn't authorised."""
    region, issuer = PolicyRegion(), TokenIssuer("EdDSA")
    region.identities.register_issuer()
    provider = {"Federated": f"arn:aws:iam::{ACCOUNT}:oidc-provider/{URL.removeprefix('https://')}"}
    trust = {
        "Sid": "Pods",
        "Effect": "Allow",
        "Principal": provider,
        "Action": "sts:AssumeRoleWithWebIdentity",
        "Condition": {"StringEquals": {f"{URL.removeprefix('https://')}:sub": SUBJECT}},
    }
    region.identities.ok(region.identities.new_role("api", trust_policy=policy(trust)))
    region.hear()

    def ask(role: str = "role/api", **claims: Any) -> access.SimulateAccessResponse:
        request = access.SimulateAccessRequest(
            web_identity_token=issuer.token(issuer.claims(region.machine.time, **claims)),
            action_name="sts:AssumeRoleWithWebIdentity",
            resource=role,
        )
        answer: access.SimulateAccessResponse = region.ask(request)
        return answer

    assert ask().allowed
    refused = ask(sub="system:serviceaccount:payments:other")
    assert (refused.allowed, refused.missing) == (False, "trust policy")
    assert refused.subject == "system:serviceaccount:payments:other"
    assert refused.message == "Not authorized to perform sts:AssumeRoleWithWebIdentity"
    assert [(miss.policy_type, miss.sid) for miss in refused.near_misses] == [("trust policy", "Pods")]
    assert code_of(ask, iss="https://nobody.test") == "InvalidIdentityTokenException"
    assert code_of(ask, exp=1) == "ExpiredTokenException"
    assert code_of(ask, role="role/nothing") == "NoSuchEntityException"


def test_token_and_principal_exclude_each_other(region: PolicyRegion) -> None:
    """Exactly one of them is required, and each only for its own action."""
    for members in (
        {},
        {"principal": "user/shop", "web_identity_token": "head.claims.signature"},
        {"principal": "user/shop", "action_name": "sts:AssumeRoleWithWebIdentity", "resource": "role/app"},
    ):
        request = access.SimulateAccessRequest(**{"action_name": "kms:ListKeys", **members})
        assert code_of(region.ask, request) == "ValidationException"
