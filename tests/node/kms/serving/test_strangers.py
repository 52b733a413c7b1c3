"""A stranger gets the same responses from two regions, in one of which the other account is empty."""

import json
import random
import re
from collections.abc import Iterator
from itertools import count
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from keycluster.cluster.schema.commands import Caller
from keycluster.cluster.schema.operation import Plane
from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.node.kms.serving.api.unsigned import anonymous_caller
from tests.support.certificate_authority import new_ca
from tests.support.identity_machine import trust_policy
from tests.support.node.kms.audit.audited_node import GUEST, OWNER, SOURCE, THIRD, AuditedNode, Call, arns, audited_node
from tests.support.node.kms.audit.calls import CA, CALLS, CERTIFICATE_LOGIN, ISSUER, AuditScene, signed_by
from tests.support.policy_region import allow, deny, policy
from tests.support.token_issuer import AUDIENCE, TokenIssuer, key_set

Regions = tuple[AuditedNode, AuditedNode]
WEB_IDENTITY = "sts:AssumeRoleWithWebIdentity"
ABOUT_THE_REGION = {"ListNodes", "iam:CreateServiceLinkedRole"}
ABOUT_THE_TRAIL = {"LookupEvents", "GetUsage", "VerifyTrail"}  # tests/node/kms/audit/test_lookup_service.py
CALLED = [
    name
    for name, operation in OPERATIONS.items()
    if operation.plane is not Plane.OPERATOR and operation.is_signed and name not in ABOUT_THE_REGION | ABOUT_THE_TRAIL
]
GENERATED = re.compile(r"A[A-Z]{3}[A-Z2-7]{16,17}|[0-9a-f]{8}-[0-9a-f-]{27}|[0-9a-f]{64}")
PROBES = [
    {operator: {key: value}}
    for key in ("aws:ResourceTag/customer", "iam:ResourceTag/customer")
    for operator, value in (("StringLike", "ac*"), ("StringLike", "ab*"), ("Null", "false"))
] + [{"StringLike": {"aws:ResourceOrgID": "o-a*"}}, {"StringEquals": {"aws:ResourceAccount": OWNER}}]
_accounts = map(str, count(500_000_000_000))


@pytest.fixture(scope="module")
def regions(tmp_path_factory) -> Iterator[Regions]:
    with audited_node(tmp_path_factory.mktemp("full")) as full, audited_node(tmp_path_factory.mktemp("empty")) as empty:
        AuditScene(full).operate("AddAccountToOrganisation", Account=OWNER, OrganisationId="o-a1b2c3d4e5")
        yield full, empty


def masked(value: Any, name: str = "") -> Any:
    """Leaves out the ids, secrets, signed markers and times that each region generates."""
    if isinstance(value, dict):
        return {field: masked(member, field) for field, member in value.items()}
    if isinstance(value, list | tuple):
        return [masked(member) for member in value]
    if isinstance(value, bytes | float) or name in ("SecretAccessKey", "SessionToken", "NextMarker"):
        return None
    return GENERATED.sub("", value) if isinstance(value, str) else value


def observed(call: Call, account: str) -> Any:
    """Returns the response, and for an error also the resources in the caller's own audit record."""
    if call.code:
        return call.code, call.answer.error.explained, arns(call.records.get(account, {}))
    return masked(call.response)


def stranger(node: AuditedNode, account: str, *statements: dict[str, Any]) -> Caller:
    caller, document = node.nobody(account), policy(*statements)
    node.ask(node.root(account), "iam:PutUserPolicy", UserName="nobody", PolicyName="p", PolicyDocument=document)
    return caller


@pytest.mark.slow
@pytest.mark.parametrize("name", CALLED)
def test_the_owners_request_tells_a_stranger_nothing(regions: Regions, name: str) -> None:
    draw, scene, account = random.Random(name), AuditScene(regions[0], (THIRD,)), next(_accounts)
    prepared = CALLS[name](scene)
    for arn in prepared.resources:  # Some can't be tagged in their state.
        if ":key/" in arn:
            scene.node.call(scene.root, "TagResource", KeyId=arn, Tags=[{"TagKey": "customer", "TagValue": "acme"}])
        else:
            tags = [{"Key": "customer", "Value": "acme"}]
            scene.node.call(scene.root, "iam:TagRole", RoleName=arn.rpartition("/")[2], Tags=tags)
    for statements in ([allow("*"), deny("*", Condition=draw.choice(PROBES))], [allow("*")]):
        full, empty = (node.call(stranger(node, account, *statements), name, **prepared.request) for node in regions)
        assert observed(full, account) == observed(empty, account)


def _trusting(effect: str, principal: str, **condition: Any) -> dict[str, Any]:
    return json.loads(trust_policy({"AWS": principal}, ["sts:AssumeRole", "sts:TagSession"], **condition))["Statement"][
        0
    ] | {"Effect": effect}


