"""A narrowed policy allows nothing that the restored or the later policy refuses. The real evaluator judges that."""

import itertools
import json

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from keycluster.cluster.policies import (
    AccessRequest,
    PolicyKind,
    as_service,
    compile_policy,
    root,
    session,
    user,
    web_identity,
)
from keycluster.cluster.policies.principals import ROLES_ANYWHERE
from keycluster.cluster.wire.errors import LimitExceededException, ValidationException
from keycluster.node.kms.serving.policy_narrowing.narrowing import NO_POLICY, BoundPolicy, Identity, Narrowing
from tests.support.certificate_authority import certificate_trust_policy
from tests.support.cluster.policies.context import decide, read_policy

ACCOUNT, OTHER = "111122223333", "444455556666"
ROOT, ALICE, ADMIN = (f"arn:aws:iam::{ACCOUNT}:{name}" for name in ("root", "user/alice", "role/admin"))
GUEST = f"arn:aws:iam::{OTHER}:user/guest"
PROVIDER, SERVICE = f"arn:aws:iam::{ACCOUNT}:oidc-provider/issuer.example.net", "objects.amazonaws.com"
KEYS = [f"arn:aws:kms:us-east-1:{account}:key/{name}" for account in (ACCOUNT, OTHER) for name in ("a1", "b1")]
IDS = {ALICE: "AIDAALICE", ADMIN: "AROAADMIN", GUEST: "AIDAGUEST"}
CALLERS = {
    "root": root(ACCOUNT),
    "alice": user(ALICE, IDS[ALICE]),
    "admin": session(ADMIN, IDS[ADMIN], "s1"),
    "guest": user(GUEST, IDS[GUEST]),
    "pod": web_identity(PROVIDER),
    "service": as_service(root(OTHER), SERVICE),
}
ACTIONS = {
    PolicyKind.KEY: ("kms:Encrypt", "kms:Decrypt", "kms:DescribeKey", "kms:PutKeyPolicy"),
    PolicyKind.IDENTITY: ("kms:Encrypt", "kms:Decrypt", "kms:DescribeKey"),
    PolicyKind.TRUST: ("sts:AssumeRole", "sts:AssumeRoleWithWebIdentity", "sts:TagSession"),
}
CONTEXTS = [
    {},
    *(
        {"aws:SourceIp": (ip,), "aws:ResourceTag": (tag,)}
        for ip, tag in itertools.product(("10.0.0.1", "10.1.0.1"), ("red", "rose"))
    ),
]


def policy(*statements):
    return json.dumps({"Version": "2012-10-17", "Statement": statements})


def allow(action, principal=None, **elements):
    return {
        "Effect": "Allow",
        "Action": action,
        "Resource": "*",
        **({"Principal": {"AWS": principal}} if principal else {}),
        **elements,
    }


EVERYTHING = compile_policy(read_policy(policy(allow("*")), PolicyKind.IDENTITY), {})


def allowed(kind, text):
    """Requests that the policy allows, for callers with and without another policy that allows everything."""
    compiled = [compile_policy(read_policy(text, kind), IDS)] if text else []
    is_identity = kind is PolicyKind.IDENTITY
    requests = itertools.product(
        ["alice"] if is_identity else CALLERS,
        ACTIONS[kind],
        KEYS if is_identity else KEYS[:1],
        range(len(CONTEXTS)),
        (False, True),
    )

    def is_allowed(caller, action, resource, context, has_policy):
        question = AccessRequest(
            CALLERS[caller], action, resource, ACCOUNT, lambda key, _: CONTEXTS[context].get(key, ())
        )
        own = [EVERYTHING] if has_policy and caller not in ("pod", "service") else []
        if is_identity:
            return decide(question, resource_policy=None, identity_policies=[*compiled, *own]).allowed
        return decide(question, resource_policy=compiled[0], identity_policies=own).allowed

    return {request for request in requests if is_allowed(*request)}


def narrowing(kind, restored, later, *, deleted=(), lost=()):
    """The principals `deleted` of the restored policy, and `lost` of the later one, don't exist."""

    def bound(text, missing):
        return BoundPolicy(text, {arn: Identity(arn, IDS[arn]) for arn in IDS.keys() - missing})

    return Narrowing(kind, "aws", bound(restored, deleted), bound(later, lost), KEYS[0])


def narrow(kind, restored, later, **missing):
    narrowed = narrowing(kind, restored, later, **missing).narrow()
    return restored if narrowed is None else narrowed


def some(*values):
    return st.lists(st.sampled_from(values), min_size=1, max_size=2, unique=True)


