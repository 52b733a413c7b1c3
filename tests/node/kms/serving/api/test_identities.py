"""IAM and STS through the AWS API: caller identity, and limits on unsigned requests."""

import dataclasses
import os
from base64 import b64encode
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import boto3
import msgspec
import pytest
import trio
from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from trio.testing import wait_all_tasks_blocked

from keycluster.cluster.schema.commands import Command, Outcome, decode_command
from keycluster.cluster.schema.declaration import request_only
from keycluster.cluster.schema.keys.lifecycle import DisableKey
from keycluster.cluster.schema.operations import COMMANDS, OPERATIONS
from keycluster.cluster.types import SECOND
from keycluster.cluster.wire import sts
from keycluster.cluster.wire.errors import ExpiredTokenException, InvalidIdentityTokenException
from keycluster.node.common.server_limits import DEFAULT_LIMITS
from keycluster.node.kms.audit.cloudtrail import CloudTrailWriter, render
from keycluster.node.kms.serving.api.query_protocol import FormDecoder
from keycluster.node.kms.serving.api.route import Route
from keycluster.node.kms.serving.api.unsigned import ANONYMOUS
from keycluster.node.kms.serving.framework.invocation import Invocation
from keycluster.node.kms.serving.registry import request_type
from keycluster.node.kms.upkeep.identity.session_token import session_token
from tests.support.context_on_memory import ACCOUNT, REGION
from tests.support.node.kms.serving.api.aws_clients import connected, http, real_time, served
from tests.support.node.kms.serving.api.boto_clients import client, refusal, stranger
from tests.support.node.kms.serving.api.botocore_query import form_of
from tests.support.node.kms.serving.api.botocore_signing import sign_at
from tests.support.node.kms.serving.api.region import ACCESS_KEY, SECRET, ServingRegion

ROOT = f"arn:aws:iam::{ACCOUNT}:root"
ROLE = f"arn:aws:iam::{ACCOUNT}:role/pod"
TEMPORARY_KEY = "ASIAIOSFODNN7EXAMPLE"
FORM = "application/x-www-form-urlencoded; charset=utf-8"
EXPIRATION = 4_000_000_000.0  # In the year 2096.
WEB_IDENTITY = "sts:AssumeRoleWithWebIdentity"


@pytest.fixture
def region() -> ServingRegion:
    region = ServingRegion()
    real_time(region)
    return region


async def test_boto3_finds_out_whose_access_key_it_has(region: ServingRegion) -> None:
    """This is `aws sts get-caller-identity`. Its audit record matches CloudTrail's."""
    async with served(region) as url:
        found = await trio.to_thread.run_sync(client("sts", url).get_caller_identity)
    assert (found["UserId"], found["Account"], found["Arn"]) == (ACCOUNT, ACCOUNT, ROOT)
    assert len(found["ResponseMetadata"]["RequestId"]) == 36
    record = msgspec.json.decode(render(region.spool.records[0], CloudTrailWriter(REGION, "n1", "life"), ""))
    assert (record["eventSource"], record["eventName"]) == ("sts.amazonaws.com", "GetCallerIdentity")
    assert record["readOnly"]
    assert record["requestID"] == found["ResponseMetadata"]["RequestId"]


async def test_boto3_reads_refusals(region: ServingRegion) -> None:
    """Errors have the codes of IAM and STS. Operations without a handler are rejected as not offered."""

    def use(url: str) -> list[tuple[str, int]]:
        iam = client("iam", url)
        return [
            refusal(iam.list_saml_providers),
            refusal(iam.create_service_specific_credential, UserName="ann", ServiceName="codecommit"),
            refusal(client("sts", url).get_federation_token, Name="ann"),
            refusal(client("iam", url, secret="wrong").list_users),
            refusal(client("sts", url, key="AKIANOSUCHKEY0000000").get_caller_identity),
        ]

    async with served(region) as url:
        assert await trio.to_thread.run_sync(use, url) == [
            ("InvalidAction", 400),
            ("InvalidAction", 400),
            ("InvalidAction", 400),
            ("SignatureDoesNotMatch", 403),
            ("InvalidClientTokenId", 403),
        ]


