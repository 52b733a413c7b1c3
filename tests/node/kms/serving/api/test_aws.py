"""The AWS API works with AWS's SDK, and its responses and errors match AWS's."""

import hashlib
from typing import Any

import pytest
import trio
from botocore.exceptions import ClientError

from keycluster.cluster.types import SECOND
from keycluster.node.common.system.network import RealNetwork
from keycluster.node.kms.serving.api.dispatch import NOT_OFFERED_TEXT, NOT_SERVING_TEXT
from tests.support.context_on_memory import NOW
from tests.support.node.kms.serving.api.aws_clients import boto, connected, http, real_time, served, sign
from tests.support.node.kms.serving.api.region import ACCESS_KEY, SECRET, ServingRegion


@pytest.fixture
def region() -> ServingRegion:
    return ServingRegion()


# AWS's own SDK, over a socket.


async def test_boto3_uses_the_aws_api_as_it_uses_aws(region: ServingRegion) -> None:
    """Keys, aliases, tags, data keys, contexts: the SDK sees AWS's shapes."""
    real_time(region)

    def use(kms: Any) -> None:
        metadata = kms.create_key(Description="déjà vu", Tags=[{"TagKey": "a", "TagValue": "b"}])["KeyMetadata"]
        assert metadata["KeyState"] == "Enabled"
        assert metadata["CreationDate"].tzinfo is not None
        key_id = metadata["KeyId"]
        kms.create_alias(AliasName="alias/one", TargetKeyId=key_id)
        context = {"größe": 'x:"y"', "a": "b"}
        blob = kms.encrypt(KeyId="alias/one", Plaintext=b"\0secret", EncryptionContext=context)["CiphertextBlob"]
        assert kms.decrypt(CiphertextBlob=blob, EncryptionContext=context)["Plaintext"] == b"\0secret"
        assert len(kms.generate_data_key(KeyId=metadata["Arn"], KeySpec="AES_256")["Plaintext"]) == 32
        assert kms.describe_key(KeyId="alias/one")["KeyMetadata"]["Description"] == "déjà vu"
        assert kms.list_resource_tags(KeyId=key_id)["Tags"] == [{"TagKey": "a", "TagValue": "b"}]
        kms.disable_key(KeyId=key_id)
        with pytest.raises(kms.exceptions.DisabledException):
            kms.encrypt(KeyId=key_id, Plaintext=b"x")
        with pytest.raises(kms.exceptions.NotFoundException) as failure:
            kms.describe_key(KeyId="alias/none")
        assert failure.value.response["ResponseMetadata"]["HTTPStatusCode"] == 400
        assert "alias/none" in failure.value.response["Error"]["Message"]

    async with served(region) as url:
        await trio.to_thread.run_sync(use, boto(url))


@pytest.mark.parametrize(
    ("access_key_id", "secret", "code"),
    [(ACCESS_KEY, "wrong", "InvalidSignatureException"), ("AKIANONE", SECRET, "UnrecognizedClientException")],
)
async def test_boto3_with_wrong_credentials_is_refused(
    region: ServingRegion, access_key_id: str, secret: str, code: str
) -> None:
    """The error has AWS's message, and isn't retried."""
    real_time(region)

    def use(kms: Any) -> str:
        with pytest.raises(ClientError) as failure:
            kms.list_keys()
        return str(failure.value.response["Error"]["Code"])

    async with served(region) as url:
        assert await trio.to_thread.run_sync(use, boto(url, access_key_id=access_key_id, secret=secret)) == code
    assert region.gate.passed == 1


async def test_create_key_that_boto3_retries_makes_one_key(region: ServingRegion) -> None:
    """A broken connection loses the first response, and the SDK retries with the same invocation id."""
    real_time(region)
    attempts = []

    def lose_the_first(request: Any, **_: object) -> None:
        attempts.append(request)

    cut = CutOnce(region)

    def use(kms: Any) -> list[str]:
        kms.meta.events.register("before-send.kms.CreateKey", lose_the_first)
        created = kms.create_key()["KeyMetadata"]["KeyId"]
        keys = [key["KeyId"] for key in kms.list_keys()["Keys"]]
        assert keys == [created]
        kms.create_key()
        return [key["KeyId"] for key in kms.list_keys()["Keys"]]

    async with trio.open_nursery() as nursery:
        address = await nursery.start(RealNetwork().serve_plain, "127.0.0.1:0", cut.serve)
        keys = await trio.to_thread.run_sync(use, boto(f"http://{address}"))
        nursery.cancel_scope.cancel()
    assert len(attempts) == 3
    assert len(keys) == 2


