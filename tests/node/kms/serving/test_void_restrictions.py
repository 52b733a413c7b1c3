"""Safety rule 5: every request that stores a policy is refused if a new restriction in it can never apply."""

import json
import os
from contextlib import suppress

import botocore.session
import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st
from moto.iam.aws_managed_policies import aws_managed_policies_data

from keycluster.cluster.authorisation.action_names import intended_action
from keycluster.cluster.authorisation.void_restrictions import check_restrictions, void_restrictions
from keycluster.cluster.policies import PolicyKind
from keycluster.cluster.schema.accounts.guardrail import SetGuardrail
from keycluster.cluster.schema.commands import PARAMS_HASH_BYTES
from keycluster.cluster.schema.iam.inline_policies import PutUserPolicy
from keycluster.cluster.schema.keys.policies import PutKeyPolicy
from keycluster.cluster.schema.operation import Plane
from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.cluster.wire.errors import AccessDeniedException, KmsError, MalformedPolicyDocumentException
from keycluster.node.kms.serving.framework.operator_context import OperatorCall, OperatorContext
from keycluster.node.kms.serving.handlers import restrictions
from keycluster.node.kms.serving.registry import OPERATOR_HANDLERS, request_type
from keycluster.node.kms.serving.stored_restrictions import RestrictionMonitor
from keycluster.simulations.region.environment.helpers import SimHelpers
from tests.support.context_on_memory import ACCOUNT
from tests.support.identity_machine import web_trust_policy
from tests.support.policy_region import ROOT, PolicyRegion, allow, deny, policy
from tests.support.token_issuer import TokenIssuer

KEYS, ALIAS = "arn:aws:kms:*:*:key/*", "arn:aws:kms:*:*:alias/data"
ROLE, USER = f"arn:aws:iam::{ACCOUNT}:role/app", f"arn:aws:iam::{ACCOUNT}:user/ann"
MANAGED = f"arn:aws:iam::{ACCOUNT}:policy/shared"


def on(operator, key, *values):
    return {"Condition": {operator: {key: list(values)}}}


def all_but(**elements):
    return {"Effect": "Allow", **elements}


SLIPS = [
    *(deny(typed) for typed in ("kms:Encrpyt", "kms:Decrypt ", "kms:Sig", "ksm:Sign", "kns:Sign", "iam:GetUsers")),
    deny(["s3:GetObject", "kms:ReEncrpyt*"]),
    deny("kms:ReEncrypt"),
    deny(["kms:Decrypt", "kms:reencrypt"]),
    all_but(NotAction="kms:ReEncrypt", Resource="*"),
    deny("cloudtrail:DescribeTrail"),
    all_but(NotAction="kms:Decrpyt", Resource="*"),
    deny("kms:*", **on("StringEquals", "aws:PrincipalAccount", ACCOUNT, "acme")),
    deny("kms:*", **on("StringNotEqualsIfExists", "AWS:resourceaccount", "acme")),
    deny("*", **on("ForAnyValue:StringLike", "kms:CallerAccount", "acme-*")),
    deny("kms:*", **on("StringEquals", "aws:PrincipalAccount", 11122223333)),
    deny("kms:*", **on("ArnLike", "aws:PrincipalArn", "arn:aws:iam::acme:role/*")),
    allow("kms:*", **on("StringNotEquals", "aws:PrincipalAccount", "acme")),
    deny(["kms:Encrypt", "kms:Generate*"], Resource=ALIAS),
    deny("kms:Decrypt", Resource="arn:aws:kms:eu-1:111122223333:1234abcd-12ab-34cd-56ef-1234567890ab"),
    deny("kms:CreateKey", Resource=KEYS),
    deny("kms:*", Resource=["arn:aws:sqs:*", "arn:aws:s3:::bucket"]),
    deny("iam:AttachRolePolicy", Resource=MANAGED),
    deny("iam:*", Resource=KEYS),
    deny("sts:AssumeRole", Resource=f"arn:aws:sts::{ACCOUNT}:assumed-role/app/*"),
    all_but(Action="kms:Decrypt", NotResource=ALIAS),
]
SOUND = [
    *(deny(["kms:ReEncrypt", other]) for other in ("kms:ReEncryptFrom", "kms:ReEncryptTo", "kms:Re*")),
    deny(["kms:SomethingNew", "iam:UploadServerCertificate", "iam:Upload*", "s3:GetObjetc"]),
    deny(["fms:TagResource", "dms:TagResource"]),
    allow("kms:Encrpyt", Resource=ALIAS, **on("StringEquals", "aws:PrincipalAccount", "acme")),
    {"Effect": "Deny", "NotAction": "kms:Encrpyt", "Resource": ALIAS},
    {"Effect": "Deny", "Action": "kms:Encrypt", "NotResource": ALIAS},
    deny("kms:*", **on("StringNotEquals", "aws:ResourceAccount", "${aws:PrincipalAccount}", "aws", "anonymous")),
    deny("kms:*", **on("StringLike", "aws:PrincipalAccount", "1111*", "????22223333")),
    deny("kms:*", **on("ArnNotLike", "aws:PrincipalArn", "arn:aws:iam::*:role/acme", ROLE)),
    deny("kms:*", **on("Null", "aws:PrincipalAccount", "true")),
    deny("s3:*", **on("StringEquals", "aws:PrincipalAccount", "acme")),
    deny(["kms:Decrypt", "s3:GetObject"], Resource="arn:aws:s3:::bucket/*"),
    deny(["kms:Encrypt", "kms:DeleteAlias"], Resource=ALIAS),
    deny("kms:Encrypt", Resource=[ALIAS, KEYS]),
    *(deny("kms:Encrypt", Resource=f"arn:aws:kms:{rest}") for rest in ("*", "*:*:*", "*:*:k?y/*", "*:*:*/1234")),
    deny("kms:SomethingNew", Resource="arn:aws:kms:*:*:other/*"),
    deny("iam:*MFADevice", Resource="arn:aws:iam::*:mfa/${aws:username}"),
    deny("iam:ListRoles", Resource="arn:aws:iam::*:role/*"),
    deny("iam:GetUser", Resource=ROOT),
    deny("*", Resource=ALIAS),
]