CONDITIONS = st.fixed_dictionaries(
    {},
    optional={
        "IpAddress": st.fixed_dictionaries({"aws:SourceIp": some("10.0.0.0/8", "10.1.0.0/16", "10.0.0.0/16")}),
        "StringLike": st.fixed_dictionaries({"aws:ResourceTag/team": some("r*", "red", "*e")}),
        "StringNotEquals": st.fixed_dictionaries({"aws:ResourceTag/team": some("red", "rose", "blue")}),
    },
)


@st.composite
def statements(draw, kind):
    effect = draw(st.sampled_from(["Allow", "Allow", "Allow", "Deny"]))
    statement = {"Effect": effect, "Sid": draw(st.sampled_from(["", "A"])) if kind is PolicyKind.KEY else ""}
    principals = {"AWS": draw(some("*", ACCOUNT, ROOT, ALICE, ADMIN, GUEST, OTHER))}
    if kind is PolicyKind.TRUST:
        others = st.sampled_from([{}, {"Federated": PROVIDER}, {"Service": SERVICE}])
        return statement | {"Principal": principals | draw(others), "Action": draw(some(*ACTIONS[kind]))}
    if kind is PolicyKind.KEY:
        statement[draw(st.sampled_from(["Principal", "Principal" if effect == "Allow" else "NotPrincipal"]))] = (
            principals
        )
    statement[draw(st.sampled_from(["Action", "Action", "NotAction"]))] = draw(
        some("kms:*", "kms:De*", "kms:*crypt", "KMS:encrypt", "s3:*")
    )
    patterns = ("*", *KEYS, f"arn:aws:kms:*:{ACCOUNT}:key/*", "arn:aws:kms:*", "arn:aws:kms:*:*:key/a?")
    resources = draw(some(*patterns)) if kind is PolicyKind.IDENTITY else "*"
    statement[draw(st.sampled_from(["Resource", "Resource", "NotResource"]))] = resources
    return statement | {"Condition": draw(st.just({}) | CONDITIONS)}


@pytest.mark.slow
@pytest.mark.parametrize("kind", PolicyKind)
@settings(max_examples=120)
@given(data=st.data())
def test_the_result_allows_only_what_both_allow(kind, data):
    restored, later = (policy(*data.draw(st.lists(statements(kind), min_size=1, max_size=3))) for _ in range(2))
    narrowed = narrow(kind, restored, later)
    result, at_loss = allowed(kind, narrowed), allowed(kind, later)
    assert result <= at_loss
    gained = result - allowed(kind, restored)
    assert {action for _, action, *_ in gained} <= {"kms:PutKeyPolicy"}
    if any(request[1] == "kms:PutKeyPolicy" and request[3] == 0 for request in at_loss) and narrowed != restored:
        assert any(action == "kms:PutKeyPolicy" for _, action, *_ in result), "the replay locked the key"
    assert allowed(kind, narrow(kind, narrowed, later)) == result
    assert narrow(kind, restored, restored) == restored


@pytest.mark.parametrize(
    ("wide", "slim"),
    [
        (allow("kms:*"), allow(["kms:Encrypt", "kms:Decrypt"])),
        (allow("kms:*"), allow("kms:*", Resource=KEYS[0])),
        (allow("kms:*", Resource=f"arn:aws:kms:*:{ACCOUNT}:key/*"), allow("kms:*", Resource=KEYS[:1])),
        (allow("kms:*"), allow("kms:*", Condition={"IpAddress": {"aws:SourceIp": "10.1.0.0/16"}})),
        (
            allow("kms:*", Condition={"IpAddress": {"aws:SourceIp": "10.0.0.0/8"}}),
            allow("kms:*", Condition={"IpAddress": {"aws:SourceIp": "10.1.0.0/16"}}),
        ),
    ],
)
def test_a_usual_change_loses_nothing_that_both_allow(wide, slim):
    kind = PolicyKind.IDENTITY
    assert allowed(kind, policy(slim)) < allowed(kind, policy(wide))
    for restored, later in ((wide, slim), (slim, wide)):
        assert allowed(kind, narrow(kind, policy(restored), policy(later))) == allowed(kind, policy(slim))


def test_a_write_that_only_grants_changes_nothing():
    restored = policy(allow("kms:*", ACCOUNT))
    assert narrow(PolicyKind.KEY, restored, policy(allow("kms:*", ROOT), allow("kms:Decrypt", GUEST))) is restored
    assert narrow(PolicyKind.IDENTITY, NO_POLICY, policy(allow("kms:*"))) == NO_POLICY