class CutOnce:
    """Breaks the first connection just before the response."""

    def __init__(self, region: ServingRegion) -> None:
        self._region = region
        self._is_cut = False

    async def serve(self, stream: Any) -> None:
        if not self._is_cut:
            self._is_cut = True
            stream = Mute(stream)
        await self._region.aws_server.serve(stream)


class Mute:
    def __init__(self, stream: Any) -> None:
        self.peer_address, self.tls = stream.peer_address, stream.tls
        self.receive_each = stream.receive_each

    def send_now(self, content: bytes) -> None:
        raise trio.BrokenResourceError


# Responses.


async def test_answer_has_awss_headers(region: ServingRegion) -> None:
    """Content type, request id, and the region's time."""
    async with connected(region) as client:
        response = await client.post("GenerateRandom", {"NumberOfBytes": 3})
        again = await client.post("GenerateRandom", {"NumberOfBytes": 3})
    assert response.status == 200
    assert response.headers["content-type"] == "application/x-amz-json-1.1"
    assert len(response.headers["x-amzn-requestid"]) == 36
    assert response.headers["x-amzn-requestid"] != again.headers["x-amzn-requestid"]
    assert response.headers["date"] == "Fri, 15 Jan 2027 08:00:00 GMT"


async def test_operation_without_a_response_has_an_empty_body(region: ServingRegion) -> None:
    key = region.add_key()
    async with connected(region) as client:
        response = await client.post("DisableKey", {"KeyId": key.key_id})
    assert (response.status, response.body) == (200, b"")


@pytest.mark.parametrize(
    ("operation", "body", "status", "expected"),
    [
        ("Frobnicate", {}, 400, {"__type": "UnknownOperationException", "message": NOT_OFFERED_TEXT}),
        ("Encrypt", b"{", 400, {"__type": "SerializationException", "Message": "The input can't be read"}),
        ("Encrypt", b"[]", 400, {"__type": "SerializationException", "Message": "Expected `object`, got `array`"}),
        (
            "DescribeKey",
            b'{"KeyId":"a","KeyId":"b"}',
            400,
            {"__type": "SerializationException", "Message": "A member occurs twice"},
        ),
        (
            "DescribeKey",
            {"KeyId": 7},
            400,
            {"__type": "SerializationException", "Message": "Expected `str`, got `int` - at `$.KeyId`"},
        ),
        (
            "DescribeKey",
            {},
            400,
            {
                "__type": "ValidationException",
                "message": "1 validation error detected: Value null at 'keyId' failed to satisfy constraint: "
                "Member must not be null",
            },
        ),
        (
            "GenerateRandom",
            {"NumberOfBytes": 1025},
            400,
            {
                "__type": "ValidationException",
                "message": "1 validation error detected: Value '1025' at 'numberOfBytes' failed to satisfy "
                "constraint: Member must have value less than or equal to 1024",
            },
        ),
        ("Decrypt", {"CiphertextBlob": "AAAA"}, 400, {"__type": "InvalidCiphertextException"}),
    ],
)
async def test_bad_input_gets_awss_error(
    region: ServingRegion, operation: str, body: Any, status: int, expected: dict[str, str]
) -> None:
    """Checks the code, the message, the capitalisation of the message field, and the status."""
    async with connected(region) as client:
        response = await client.post(operation, body)
        assert (response.status, response.json) == (status, expected)
        assert (await client.post("GenerateRandom", {"NumberOfBytes": 1})).status == 200


async def test_unknown_members_are_ignored(region: ServingRegion) -> None:
    """AWS's JSON services ignore them too."""
    async with connected(region) as client:
        response = await client.post("GenerateRandom", {"NumberOfBytes": 1, "Frob": {"a": [1, {"b": None}]}})
    assert response.status == 200