@pytest.mark.parametrize("statement", SLIPS, ids=json.dumps)
def test_a_slip_is_refused(statement):
    with pytest.raises(MalformedPolicyDocumentException, match=r"^Statement 2, element"):
        check_restrictions(policy(allow("kms:*"), statement), PolicyKind.IDENTITY)


@pytest.mark.parametrize("statement", SOUND, ids=json.dumps)
def test_a_statement_that_may_be_meant_is_accepted(statement):
    PolicyRegion().user("ann", statement)  # The parser accepts it, so the check has really seen it.
    check_restrictions(policy(statement), PolicyKind.IDENTITY)


@pytest.mark.parametrize("action", ["*", "kms:*", "kms:DeleteAlias"])
def test_a_key_policy_decides_nothing_about_an_alias(action):
    with pytest.raises(MalformedPolicyDocumentException, match="element 'Resource'"):
        check_restrictions(policy(deny(action, "*", Resource=ALIAS)), PolicyKind.KEY)


def test_escapes_hide_no_slip():
    text = policy(deny("kms:Encrpyt")).replace("Deny", r"\u0044eny")
    assert void_restrictions(text, PolicyKind.IDENTITY)


@pytest.mark.slow
def test_no_policy_or_action_of_aws_is_refused():
    documents = {name: one["Document"] for name, one in json.loads(aws_managed_policies_data).items()}
    assert len(documents) > 1_000
    assert [name for name, one in documents.items() if void_restrictions(json.dumps(one), PolicyKind.IDENTITY)] == []
    session, actions = botocore.session.get_session(), set()
    for name in session.get_available_services():
        if len(name) <= 4 or name in ("cloudtrail", "taxsettings"):
            model = session.get_service_model(name)
            actions |= {f"{model.signing_name}:{operation}" for operation in model.operation_names}
    for statement in (each for one in documents.values() for each in listed(one["Statement"])):
        actions.update(listed(statement.get("Action", [])))
    starred = {f"{action[:end]}*" for action in actions if action[:3] in "kms iam sts" for end in range(4, len(action))}
    assert list(filter(intended_action, actions | starred)) == []


def listed(value):
    return value if isinstance(value, list) else [value]


JSON = st.recursive(
    st.sampled_from(["Deny", "Allow", "*", "kms:Encrpyt", "arn:aws:kms:", ALIAS, "", 1, None, True]),
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(st.sampled_from(["StringEquals", "AWS"]), inner),
    max_leaves=4,
)


