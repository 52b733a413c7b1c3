"""Policies see whether credentials are temporary, and the subject and audience of the token behind a session."""

import pytest

from keycluster.cluster.raft.messages import EntryKind, encode_version
from keycluster.cluster.schema.iam.credentials import WebIdentity
from keycluster.cluster.schema.iam.inline_policies import PutRolePolicy
from keycluster.cluster.schema.iam.issuers import IssuerKey, RegisterIssuer
from keycluster.cluster.wire import access
from keycluster.cluster.wire import operations as wire
from keycluster.cluster.wire.errors import MalformedPolicyDocumentException
from tests.support.identity_machine import web_trust_policy
from tests.support.policy_region import ROOT, PolicyRegion, allow, deny, policy
from tests.support.token_issuer import AUDIENCE, URL

HOST, MFA = URL.removeprefix("https://"), "aws:MultiFactorAuthPresent"
OF_API = {"StringEquals": {f"{HOST}:sub": "api", f"{HOST}:aud": AUDIENCE}}


def pods(region, *statements):
    """Returns sessions with one ARN, for the subjects `api` and `job`."""
    machine, sessions = region.identities, []
    machine.register_issuer()
    machine.create_role("pods", trust_policy=web_trust_policy(["api", "job"]))
    region.change(PutRolePolicy("pods", "own", policy(*statements)))
    for subject in ("api", "job"):
        token = WebIdentity(URL, (("aud", (AUDIENCE,)), ("sub", (subject,))))
        body = machine.new_web_session("pods", web_identity=token)
        sessions.append(machine.caller_with(machine.made(body, caller=machine.web_caller(token))))
    region.hear()
    return sessions


def may(region, caller, key):
    """The request server, its cache, `apply` and a simulation must agree."""
    encrypt = wire.EncryptRequest(key_id=key, plaintext=b"x")
    decisions = {region.may(caller, request) for request in (encrypt, encrypt, wire.EnableKeyRequest(key_id=key))}
    who = caller.access_key_id if caller.access_key_id.startswith("ASIA") else caller.principal
    simulated = region.ask(access.SimulateAccessRequest(principal=who, action_name="kms:Encrypt", resource=key))
    [decision] = decisions | {simulated.message is None}
    return decision


def reported(region, key, name):
    rows = region.ask(access.GetKeyAccessRequest(key_id=key)).principals
    found = (one for row in rows if row.principal.endswith(name) for one in row.access)
    return next((one.decision.access for one in found if "kms:Encrypt" in one.actions), access.DENIED)


@pytest.mark.parametrize(
    "statements",
    [
        [allow("kms:*", Condition=OF_API)],
        [allow("kms:*"), deny("kms:*", Condition={"StringNotEquals": {f"{HOST.upper()}:SUB": "api"}})],
        [allow("kms:*", Condition={"StringEquals": {"aws:ResourceTag/owner": f"${{{HOST}:sub}}"}})],
    ],
)
def test_sessions_of_one_role_differ_by_their_tokens_subject(statements):
    region = PolicyRegion()
    key, sessions = region.key(tags=(wire.Tag(tag_key="owner", tag_value="api"),)), pods(region, *statements)
    assert [may(region, session, key) for session in sessions] == [True, False]
    assert reported(region, key, "role/pods") == access.CONDITIONAL


def test_a_key_policy_sees_the_claims_only_under_their_issuer_and_not_in_a_chained_session():
    region = PolicyRegion()
    machine, (api, job) = region.identities, pods(region, allow("sts:AssumeRole"))
    machine.create_role("next")
    chained = machine.caller_with(machine.made(machine.new_session("next"), caller=api))
    key = region.key(allow("kms:*", ROOT), allow("kms:*", "*", Condition=OF_API))
    other = region.key(allow("kms:*", ROOT), allow("kms:*", "*", Condition={"StringEquals": {"a.example:sub": "api"}}))
    assert [may(region, caller, key) for caller in (api, job, chained, region.user("ann"))] == [True, *[False] * 3]
    assert not may(region, api, other)
    assert reported(region, key, "user/ann") == access.DENIED