WITHOUT_ACCESS = [
    _trusting("Allow", OWNER),
    _trusting("Allow", GUEST, **{"sts:ExternalId": "unknown to the guest"}),
    _trusting("Allow", "*", **{"aws:PrincipalAccount": THIRD}),
    _trusting("Deny", GUEST),
    _trusting("Deny", "*"),
]
SESSION_FIELDS = {
    "DurationSeconds": st.just(43_200),
    "PolicyArns": st.just([{"arn": f"arn:aws:iam::{OWNER}:policy/missing"}]),
    "Policy": st.sampled_from(["{}", policy(allow("*"))]),
}


@pytest.mark.slow
@settings(max_examples=25, deadline=None)
@given(
    trust=st.lists(st.sampled_from(WITHOUT_ACCESS), min_size=1, max_size=3),
    probes=st.lists(st.tuples(st.sampled_from([allow, deny]), st.sampled_from(PROBES)), min_size=1, max_size=3),
    fields=st.fixed_dictionaries({}, optional=SESSION_FIELDS | {"Tags": st.just([{"Key": "a", "Value": "b"}])}),
)
def test_a_role_that_denies_a_stranger_looks_like_no_role(regions: Regions, trust, probes, fields) -> None:
    scene = AuditScene(regions[0])
    role, arn = scene.role(policy(*trust))
    scene.ask("iam:TagRole", **role, Tags=[{"Key": "customer", "Value": "acme"}])
    statements = [statement("sts:*", Condition=probe) for statement, probe in probes]
    full, empty = (
        node.call(stranger(node, GUEST, *statements), "sts:AssumeRole", RoleArn=arn, RoleSessionName="job", **fields)
        for node in regions
    )
    assert full.code
    assert observed(full, GUEST) == observed(empty, GUEST)


FLAWS = [{}, {"exp": 1}, {"sub": None}, {"https://aws.amazon.com/tags": "malformed"}, {"amr": "a" * 8_100}]


@pytest.mark.slow
@settings(max_examples=80, deadline=None)
@given(
    is_registered=st.sampled_from([True, True, True, False]),
    is_forged=st.sampled_from([False, False, False, True]),
    provider=st.sampled_from(["", "deleted", AUDIENCE, "a" * 200]),
    audiences=st.lists(st.sampled_from([AUDIENCE, "a" * 200, "other"]), min_size=1, unique=True),
    flaw=st.sampled_from(FLAWS),
    fields=st.fixed_dictionaries({}, optional=SESSION_FIELDS),
)
def test_an_untrusted_token_learns_nothing_of_providers(
    regions: Regions, is_registered, is_forged, provider, audiences, flaw, fields
) -> None:
    scene = AuditScene(regions[0])
    host = f"{scene.node.name()}.example"
    url, provider_arn = f"https://{host}", f"arn:aws:iam::{OWNER}:oidc-provider/{host}"
    for node in regions if is_registered else ():
        AuditScene(node).operate("RegisterIssuer", Url=url, Audiences=[AUDIENCE], Keys=key_set(ISSUER))
    if provider:
        scene.ask("iam:CreateOpenIDConnectProvider", Url=url, ClientIDList=[provider])
    if provider == "deleted":
        scene.ask("iam:DeleteOpenIDConnectProvider", OpenIDConnectProviderArn=provider_arn)
    _, arn = scene.role(trust_policy({"Federated": provider_arn}, WEB_IDENTITY, **{f"{host}:sub": "somebody else"}))
    claims = ISSUER.claims(scene.node.server.context.consensus.cluster_time(), iss=url, aud=audiences, **flaw)
    token = (TokenIssuer(number=1) if is_forged else ISSUER).token(claims)
    request = {"RoleArn": arn, "RoleSessionName": "job", "WebIdentityToken": token, **fields}
    errors = [node.call(anonymous_caller(SOURCE), WEB_IDENTITY, **request).answer.error for node in regions]
    assert len({(error.code, re.sub(r"time \d+", "", error.explained)) for error in errors}) == 1
    if provider not in ("", "deleted"):  # An account may have only 100.
        scene.ask("iam:DeleteOpenIDConnectProvider", OpenIDConnectProviderArn=provider_arn)


@pytest.mark.slow
@pytest.mark.parametrize("late", [0, 400])
@pytest.mark.parametrize("ca", ["CN=Another Root", CA.certificate.subject.rfc4514_string()])
def test_an_untrusted_certificate_learns_nothing_of_anchors(regions: Regions, ca: str, late: int) -> None:
    owners = CALLS[CERTIFICATE_LOGIN](AuditScene(regions[0])).request
    request = signed_by(new_ca(ca).issue(), regions[0], owners, late=late)
    errors = [node.call(anonymous_caller(SOURCE), CERTIFICATE_LOGIN, **request).answer.error for node in regions]
    assert len({(error.code, re.sub(r"\d+ s", "", error.explained)) for error in errors}) == 1


@pytest.mark.slow
def test_a_filter_of_grants_does_not_reveal_another_accounts_users(regions: Regions) -> None:
    user = f"arn:aws:iam::{OWNER}:user/{AuditScene(regions[0]).user()['UserName']}"
    calls = [
        node.call(node.root(GUEST), "ListGrants", KeyId=node.key(GUEST), GranteePrincipal=user) for node in regions
    ]
    assert observed(calls[0], GUEST) == observed(calls[1], GUEST)
