"""A write's stored response goes only to the credential that sent the write, and no write runs twice."""

import random
from collections.abc import Iterator
from typing import Any

import pytest

from keycluster.cluster.schema.commands import Caller
from keycluster.cluster.schema.operation import Plane
from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.node.kms.audit.cloudtrail import is_read_only
from keycluster.node.kms.serving.api.unsigned import anonymous_caller
from tests.support.identity_machine import trust_policy
from tests.support.node.kms.audit.audited_node import GUEST, OWNER, SOURCE, AuditedNode, Call, audited_node
from tests.support.node.kms.audit.calls import CA, CALLS, CERTIFICATE_LOGIN, ISSUER, AuditScene, signed_by
from tests.support.policy_region import allow, policy

EXECUTED = "RequestAlreadyExecutedException"
WITH_TOKEN = ("sts:AssumeRoleWithWebIdentity", "StartOperatorSession")
WITHOUT_COMMAND = {"TransferLeadership", "CreateBackup", "ReplayRevocation"}  # The last needs a restored region.
WRITES = [
    name
    for name, operation in OPERATIONS.items()
    if operation.plane is Plane.WRITE or (operation.plane is Plane.OPERATOR and not is_read_only(operation))
    if name not in {*WITHOUT_COMMAND, *WITH_TOKEN, CERTIFICATE_LOGIN, "EndSession"}
]
AUTHORISED_BY_NODE = ("rolesanywhere:ImportCrl", "rolesanywhere:UpdateCrl")
"""The node denies a session without the permission, before it verifies the CRL and proposes a command."""
ALLOW_ALL = {"PolicyName": "all", "PolicyDocument": policy(allow("*"))}


@pytest.fixture(scope="module")
def node(tmp_path_factory) -> Iterator[AuditedNode]:
    with audited_node(tmp_path_factory.mktemp("region")) as running:
        yield running


def new_user(node: AuditedNode) -> tuple[dict[str, str], Caller]:
    scene = AuditScene(node)
    user = scene.user()
    scene.ask("iam:PutUserPolicy", **user, **ALLOW_ALL)
    return user, node.caller(scene.ask("iam:CreateAccessKey", **user)["AccessKey"]["AccessKeyId"])


@pytest.fixture(scope="module")
def credentials(node) -> dict[str, list[Caller]]:
    """Each principal's credentials. The first one may do the most."""

    def temporary(caller: Caller, operation: str, **fields: Any) -> Caller:
        return node.caller(node.ask(caller, operation, **fields)["Credentials"]["AccessKeyId"])

    scene, (user, of_user) = AuditScene(node), new_user(node)
    role, arn = scene.role(trust_policy({"AWS": OWNER}, ["sts:AssumeRole", "sts:TagSession"]))
    scene.ask("iam:PutRolePolicy", **role, **ALLOW_ALL)
    terms = {}, {}, {"Policy": policy(allow("kms:List*"))}, {"Tags": [{"Key": "tenant", "Value": "other"}]}
    return {
        "root": [
            node.operator,
            node.caller(scene.operate("CreateAccessKey", Account=OWNER, Operator=True)["AccessKeyId"]),
            node.root(OWNER),
            temporary(node.operator, "sts:GetSessionToken"),
        ],
        "user": [
            of_user,
            node.caller(scene.ask("iam:CreateAccessKey", **user)["AccessKey"]["AccessKeyId"]),
            temporary(of_user, "sts:GetSessionToken"),
        ],
        "session": [temporary(of_user, "sts:AssumeRole", RoleArn=arn, RoleSessionName="job", **one) for one in terms],
    }


def event_of(call: Call) -> bytes | None:
    receipt = call.answer.details.receipt
    return None if receipt is None else receipt.event


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=() if "AccessKey" in name else pytest.mark.slow) for name in WRITES]
)
def test_no_other_credential_gets_the_stored_response(node, credentials, name: str) -> None:
    draw, is_operators = random.Random(name), OPERATIONS[name].plane is Plane.OPERATOR
    for principal in ["root"] if is_operators else credentials:
        sender, *siblings = credentials[principal]
        request, request_id = CALLS[name](AuditScene(node)).request, draw.randbytes(16)
        first = node.call(sender, name, request_id, **request)
        for sibling in siblings[:1] if is_operators else siblings:
            codes = (EXECUTED, "AccessDeniedException") if name in AUTHORISED_BY_NODE else (EXECUTED,)
            assert node.call(sibling, name, request_id, **request).code in codes, (principal, first.code)
        retry = node.call(sender, name, request_id, **request)
        assert (retry.code, event_of(retry)) == (first.code, event_of(first))
        others = [one for other, callers in credentials.items() if other != principal for one in callers]
        unrelated = node.call(draw.choice([*others, node.admin(GUEST)]), name, request_id, **request)
        assert unrelated.code != EXECUTED
        assert unrelated.code or event_of(unrelated) != event_of(first)


