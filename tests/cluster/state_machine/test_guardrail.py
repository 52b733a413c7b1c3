"""The guardrail in `apply`: logins, the wording of its denials, its principals, and the officers' request."""

import json

import pytest
from msgspec.structs import replace

from keycluster.cluster.authorisation.guardrail_changes import guardrail_changes
from keycluster.cluster.authorisation.void_restrictions import check_guardrail_restrictions
from keycluster.cluster.crypto.approvals import request_id
from keycluster.cluster.raft.messages import EntryKind, encode_version
from keycluster.cluster.schema.accounts.guardrail import SetGuardrail, load_guardrail
from keycluster.cluster.schema.commands import PARAMS_HASH_BYTES
from keycluster.cluster.schema.iam.credentials import WebIdentity
from keycluster.cluster.schema.iam.oidc_providers import CreateProvider
from keycluster.cluster.schema.region.custody import SetQuorum, SubmitApprovals, load_requests
from keycluster.cluster.state_machine.custody import descriptions
from keycluster.cluster.wire.errors import MalformedPolicyDocumentException
from tests.support.context_on_memory import ACCOUNT, OTHER_ACCOUNT
from tests.support.identity_machine import IdentityMachine, trust_policy, web_trust_policy
from tests.support.officers import quorum_of, signatures
from tests.support.policy_region import allow, deny, policy
from tests.support.token_issuer import AUDIENCE, URL

LOGIN, ISSUER = "sts:AssumeRoleWithWebIdentity", URL.removeprefix("https://")
PROVIDER = f"arn:aws:iam::{ACCOUNT}:oidc-provider/{ISSUER}"
NAMED = "with an explicit deny in a guardrail"


def with_provider(version=8, trust=None):
    machine = IdentityMachine(version=version)
    machine.register_issuer()
    machine.ok(CreateProvider(URL, (AUDIENCE,), (), ()))
    machine.create_role("ci", trust_policy=trust or web_trust_policy(["ours/app", "theirs/app"]))
    return machine


def login_error(machine, subject):
    token = WebIdentity(URL, (("aud", (AUDIENCE,)), ("sub", (subject,))))
    error = machine.apply(machine.new_web_session("ci", web_identity=token), caller=machine.web_caller(token)).error()
    return error and error.message


@pytest.mark.parametrize(
    ("condition", "admitted", "admitted_in_7"),
    [
        (
            {"StringNotLikeIfExists": {f"{ISSUER}:sub": "ours/*"}, "Null": {f"{ISSUER}:sub": "false"}},
            "ours",
            "ours theirs",
        ),
        ({"StringEquals": {f"{ISSUER}:sub": "ours/app"}}, "theirs", "ours theirs"),
        ({"StringEquals": {f"{ISSUER}:aud": AUDIENCE}}, "", "ours theirs"),
        ({"StringEquals": {"aws:FederatedProvider": PROVIDER}}, "", "ours theirs"),
        ({"Null": {f"{ISSUER}:sub": "true"}}, "ours theirs", ""),
    ],
)
def test_a_tokens_claims_decide_its_login_from_version_8_on(condition, admitted, admitted_in_7):
    for version, expected in ((8, admitted), (7, admitted_in_7)):
        machine = with_provider(version)
        machine.ok(SetGuardrail(policy(deny(LOGIN, Condition=condition))))
        assert [name for name in ("ours", "theirs") if not login_error(machine, f"{name}/app")] == expected.split()


def test_an_old_trust_policy_keeps_its_meaning():
    trust = json.loads(web_trust_policy("ours/app"))
    trust["Statement"][0]["Condition"]["Null"] = {"aws:FederatedProvider": "true"}
    machine = with_provider(version=3, trust=json.dumps(trust))
    machine.apply_payload(encode_version(8), EntryKind.VERSION)
    machine.ok(SetGuardrail(policy(deny(LOGIN, Condition={"Null": {"aws:FederatedProvider": "true"}}))))
    assert not login_error(machine, "ours/app")


@pytest.mark.parametrize("version", [7, 8])
def test_a_denial_names_the_guardrail_to_no_caller_from_outside(version):
    machine = with_provider(version)
    alice = machine.traveller()
    for name, trusted in (("open", ACCOUNT), ("closed", OTHER_ACCOUNT)):
        machine.ok(machine.new_role(name, trust_policy=trust_policy({"AWS": trusted})), caller=machine.other)
    machine.ok(SetGuardrail(policy(deny("sts:*"))))

    def is_named():
        visits = (machine.new_session("", role_arn=f"arn:aws:iam::{OTHER_ACCOUNT}:role/{name}") for name in names)
        messages = [machine.refusal(visit, caller=alice)[1] for visit in visits]
        return [NAMED in text for text in (*messages, login_error(machine, "ours/app"), login_error(machine, "other"))]

    names = ("open", "closed", "missing")
    assert is_named() == [False] * 5


@pytest.mark.parametrize("everybody", ["*", {"AWS": "*"}, {"AWS": ["*"]}])
def test_a_statement_may_name_every_principal_and_is_stored_as_written(everybody):
    machine = IdentityMachine()
    text = policy(deny("kms:CreateKey", everybody, Condition={"NumericGreaterThan": {"aws:EpochTime": 1}}))
    machine.ok(SetGuardrail(text))
    assert load_guardrail(machine.state, machine.region).policy == text
    assert NAMED in machine.refusal(machine.new_create_key())[1]
    assert "should not specify a principal" in IdentityMachine(version=7).refusal(SetGuardrail(text))[1]