@pytest.mark.parametrize("issuers", [("id.test/realms/prod", "id.test/realms/Prod"), ("oidc:8443/A", "oidc:8443/a")])
def test_issuers_that_differ_only_in_case_have_their_own_claims(issuers):
    region = PolicyRegion(version=3)  # It could register them.
    machine, sessions = region.identities, []
    for number, name in enumerate(issuers):
        url = f"https://{name}"
        machine.ok(RegisterIssuer(url, (AUDIENCE,), (IssuerKey("key", b"key"),)))
        machine.create_role(f"pod{number}", trust_policy=web_trust_policy(["api"]).replace(HOST, name))
        token = WebIdentity(url, (("aud", (AUDIENCE,)), ("sub", ("api",))))
        body = machine.new_web_session(f"pod{number}", web_identity=token)
        sessions.append(machine.caller_with(machine.made(body, caller=machine.web_caller(token))))
    region.machine.apply_payload(encode_version(4), EntryKind.VERSION)
    region.hear()
    for name in issuers:
        key = region.key(allow("kms:*", ROOT), allow("kms:*", "*", Condition={"StringEquals": {f"{name}:sub": "api"}}))
        assert [may(region, session, key) for session in sessions] == [name == each for each in issuers]


def test_a_simulation_of_a_role_takes_the_claims_as_conditions():
    region = PolicyRegion()
    key, _ = region.key(), pods(region, allow("kms:*", Condition={"StringEquals": {f"{HOST}:sub": "api"}}))
    for name, subject, is_allowed in ((HOST, "api", True), (HOST, "job", False), ("a.example", "api", False)):
        given = (access.ConditionKeyValues(name=f"{name}:sub", values=(subject,)),)
        asked = access.SimulateAccessRequest(
            principal="role/pods", action_name="kms:Encrypt", resource=key, conditions=given
        )
        assert (region.ask(asked).message is None) is is_allowed


@pytest.mark.parametrize(("service", "is_allowed"), [("ec2.amazonaws.com", True), ("lambda.amazonaws.com", False)])
def test_passing_a_role_can_be_simulated(service, is_allowed):
    region = PolicyRegion()
    region.user("ann", allow("iam:PassRole", Condition={"StringEquals": {"iam:PassedToService": service}}))
    region.identities.create_role("web")
    region.hear()
    asked = access.SimulateAccessRequest(principal="user/ann", action_name="iam:PassRole", resource="role/web")
    assert (region.ask(asked).message is None) is is_allowed


@pytest.mark.parametrize("issuer", ["oidc", "saml", "ISSUER", URL, f"arn:aws:iam::123456789012:oidc-provider/{HOST}"])
def test_a_deny_on_the_claim_of_no_issuer_is_rejected(issuer):
    with pytest.raises(MalformedPolicyDocumentException):
        PolicyRegion().key(
            allow("kms:*", ROOT), deny("kms:Encrypt", "*", Condition={"Null": {f"{issuer}:sub": "true"}})
        )


@pytest.mark.parametrize("condition", [OF_API, {"Bool": {MFA: "false"}}])
def test_a_stored_allow_begins_to_match_when_the_version_rises(condition):
    region = PolicyRegion(version=3)
    key, (api, _) = region.key(), pods(region, allow("kms:*", Condition=condition))
    assert not may(region, api, key)
    region.machine.apply_payload(encode_version(4), EntryKind.VERSION)
    region.hear()
    assert may(region, api, key)


@pytest.mark.parametrize(
    ("statements", "expected", "report"),
    [
        ([allow("kms:*"), deny("kms:*", Condition={"BoolIfExists": {MFA: "false"}})], [False, False], access.DENIED),
        ([allow("kms:*"), deny("kms:*", Condition={"Bool": {MFA: "false"}})], [True, False], access.CONDITIONAL),
        ([allow("kms:*", Condition={"Bool": {MFA: "true"}})], [False, False], access.DENIED),
        ([allow("kms:*", Condition={"Null": {"aws:MultiFactorAuthAge": "true"}})], [True, True], access.ALLOWED),
    ],
)
def test_nobody_has_mfa(statements, expected, report):
    region = PolicyRegion()
    key, callers = region.key(), (region.user("ann", *statements), region.session("app", *statements))
    assert [may(region, caller, key) for caller in callers] == expected
    assert reported(region, key, "user/ann") == report