@pytest.mark.slow
def test_a_repeated_end_of_a_session_spares_its_sibling(node) -> None:
    (_, user), request_id = new_user(node), b"logout".ljust(16)
    ended, sibling = (node.caller(node.ask(user, "sts:GetSessionToken")["Credentials"]["AccessKeyId"]) for _ in "12")
    assert not node.call(ended, "EndSession", request_id).code
    assert node.call(sibling, "EndSession", request_id).code == EXECUTED
    assert not node.call(sibling, "ListKeys").code


def test_another_credential_cannot_test_guesses_of_the_parameters(node, credentials) -> None:
    (sender, sibling, *_), request_id = credentials["session"], b"guessed".ljust(16)
    assert not node.call(sender, "CreateKey", request_id, Description="right").code
    guesses = [node.call(sibling, "CreateKey", request_id, Description=guess) for guess in ("right", "wrong")]
    assert {(call.code, call.answer.error.message) for call in guesses} == {(EXECUTED, guesses[0].answer.error.message)}


@pytest.mark.parametrize("name", WITH_TOKEN)
def test_another_token_of_the_same_subject_does_not_get_the_session(node, name: str) -> None:
    request, request_id = CALLS[name](AuditScene(node)).request, name.encode()[:16]
    other = ISSUER.token(ISSUER.claims(node.server.context.consensus.cluster_time(), jti="another job"))
    first, again, with_other = (
        node.call(anonymous_caller(SOURCE), name, request_id, **request | changed)
        for changed in ({}, {}, {"WebIdentityToken": other})
    )
    assert (first.code, event_of(again), with_other.code) == ("", event_of(first), EXECUTED)


def test_another_certificate_of_the_same_subject_does_not_get_the_session(node) -> None:
    request = CALLS[CERTIFICATE_LOGIN](AuditScene(node)).request

    def log_in(fields: dict[str, Any]) -> Call:
        return node.call(anonymous_caller(SOURCE), CERTIFICATE_LOGIN, b"certificate".ljust(16), **fields)

    first, again, with_other = map(log_in, (request, request, signed_by(CA.issue(), node, request)))
    assert (first.code, event_of(again)) == ("", event_of(first))
    assert with_other.code == EXECUTED or with_other.response["Credentials"] != first.response["Credentials"]
    AuditScene(node).ask("rolesanywhere:DisableProfile", ProfileId=request["ProfileArn"].rpartition("/")[2])
    assert log_in(request).code == "AccessDeniedException"


def test_a_retry_after_a_rename_is_not_executed_again(node) -> None:
    (user, caller), request_id = new_user(node), b"renamed".ljust(16)
    first = node.call(caller, "CreateKey", request_id).response
    AuditScene(node).ask("iam:UpdateUser", **user, NewUserName=node.name())
    assert node.call(node.caller(caller.access_key_id), "CreateKey", request_id).response == first


@pytest.mark.parametrize(
    ("name", "code"), [("iam:CreateAccessKey", EXECUTED), ("sts:AssumeRole", EXECUTED), ("CreateKey", "")]
)
def test_only_a_response_with_a_secret_needs_the_permission_again(node, name: str, code: str) -> None:
    (user, caller), request_id = new_user(node), b"revoked".ljust(16)
    request = CALLS[name](AuditScene(node)).request
    assert not node.call(caller, name, request_id, **request).code
    AuditScene(node).ask("iam:DeleteUserPolicy", **user, PolicyName="all")
    assert node.call(caller, name, request_id, **request).code == code


def test_a_secret_is_authorised_again_on_its_user_and_not_on_a_namesake(node) -> None:
    scene, (user, caller), request_id = AuditScene(node), new_user(node), b"namesake".ljust(16)
    target = scene.user()
    only_target = allow("iam:*", Resource=f"arn:aws:iam::{OWNER}:user/{target['UserName']}")
    scene.ask("iam:PutUserPolicy", **user, PolicyName="all", PolicyDocument=policy(only_target))
    assert not node.call(caller, "iam:CreateAccessKey", request_id, **target).code
    scene.ask("iam:UpdateUser", **target, NewUserName=node.name())
    scene.ask("iam:CreateUser", **target)
    assert node.call(caller, "iam:CreateAccessKey", request_id, **target).code == EXECUTED