@pytest.mark.parametrize("action", ["kms:Decrypt", "iam:PassRole", "cloudtrail:DescribeTrails"])
def test_a_deleted_policy_keeps_its_denials(action):
    denial = allow(action) | {"Effect": "Deny"}
    assert narrow(PolicyKind.IDENTITY, policy(allow("kms:*"), allow("s3:*")), NO_POLICY) == NO_POLICY
    assert json.loads(narrow(PolicyKind.IDENTITY, policy(allow("kms:*"), denial), NO_POLICY))["Statement"] == [denial]


@pytest.mark.parametrize("former", [ACCOUNT, ALICE])
def test_a_new_administrator_needs_an_identity_policy(former):
    narrowed = narrow(PolicyKind.KEY, policy(allow("kms:*", former)), policy(allow("kms:*", ADMIN)))
    found = allowed(PolicyKind.KEY, narrowed)
    assert {(caller, has_policy) for caller, *_, has_policy in found} == {("admin", True)}
    actions = {action for _, action, *_ in found}
    assert actions == ({"kms:PutKeyPolicy"} if former == ALICE else set(ACTIONS[PolicyKind.KEY]))


def test_the_namesake_of_a_deleted_user_gets_nothing():
    restored = policy(allow("kms:*", ACCOUNT), allow("kms:Decrypt", [ALICE, GUEST]))
    later = policy(allow("kms:*", ACCOUNT), allow("kms:Decrypt", ALICE))
    assert ALICE not in narrow(PolicyKind.KEY, restored, later, deleted={ALICE})


def test_an_account_is_narrowed_to_a_user_and_not_to_its_name(monkeypatch):
    monkeypatch.setitem(CALLERS, "namesake", user(ALICE, "AIDAOTHER"))
    monkeypatch.setitem(CALLERS, "renamed", user(f"{ALICE}2", IDS[ALICE]))
    narrowed = narrow(PolicyKind.KEY, policy(allow("kms:*", ACCOUNT)), policy(allow("kms:*", ALICE)))
    assert {caller for caller, *_ in allowed(PolicyKind.KEY, narrowed)} == {"alice", "renamed"}


def test_a_key_whose_only_administrator_was_deleted_gets_the_later_one():
    narrowed = narrow(PolicyKind.KEY, policy(allow("kms:*", ALICE)), policy(allow("kms:*", ADMIN)), deleted={ALICE})
    assert {request[:2] for request in allowed(PolicyKind.KEY, narrowed)} == {("admin", "kms:PutKeyPolicy")}


def denying(**conditions):
    return allow("kms:*", "*", Effect="Deny", Condition=conditions)


@pytest.mark.parametrize("former", [ACCOUNT, ALICE])
@pytest.mark.parametrize(
    "others",
    [
        [],
        [allow("kms:*", ACCOUNT), allow("kms:*", Effect="Deny", NotPrincipal={"AWS": ADMIN})],
        [denying(ArnNotEquals={"aws:PrincipalArn": ADMIN})],
        [allow("kms:*", ACCOUNT), denying(StringNotLike={"aws:userId": f"AROA{'A' * 17}:*"})],
        [allow("kms:*", ACCOUNT), denying(StringNotEquals={"aws:ResourceTag/team": "${aws:username, 'x'}"})],
    ],
)
def test_only_an_operator_replaces_an_administrator_that_the_backup_lacks(former, others):
    later = policy(allow("kms:*", ADMIN), *others)
    narrowed = narrow(PolicyKind.KEY, policy(allow("kms:*", former)), later, lost={ADMIN})
    assert allowed(PolicyKind.KEY, narrowed) == set()
    locked = narrowing(PolicyKind.KEY, narrowed, later, lost={ADMIN})
    with pytest.raises(ValidationException, match="--root-manages a1"):
        locked.check_administrator()
    rescued = locked.with_root_as_administrator()
    found = {request[:2] for request in allowed(PolicyKind.KEY, rescued)}
    assert ("root", "kms:PutKeyPolicy") in found
    assert {caller for caller, _ in found} == {"root"}
    assert narrowing(PolicyKind.KEY, rescued, later).with_root_as_administrator() is None


FENCE = allow("kms:*", "*", Effect="Deny", Condition={"NotIpAddress": {"aws:SourceIp": "10.1.0.0/16"}})


def test_a_condition_that_binds_everybody_is_no_lockout():
    restored = policy(allow("kms:*", [ACCOUNT, GUEST]), FENCE, allow("kms:*", ALICE, Effect="Deny"))
    later = policy(allow("kms:*", [ACCOUNT, ADMIN]), FENCE)
    narrowed = narrow(PolicyKind.KEY, restored, later, lost={ADMIN})
    assert allowed(PolicyKind.KEY, narrowed) == allowed(PolicyKind.KEY, restored) & allowed(PolicyKind.KEY, later)