async def test_operators_operations_are_not_there(region: ServingRegion) -> None:
    """Only the native API has them."""

    async def answer(_: object) -> Any:
        raise AssertionError

    region = ServingRegion(operators={"ConfirmTime": answer})
    region.change_access_key(operator=True)
    async with connected(region) as client:
        assert (await client.post("ConfirmTime")).code == "UnknownOperationException"


async def test_node_without_a_lease_answers_500_retryably(region: ServingRegion, autojump_clock) -> None:
    """With the error of the operation's model; a key it doesn't know may exist elsewhere."""
    region.applied.serving = False
    for signing in ({}, {"access_key_id": "AKIANEW"}):
        async with connected(region) as client:
            response = await client.post("Encrypt", {"KeyId": "a", "Plaintext": "AAAA"}, **signing)
            assert (response.status, response.json) == (
                500,
                {"__type": "KeyUnavailableException", "message": NOT_SERVING_TEXT},
            )


async def test_node_without_time_answers_500(region: ServingRegion) -> None:
    """It can't tell a fresh signature from an old one."""
    region.applied.time = None
    async with connected(region) as client:
        response = await client.post("CreateKey")
    assert (response.status, response.code) == (500, "DependencyTimeoutException")
    assert region.applied.proposed == []


async def test_revoked_access_key_stops_working_at_once(region: ServingRegion) -> None:
    """The derived signing key goes with it, and a new version of the secret counts."""
    async with connected(region) as client:
        assert (await client.post("ListKeys")).status == 200
        region.change_access_key(active=False)
        assert (await client.post("ListKeys")).code == "UnrecognizedClientException"
        region.add_access_key(ACCESS_KEY, b"another")
        assert (await client.post("ListKeys")).code == "InvalidSignatureException"
        assert (await client.post("ListKeys", secret="another")).status == 200


async def test_calls_are_told_apart_by_invocation_id_and_body(region: ServingRegion) -> None:
    """A retry is the same call with the same body; anything else is another call."""
    one, two = {"amz-sdk-invocation-id": "one"}, {"amz-sdk-invocation-id": "two"}
    async with connected(region) as client:
        for headers, body in ((one, {}), (one, {}), (one, {"Description": "d"}), (two, {}), ({}, {}), ({}, {})):
            assert (await client.post("CreateKey", body, headers=headers)).status == 200
        listed = await client.post("ListKeys")
    assert len(listed.json["Keys"]) == 5


# Signatures. test_sigv4.py has the rest.


@pytest.mark.parametrize(
    ("signing", "code", "text"),
    [
        ({"at": NOW / SECOND - 301}, "InvalidSignatureException", "Signature expired: 20270115T075459Z is now earlier"),
        ({"at": NOW / SECOND + 301}, "InvalidSignatureException", "Signature not yet current: 20270115T080501Z"),
        ({"region": "eu-west-1"}, "InvalidSignatureException", "valid region, not 'eu-west-1'"),
        ({"service": "s3"}, "InvalidSignatureException", "correct service: 'kms'"),
        ({"token": "session"}, "UnrecognizedClientException", "The security token included in the request is invalid."),
    ],
)
async def test_signature_that_does_not_count_is_refused(
    region: ServingRegion, signing: dict[str, Any], code: str, text: str
) -> None:
    """The error has AWS's message, and the connection stays open."""
    async with connected(region) as client:
        response = await client.post("ListKeys", **signing)
        assert response.status == 400
        assert response.code == code
        assert text in response.json["message"]
        assert (await client.post("ListKeys")).status == 200


async def test_changed_body_is_refused(region: ServingRegion) -> None:
    """The hash is the body's own, not a header's."""
    async with connected(region) as client:
        headers = sign("ListKeys", {"Limit": 1}, headers={"X-Amz-Content-SHA256": hashlib.sha256(b"{}").hexdigest()})
        await client.raw.send(http(headers, {"Limit": 1}))
        assert (await client.response()).code == "InvalidSignatureException"