@given(st.dictionaries(st.sampled_from(["Action", "NotAction", "Resource", "NotResource", "Condition"]), JSON))
def test_a_malformed_policy_is_left_to_the_parser(elements):
    with suppress(MalformedPolicyDocumentException):
        check_restrictions(policy(deny("kms:Sign") | elements), PolicyKind.IDENTITY)


# Every request with a policy.

KEY, IDENTITY, TRUST = PolicyKind.KEY, PolicyKind.IDENTITY, PolicyKind.TRUST
SESSION = {"role_arn": ROLE, "role_session_name": "s1"}
REQUESTS = {
    "CreateKey": (KEY, {}),
    "PutKeyPolicy": (KEY, {"key_id": "KEY"}),
    "PreviewKeyPolicy": (KEY, {"key_id": "KEY"}),
    "ReplicateKey": (KEY, {"key_id": "KEY", "replica_region": "eu-2"}),
    "iam:CreateRole": (TRUST, {"role_name": "new"}),
    "iam:UpdateAssumeRolePolicy": (TRUST, {"role_name": "app"}),
    "iam:PutUserPolicy": (IDENTITY, {"user_name": "ann", "policy_name": "own"}),
    "iam:PutRolePolicy": (IDENTITY, {"role_name": "app", "policy_name": "own"}),
    "iam:PutGroupPolicy": (IDENTITY, {"group_name": "team", "policy_name": "own"}),
    "iam:CreatePolicy": (IDENTITY, {"policy_name": "new"}),
    "iam:CreatePolicyVersion": (IDENTITY, {"policy_arn": MANAGED}),
    "sts:AssumeRole": (IDENTITY, SESSION),
    "sts:AssumeRoleWithWebIdentity": (IDENTITY, SESSION | {"role_arn": f"{ROLE}-pod", "web_identity_token": "TOKEN"}),
    "rolesanywhere:CreateProfile": (IDENTITY, {"name": "hosts", "role_arns": ()}),
    "rolesanywhere:UpdateProfile": (IDENTITY, {"profile_id": "PROFILE"}),
    "SimulateAccess": (IDENTITY, {"principal": ROLE, "action_name": "kms:ListKeys"}),
    "CreateAccount": (TRUST, {"name": "acme"}),
    "SetGuardrail": (IDENTITY, {}),
    "PreviewGuardrail": (IDENTITY, {}),
}
RECOVERIES = {"TakeBackKey"}
"""They bring back a policy that was stored."""
REPLACING = [
    name for name in REQUESTS if not name.startswith(("Create", "iam:Create", "sts:", "rolesanywhere:", "Simulate"))
]
REPLACING.append("iam:CreatePolicyVersion")
POLICY_FIELDS = {"policy", "policy_document", "assume_role_policy_document", "session_policy", "trust_policy"}


def policy_field(name):
    return next(iter(POLICY_FIELDS.intersection(request_type(OPERATIONS[name]).__struct_fields__)), None)


def document(name, *accounts, indent=None):
    """Returns a policy for the request, with a Deny for each of the accounts."""
    kind = REQUESTS[name][0]
    denies = [deny("kms:Sign", **on("StringEquals", "aws:PrincipalAccount", account)) for account in accounts]
    if kind is KEY:
        denies = [allow("kms:*", ROOT), *(one | {"Principal": "*"} for one in denies)]
    elif kind is TRUST:
        denies = [allow("", ROOT), *(one | {"Principal": {"AWS": ROOT}} for one in denies)]
        denies = [{k: v for k, v in one.items() if k != "Resource"} | {"Action": "sts:AssumeRole"} for one in denies]
    return json.dumps(json.loads(policy(*denies)), indent=indent)