def test_a_removed_deny_that_may_always_apply_does_not_lock_the_key():
    restored = policy(allow("kms:*", ACCOUNT), denying(IpAddress={"aws:SourceIp": "10.0.0.0/8"}))
    narrowed = narrow(PolicyKind.KEY, restored, policy(allow("kms:*", ACCOUNT)))
    assert {action for _, action, _, context, _ in allowed(PolicyKind.KEY, narrowed) if context} == {"kms:PutKeyPolicy"}


def test_a_handover_under_a_protection_tag_is_reported():
    """The new administrator would have to remove the tag first, and the narrowed policy doesn't allow that."""
    protection = denying(StringEquals={"aws:ResourceTag/team": "red"}) | {"Action": "kms:PutKeyPolicy"}
    restored, later = (policy(allow("kms:*", who), protection) for who in (ALICE, ADMIN))
    with pytest.raises(ValidationException):
        narrowing(PolicyKind.KEY, narrow(PolicyKind.KEY, restored, later), later).check_administrator()
    narrowing(PolicyKind.KEY, later, later).check_administrator()
    with_tagger = policy(allow("kms:*", ADMIN), protection, allow("kms:UntagResource", ALICE))
    with pytest.raises(ValidationException):
        narrowing(PolicyKind.KEY, later, with_tagger, lost={ALICE}).check_administrator()


@pytest.mark.parametrize("key", ["aws:FederatedProvider", "aws:TokenIssueTime"])
def test_a_condition_on_the_kind_of_credential_is_reported(key):
    later = policy(allow("kms:*", [ALICE, ADMIN]), denying(Null={key: "true"}))
    narrowed = narrow(PolicyKind.KEY, policy(allow("kms:*", ALICE)), later)
    assert IDS[ADMIN] in narrowed
    with pytest.raises(ValidationException):
        narrowing(PolicyKind.KEY, narrowed, later).check_administrator()


def test_a_service_linked_role_is_no_administrator(monkeypatch):
    linked = f"arn:aws:iam::{ACCOUNT}:role/aws-service-role/{SERVICE}/AWSServiceRoleForObjects"
    monkeypatch.setitem(IDS, linked, "AROALINKED")
    narrowed = narrow(PolicyKind.KEY, *(policy(allow("kms:*", [who, linked])) for who in (ALICE, ADMIN)))
    assert {request[:2] for request in allowed(PolicyKind.KEY, narrowed)} == {("admin", "kms:PutKeyPolicy")}


def test_the_root_can_manage_a_key_whose_policy_is_full():
    full = policy(allow("kms:Decrypt", ALICE, Sid="x" * 32_500))
    with pytest.raises(ValidationException, match="is discarded"):
        narrowing(PolicyKind.KEY, full, policy(allow("kms:*", ADMIN)), lost={ADMIN}).check_administrator()
    rescued = narrowing(PolicyKind.KEY, full, full).with_root_as_administrator()
    assert {request[:2] for request in allowed(PolicyKind.KEY, rescued)} == {("root", "kms:PutKeyPolicy")}


def test_a_condition_of_all_administrators_is_no_lockout():
    inside = {"IpAddress": {"aws:SourceIp": "10.1.0.0/16"}}
    restored, later = (policy(allow("kms:*", who, Condition=inside)) for who in (ALICE, [ALICE, ADMIN]))
    assert narrow(PolicyKind.KEY, restored, later) == restored
    assert narrowing(PolicyKind.KEY, restored, later, lost={ADMIN}).check_administrator() is None


def test_an_account_is_narrowed_to_a_session(monkeypatch):
    arn = f"arn:aws:sts::{ACCOUNT}:assumed-role/admin/s1"
    monkeypatch.setitem(IDS, arn, IDS[ADMIN])
    monkeypatch.setitem(CALLERS, "other", session(ADMIN, IDS[ADMIN], "s2"))
    narrowed = narrow(PolicyKind.KEY, policy(allow("kms:*", ACCOUNT)), policy(allow("kms:*", arn)))
    assert {caller for caller, *_ in allowed(PolicyKind.KEY, narrowed)} == {"admin"}


def test_policies_that_cannot_be_combined_are_refused():
    def denials(first):
        resources = [f"{KEYS[0]}{'x' * 200}{number}" for number in range(first, first + 80)]
        return policy({"Effect": "Deny", "Action": "kms:*", "Resource": resources})

    with pytest.raises(LimitExceededException, match="can't be combined"):
        narrow(PolicyKind.IDENTITY, denials(0), denials(100))