@pytest.mark.parametrize(
    "element", [{"Principal": {"AWS": ACCOUNT}}, {"NotPrincipal": "*"}, {"Principal": "*", "NotPrincipal": "*"}]
)
def test_no_statement_names_particular_principals(element):
    text = policy(deny("kms:Sign", "*"), deny("kms:Sign") | element)
    assert "Statement 2 names a principal" in IdentityMachine().refusal(SetGuardrail(text))[1]


@pytest.mark.parametrize("text", ["[]", "{", '{"Statement": [1]}', '{"Statement": {"Principal": "*"}}', "[" * 9_000])
def test_a_malformed_guardrail_is_refused(text):
    assert IdentityMachine().code(SetGuardrail(text)) == "MalformedPolicyDocumentException"


def test_one_error_names_all_unusable_actions():
    others = [f"s3:Get{number}*" for number in range(300)]
    text = policy(deny(["kms:*", *others], "*"), deny("kms:Sign"), deny(["sqs:*", "kms:Decrpyt", "kms:ReEncrypt"]))
    with pytest.raises(MalformedPolicyDocumentException) as refused:
        check_guardrail_restrictions(text)
    named = (*others, "Statement 3", "sqs:*", "did you mean kms:Decrypt?", "did you mean kms:ReEncrypt*?")
    assert [name for name in named if name not in refused.value.message] == []
    check_guardrail_restrictions(text, text)


def test_a_login_is_not_selected_by_its_callers_account():
    with pytest.raises(MalformedPolicyDocumentException, match="aws:ResourceAccount"):
        check_guardrail_restrictions(policy(deny(LOGIN, Condition={"StringEquals": {"aws:PrincipalAccount": ACCOUNT}})))
    for action, operator in (("sts:*", "StringEquals"), (LOGIN, "StringNotEquals"), (LOGIN, "StringEqualsIfExists")):
        check_guardrail_restrictions(policy(deny(action, Condition={operator: {"aws:PrincipalAccount": ACCOUNT}})))


def only(*accounts):
    return deny("kms:*", Sid="Only", Condition={"StringNotEquals": {"aws:PrincipalAccount": accounts}})


def test_the_changes_name_each_differing_value_and_ignore_the_layout():
    present = policy(deny("kms:Sign", Sid="Gone"), only(ACCOUNT, "111122223333"), deny(["iam:*", "sts:*"]))
    proposed = policy(deny(["sts:*", "iam:*"], "*"), only("111122223334", ACCOUNT), deny("kms:Verify"))
    kept, changed, value, added, removed = guardrail_changes(present, proposed)
    assert kept == "keep statement 1"
    assert changed.startswith('change statement 2 "Only"')
    assert value.endswith('aws:PrincipalAccount": remove "111122223333"; add "111122223334"')
    assert (added[:15], "kms:Verify" in added) == ("add statement 3", True)
    assert removed.startswith('remove the present statement 1 "Gone"')


def test_a_change_of_the_language_version_that_enables_variables_is_a_change():
    text = policy(only("${aws:ResourceAccount}"))
    assert next(guardrail_changes(text.replace("2012", "2008"), text)).startswith("change")


def request_for(machine, body, **how):
    wanted = machine.apply(body, **how).error().approval_request_id
    return next(one.request for one in load_requests(machine.state).values() if request_id(one.request) == wanted)


def approve(machine, body, **how):
    request = request_for(machine, body, **how)
    machine.ok(SubmitApprovals(request_id(request), signatures(request, "ab")))
    return request.challenges[0].command


def with_quorum(present, version=8):
    machine = IdentityMachine(version=version)
    machine.ok(SetGuardrail(present))
    approve(machine, SetQuorum(quorum_of()))
    machine.ok(SetQuorum(quorum_of()))
    return machine


def test_officers_see_the_changes_and_losses_and_later_losses_void_no_approval():
    machine, body = with_quorum(policy(only(ACCOUNT))), SetGuardrail(policy(only(OTHER_ACCOUNT)), "Ann loses all.")
    same_call = {"params_hash": bytes(PARAMS_HASH_BYTES)}
    signed = approve(machine, body, **same_call)
    assert f'remove "{ACCOUNT}"; add "{OTHER_ACCOUNT}"' in signed
    assert signed.endswith("\n  Ann loses all.")
    machine.ok(replace(body, losses="Ann and Bob lose all."), **same_call)
    assert "INCOMPLETE" in approve(machine, SetGuardrail(policy(only(ACCOUNT))))
    assert "remove the present statement 1" in approve(machine, SetGuardrail(None))


def test_an_approval_ends_if_the_present_guardrail_changes():
    machine, first = with_quorum(policy(deny("kms:Sign"))), SetGuardrail(policy(deny("kms:Verify")))
    approve(machine, first)
    approve(machine, second := SetGuardrail(policy(deny("kms:Encrypt"))))
    machine.ok(second)
    assert machine.code(first) == "ApprovalRequiredException"


def test_an_old_version_an_invalid_policy_and_huge_changes_are_described_whole(monkeypatch):
    def large(letter):
        return policy(deny("kms:Sign", Condition={"StringEquals": {"aws:ResourceTag/" + "t" * 100: letter * 32_000}}))

    monkeypatch.setattr(descriptions, "_CHANGES_CHARACTERS_MAX", 90_000)
    for machine, text in (
        (with_quorum(policy(only(ACCOUNT)), version=7), policy(only(OTHER_ACCOUNT))),
        (with_quorum(None), policy(allow("kms:*"))),
        (with_quorum(None), "{"),
        (with_quorum(large("a")), large("b")),
    ):
        assert f"replace the guardrail with {json.dumps(text)}" in approve(machine, SetGuardrail(text))