async def test_temporary_credentials_work_for_all_services(region: ServingRegion) -> None:
    """They work with their session token, which boto3 sends, and fail with a missing or wrong one."""
    region.add_access_key(TEMPORARY_KEY, b"temporary")
    right = {"key": TEMPORARY_KEY, "secret": "temporary", "token": session_token(b"temporary")}

    def use(url: str) -> list[tuple[str, int]]:
        assert client("sts", url, **right).get_caller_identity()["Account"] == ACCOUNT
        assert client("kms", url, **right).list_keys()["Keys"] == []
        return [
            refusal(client("sts", url, **{**right, "token": None}).get_caller_identity),
            refusal(client("sts", url, **{**right, "token": "another"}).get_caller_identity),
            refusal(client("kms", url, **{**right, "token": None}).list_keys),
            refusal(client("sts", url, token=session_token(SECRET.encode())).get_caller_identity),
        ]

    async with served(region) as url:
        of_sts, of_kms = ("InvalidClientTokenId", 403), ("UnrecognizedClientException", 400)
        assert await trio.to_thread.run_sync(use, url) == [of_sts, of_sts, of_kms, of_sts]


async def test_expired_credentials_are_told_from_expired_identity_tokens(
    region: ServingRegion, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The errors have the codes that SDKs and Terraform expect."""

    def expired(*_: object) -> Any:
        raise ExpiredTokenException("The security token included in the request is expired")

    offer(region, expired)
    monkeypatch.setattr(region.context, "credential", expired)
    token = {"RoleArn": ROLE, "RoleSessionName": "cart", "WebIdentityToken": "head.claims.signature"}

    def use(url: str) -> list[tuple[str, int]]:
        of_credentials = refusal(client("sts", url).get_caller_identity)
        return [of_credentials, refusal(stranger(url).assume_role_with_web_identity, **token)]

    async with served(region) as url:
        found = await trio.to_thread.run_sync(use, url)
    assert found == [("ExpiredToken", 403), ("ExpiredTokenException", 400)]


async def test_native_api_has_the_same(region: ServingRegion) -> None:
    """Operation names include the service, which distinguishes IAM's CreateAccessKey from the operators'."""
    async with region.native() as native:
        kind = sts.GetCallerIdentityResponse
        identity = await native.ask_for("sts:GetCallerIdentity", sts.GetCallerIdentityRequest(), kind)
        assert identity == kind(user_id=ACCOUNT, account=ACCOUNT, arn=ROOT)
        for name in ("GetCallerIdentity", "iam:GetCallerIdentity", "iam:ListSAMLProviders"):
            assert (await native.fail(name, {})).code == "UnknownOperationException"


# Without a signature.


def offer(region: ServingRegion, handler: Callable[[Invocation, Any], Any]) -> None:
    """Puts a handler of AssumeRoleWithWebIdentity in its place."""
    operation = OPERATIONS[WEB_IDENTITY]
    decoder: FormDecoder[Any] = FormDecoder(request_type(operation))
    region.dispatch.query_routes[operation.service][WEB_IDENTITY] = Route(operation, handler, decoder.decode)


def grant_roles(region: ServingRegion, monkeypatch: pytest.MonkeyPatch) -> list[Command]:
    """Makes every AssumeRoleWithWebIdentity return the same credentials. Returns the proposed commands."""
    sealed = region.add_access_key(TEMPORARY_KEY, b"topsecret").secret_sealed
    credentials = sts.Credentials(
        access_key_id=TEMPORARY_KEY,
        secret_access_key=b64encode(sealed).decode(),
        session_token="",
        expiration=EXPIRATION,
    )
    response = sts.AssumeRoleWithWebIdentityResponse(
        credentials=credentials,
        subject_from_web_identity_token="system:serviceaccount:shop:cart",
        assumed_role_user=sts.AssumedRoleUser(assumed_role_id="AROA:cart", arn=ROLE),
        provider="https://issuer.test",
        audience="sts.amazonaws.com",
    )
    commands = []

    async def propose(command: bytes) -> Outcome:
        commands.append(decode_command(command))
        return Outcome(ok=msgspec.msgpack.encode(response))

    monkeypatch.setattr(region.applied, "propose", propose)
    recorded = dict.fromkeys(OPERATIONS[WEB_IDENTITY].recorded, request_only)
    monkeypatch.setitem(COMMANDS, DisableKey, dataclasses.replace(COMMANDS[DisableKey], recorded=recorded))
    offer(region, lambda call, request: DisableKey(key="in place of a command of its own"))
    return commands


async def test_role_is_taken_without_an_access_key(region: ServingRegion, monkeypatch: pytest.MonkeyPatch) -> None:
    """boto3 signs no AssumeRoleWithWebIdentity. The command names nobody, the record the role's account."""
    commands = grant_roles(region, monkeypatch)

    def use(url: str) -> Any:
        return stranger(url).assume_role_with_web_identity(
            RoleArn=ROLE, RoleSessionName="cart", WebIdentityToken="head.claims.signature"
        )

    async with served(region) as url:
        answer = await trio.to_thread.run_sync(use, url)
    assert answer["Credentials"]["AccessKeyId"] == TEMPORARY_KEY
    assert answer["Credentials"]["Expiration"].timestamp() == EXPIRATION
    [command] = commands
    assert (command.caller.account, command.caller.access_key_id) == (ANONYMOUS, ANONYMOUS)
    assert not command.caller.is_region
    [record] = region.spool.records
    assert (record.account, record.operation) == (ACCOUNT, WEB_IDENTITY)
    written = msgspec.msgpack.encode(record)
    assert b"topsecret" not in written
    assert b"signature" not in written


def set_variables(monkeypatch: pytest.MonkeyPatch, variables: dict[str, str]) -> None:
    """Only these reach AWS's tools: no files, and no service of the machine's."""
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    files = {"AWS_CONFIG_FILE": os.devnull, "AWS_SHARED_CREDENTIALS_FILE": os.devnull}
    for name, value in {**variables, **files, "AWS_EC2_METADATA_DISABLED": "true"}.items():
        monkeypatch.setenv(name, value)


async def test_environment_variables_are_all_that_a_pod_needs(
    region: ServingRegion, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """With the variables that Kubernetes sets for a service account, boto3 assumes the role and uses a key."""
    grant_roles(region, monkeypatch)
    token = tmp_path / "token"
    token.write_text("head.claims.signature")

    def use(url: str) -> Any:
        def only_there(request: Any, **_: object) -> None:
            assert request.url.startswith(url), "nothing else may be asked"

        session = boto3.Session()
        session.events.register("before-send", only_there)
        return session.client("kms").list_keys()["Keys"]

    async with served(region) as url:
        set_variables(
            monkeypatch,
            {
                "AWS_ROLE_ARN": ROLE,
                "AWS_WEB_IDENTITY_TOKEN_FILE": str(token),
                "AWS_DEFAULT_REGION": REGION,
                "AWS_ENDPOINT_URL": url,
            },
        )
        assert await trio.to_thread.run_sync(use, url) == []
    assert [record.operation for record in region.spool.records] == [WEB_IDENTITY, "ListKeys"]


async def test_refused_strangers_are_counted_and_not_recorded(region: ServingRegion) -> None:
    """Covers a bad token, field or operation, and an operation that isn't offered."""

    def refuse(call: Invocation, request: Any) -> Any:
        raise InvalidIdentityTokenException("No.")

    def use(url: str) -> list[tuple[str, int]]:
        sts_client = stranger(url)
        role = {"RoleArn": ROLE, "RoleSessionName": "cart", "WebIdentityToken": "head.claims.signature"}
        found = [refusal(sts_client.assume_role_with_web_identity, **role)]
        offer(region, refuse)
        found.append(refusal(sts_client.assume_role_with_web_identity, **role))
        found.append(refusal(sts_client.assume_role_with_web_identity, **role, ProviderId="www.amazon.com"))
        found.append(refusal(sts_client.get_caller_identity))
        return found

    region.dispatch.query_routes[OPERATIONS[WEB_IDENTITY].service].pop(WEB_IDENTITY, None)
    async with served(region) as url:
        assert await trio.to_thread.run_sync(use, url) == [
            ("InvalidAction", 400),
            ("InvalidIdentityToken", 400),
            ("ValidationError", 400),
            ("MissingAuthenticationToken", 403),
        ]
    assert region.spool.records == []


def form(body: bytes) -> bytes:
    return http({"Host": "kms.test", "Content-Type": FORM}, body)


async def test_stranger_gets_little_room(region: ServingRegion) -> None:
    """The body must be short, and the connection remains unauthenticated."""
    offer(region, lambda call, request: pytest.fail("never called"))
    most = DEFAULT_LIMITS.unsigned_body_bytes_max
    asked = b"Action=AssumeRoleWithWebIdentity&Version=2011-06-15&WebIdentityToken="
    async with connected(region) as http_client:
        for length, text in ((most, b"Member must have length"), (most + 1, b"The form is too long")):
            await http_client.raw.send(form(asked.ljust(length, b"x")))
            answer = await http_client.response()
            assert (answer.status, answer.headers["content-type"]) == (400, "text/xml")
            assert text in answer.body
        assert region.aws_server.connections.unauthenticated == 1
    assert region.aws_server.in_flight.count == 0


async def test_strangers_share_the_room_of_one_account() -> None:
    """This holds for any number of clients. `apply` treats their commands as having no caller."""
    region = ServingRegion(limits=replace(DEFAULT_LIMITS, requests_in_flight_max=4))  # So one account may have one.
    region.applied.hold = trio.Event()
    offer(region, lambda call, request: DisableKey(key="k"))
    members = {"RoleArn": ROLE, "RoleSessionName": "cart", "WebIdentityToken": "head.claims.signature"}
    asked = form(form_of(OPERATIONS[WEB_IDENTITY], members))
    async with connected(region) as first, connected(region) as second, connected(region) as known:
        await first.raw.send(asked)
        await wait_all_tasks_blocked()
        await second.raw.send(asked)
        assert b"<Code>Throttling</Code>" in (await second.response()).body
        assert (await known.post("ListKeys")).status == 200
        region.applied.hold.set()
        assert b"<Code>InvalidClientTokenId</Code>" in (await first.response()).body


async def test_refusal_of_half_a_form_is_xml(region: ServingRegion) -> None:
    """The service is known by the headers, whatever the body."""
    async with connected(region) as http_client:
        await http_client.raw.send(form(b"x" * (DEFAULT_LIMITS.body_bytes_max + 1)))
        answer = await http_client.response()
    assert answer.status == 413
    assert b"<Code>MalformedInput</Code>" in answer.body


async def test_signature_is_for_one_service(region: ServingRegion) -> None:
    """The signature's service distinguishes IAM from STS. A signature for KMS is valid for neither."""
    body = b"Action=GetCallerIdentity&Version=2011-06-15"
    url, headers = "http://kms.test/", {"Host": "kms.test", "Content-Type": FORM}
    async with connected(region) as http_client:
        for service, expected in (("sts", b"<Account>"), ("iam", b"InvalidAction"), ("kms", b"correct service: 'sts'")):
            request = AWSRequest(method="POST", url=url, data=body, headers=headers)
            signer = SigV4Auth(Credentials(ACCESS_KEY, SECRET), service, REGION)
            sign_at(request, signer, at_s=(region.applied.time or 0) / SECOND)
            await http_client.raw.send(http(dict(request.headers.items()), body))
            assert expected in (await http_client.response()).body