class DenyScene(PolicyRegion):
    """Has a policy of each kind with a Deny for `account`, as an earlier release would have stored it."""

    def __init__(self, account):
        super().__init__()
        self.ann, self.traveller, issuer = self.user("ann"), self.identities.traveller(), TokenIssuer("EdDSA")
        self.identities.register_issuer()
        self.identities.create_role("app-pod", trust_policy=web_trust_policy())
        self.values = {"TOKEN": issuer.token(issuer.claims(self.machine.time))}
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(restrictions, "may_restrict", lambda _: False)
            self.key_arn = self.send("CreateKey", document("CreateKey", account), multi_region=True).key_metadata.arn
            self.values["KEY"] = self.key_arn
            self.send("iam:CreateRole", document("iam:CreateRole", account), role_name="app")
            self.send("iam:CreatePolicy", document("iam:CreatePolicy", account), policy_name="shared")
            profile = self.send("rolesanywhere:CreateProfile", document("rolesanywhere:CreateProfile", account)).profile
            self.values["PROFILE"] = profile.profile_id
            self.write("iam:CreateGroup", request_type(OPERATIONS["iam:CreateGroup"])(group_name="team"))
            for name in ("iam:PutUserPolicy", "iam:PutRolePolicy", "iam:PutGroupPolicy"):
                self.send(name, document(name, account))
        self.change(SetGuardrail(document("SetGuardrail", account)))

    def send(self, name, text, caller=None, **fields):
        operation, fields = OPERATIONS[name], REQUESTS[name][1] | fields | {policy_field(name): text}
        request = request_type(operation)(**{k: self.values.get(v, v) for k, v in fields.items()})
        if operation.plane is Plane.OPERATOR:
            call = OperatorCall(request, self.root, os.urandom(16), bytes(PARAMS_HASH_BYTES), self.machine.running_time)
            context = OperatorContext(self.context, "a", self.consensus, helpers=SimHelpers())
            return trio.run(OPERATOR_HANDLERS[name], context, call, clock=trio.testing.MockClock(autojump_threshold=0))
        if name == "sts:AssumeRoleWithWebIdentity":
            return self.body(name, request)
        caller = self.traveller if name == "sts:AssumeRole" else caller
        response = (self.write if operation.plane is Plane.WRITE else self.read)(name, request, caller=caller)
        if getattr(response, "error", None):
            raise MalformedPolicyDocumentException(response.error.message)
        return response

    def refusal(self, name, text, caller=None):
        """Returns the error of this rule, or ""."""
        try:
            self.send(name, text, caller)
        except KmsError as error:
            if isinstance(error, MalformedPolicyDocumentException):
                return error.message
            if name != "ReplicateKey":  # `apply` finds no link.
                raise
        return ""


def test_every_request_with_a_policy_is_listed():
    assert set(filter(policy_field, OPERATIONS)) == REQUESTS.keys() | RECOVERIES


@pytest.mark.parametrize("indent", [None, 40], ids=["short", "long"])
@pytest.mark.parametrize("name", REQUESTS)
def test_every_request_refuses_a_slip_and_changes_nothing(name, indent):
    scene = DenyScene("111122223333")
    before = scene.machine.state.applied_index
    assert '"acme" is not an account id' in scene.refusal(name, document(name, "acme", indent=indent))
    assert scene.machine.state.applied_index == before
    assert scene.refusal(name, document(name, "444455556666")) == ""


@pytest.mark.parametrize("name", REPLACING)
def test_only_an_unchanged_statement_may_stay(name):
    scene = DenyScene("acme")
    assert '"other" is not' in scene.refusal(name, document(name, "acme", "other"))
    rewritten = document(name, "444455556666", "acme", indent=60).replace('"kms:Sign"', '["kms:Sign"]')
    assert scene.refusal(name, rewritten) == ""


@pytest.mark.parametrize("name", [name for name in REPLACING if not name.endswith("Guardrail")])
def test_a_stranger_cannot_test_for_a_stored_statement(name):
    scene = DenyScene("acme")
    for account in ("acme", "other"):
        with pytest.raises(AccessDeniedException):
            scene.send(name, document(name, account), scene.ann)


async def test_stored_slips_are_named_until_they_are_corrected(autojump_clock, nursery):
    scene = await trio.to_thread.run_sync(DenyScene, "acme")
    long = document("PutKeyPolicy", "acme", indent=100)
    scene.change(PutKeyPolicy(scene.key_arn, long, True))
    monitor = RestrictionMonitor(scene.machine.state, SimHelpers())
    assert [one.kind for one in monitor.warnings()] == ["unchecked"]
    await nursery.start(monitor.run)

    async def named():
        monitor.invalidate(scene.machine.state.touched)
        await trio.sleep(60)
        return " ".join(one.text for one in monitor.warnings())

    found = await named()
    assert found.count("is not an account id") == 7
    assert all(name in found for name in (scene.key_arn, USER, ROLE, MANAGED, "group/team", "guardrail", "trust"))
    scene.machine.ok(PutUserPolicy("ann", "own", policy(deny("kms:Sign"))))
    assert USER not in await named()
    scene.machine.ok(PutUserPolicy("ann", "own", policy(deny("kms:Sing"))))
    assert "kms:Sing" in await named()