def test_a_literal_does_not_become_a_variable(monkeypatch):
    monkeypatch.setitem(CONTEXTS[1], "aws:ResourceTag", ("${aws:userid}",))
    literal = {"StringEquals": {"aws:ResourceTag/team": "${aws:userid}"}}
    restored = json.dumps({"Statement": allow("kms:*crypt", ACCOUNT, Condition=literal)})
    narrowed = narrow(PolicyKind.KEY, restored, policy(allow("kms:Encrypt", ACCOUNT)))
    assert {(request[1], request[3]) for request in allowed(PolicyKind.KEY, narrowed)} == {("kms:Encrypt", 1)}


def test_a_session_is_no_certain_administrator(monkeypatch):
    """Its ARN lacks the path of its role, which a Deny may test."""
    arn = f"arn:aws:sts::{ACCOUNT}:assumed-role/admin/s1"
    monkeypatch.setitem(IDS, arn, IDS[ADMIN])
    text = policy(allow("kms:*", [arn, ALICE]), denying(ArnLike={"aws:PrincipalArn": "arn:aws:iam::*:role/ops/*"}))
    with pytest.raises(ValidationException):
        narrowing(PolicyKind.KEY, text, text, deleted={ALICE}, lost={ALICE}).check_administrator()


def test_a_name_that_cannot_exist_is_no_administrator():
    def check(operator):
        by_name = allow("kms:*", ACCOUNT, Condition={operator: {"aws:PrincipalArn": f"{ADMIN}-*"}})
        later = policy(by_name, allow("kms:*", ALICE))
        narrowing(PolicyKind.KEY, policy(by_name), later, lost={ALICE}).check_administrator()

    check("ArnLike")
    with pytest.raises(ValidationException):
        check("StringEquals")


def test_tagging_a_session_is_revoked_like_any_other_action():
    def trusting(*actions):
        return policy(*({"Effect": "Allow", "Principal": {"AWS": ACCOUNT}, "Action": action} for action in actions))

    narrowed = narrow(PolicyKind.TRUST, trusting("sts:AssumeRole", "sts:TagSession"), trusting("sts:AssumeRole"))
    assert "sts:AssumeRole" in narrowed
    assert "sts:TagSession" not in narrowed


def test_other_services_and_unknown_keys_do_not_stop_a_revocation():
    kept = (
        allow("kms:Decrypt", Condition={"StringEquals": {"aws:SourceVpce": "vpce-1"}}),
        allow("s3:*", Effect="Deny", Condition={"Null": {"s3:prefix": "true"}}),
    )
    narrowed = narrow(PolicyKind.IDENTITY, policy(allow("kms:Encrypt"), *kept), policy(*kept))
    assert "kms:Encrypt" not in narrowed
    assert "aws:SourceVpce" in narrowed


def test_a_trust_policy_for_certificates_keeps_its_common_anchors_and_actions():
    first, second, third = (f"arn:aws:rolesanywhere:us-east-1:{ACCOUNT}:trust-anchor/{sign * 36}" for sign in "abc")
    restored = certificate_trust_policy([first, second])
    wider = certificate_trust_policy([first, second, third])
    assert narrow(PolicyKind.TRUST, restored, wider) == restored
    [kept] = json.loads(narrow(PolicyKind.TRUST, restored, certificate_trust_policy(second)))["Statement"]
    assert [kept] == json.loads(certificate_trust_policy(second))["Statement"]
    without_identity = restored.replace(', "sts:SetSourceIdentity"', "")
    for pair in itertools.permutations((restored, without_identity)):
        assert "SetSourceIdentity" not in narrow(PolicyKind.TRUST, *pair)
    assert "NobodyIsAllowed" in narrow(
        PolicyKind.TRUST, restored, restored.replace('"Service"', '"AWS"').replace(ROLES_ANYWHERE, "*")
    )


def test_an_identity_policy_loses_the_actions_and_resources_of_roles_anywhere():
    anchors = f"arn:aws:rolesanywhere:us-east-1:{ACCOUNT}:trust-anchor/*"
    later = allow(["rolesanywhere:GetTrustAnchor", "kms:Encrypt"], Resource=anchors)
    [kept] = json.loads(narrow(PolicyKind.IDENTITY, policy(allow("rolesanywhere:*")), policy(later)))["Statement"]
    assert kept == allow("rolesanywhere:GetTrustAnchor", Resource=anchors)
    denial = allow("rolesanywhere:DeleteCrl") | {"Effect": "Deny"}
    assert denial in json.loads(narrow(PolicyKind.IDENTITY, NO_POLICY, policy(denial)))["Statement"]
