"""IAM and STS parameters in the URL, and presigned GetCallerIdentity. botocore does all the signing."""

import re
from urllib.parse import urlencode

import pytest
from botocore.auth import SigV4Auth, SigV4QueryAuth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

from keycluster.cluster.types import SECOND
from keycluster.node.kms.serving.api.query_protocol import form_of
from tests.support.context_on_memory import ACCOUNT, NOW, REGION
from tests.support.node.kms.serving.api.aws_clients import connected, http
from tests.support.node.kms.serving.api.botocore_signing import sign_at
from tests.support.node.kms.serving.api.region import ACCESS_KEY, SECRET, ServingRegion

IDENTITY = {"Action": "GetCallerIdentity", "Version": "2011-06-15"}
CLUSTER = {"x-k8s-aws-id": "production"}


def signed(parameters, *, method="GET", service="sts", expires=None, age_s=0, headers=None, token=None) -> bytes:
    """Returns an HTTP request with its parameters in the URL. With `expires`, the signature is there too."""
    request = AWSRequest(method, "http://sts.test/", {"Host": "sts.test", **(headers or {})}, params=parameters)
    credentials = Credentials(ACCESS_KEY, SECRET, token)
    if expires is None:
        signer = SigV4Auth(credentials, service, REGION)
    else:
        request = AWSRequest(method, f"http://sts.test/?{urlencode(parameters)}", request.headers)
        signer = SigV4QueryAuth(credentials, service, REGION, expires)
    sign_at(request, signer, at_s=NOW / SECOND - age_s)
    prepared = request.prepare()
    sent = {name: value for name, value in prepared.headers.items() if name != "Content-Length"}
    return http(sent, b"", line=f"{method} {prepared.url.removeprefix('http://sts.test')} HTTP/1.1")


async def outcome(request: bytes, region: ServingRegion | None = None) -> str:
    """Returns the error code or, after success, the response's body."""
    async with connected(region or ServingRegion()) as client:
        await client.raw.send(request)
        body = (await client.response()).body.decode()
    return found[1] if (found := re.search(r"<Code>(\w+)</Code>", body)) else body


@pytest.mark.parametrize("method", ["GET", "POST"])
@pytest.mark.parametrize("expires", [None, 60])
async def test_the_caller_is_identified(method, expires):
    region = ServingRegion()
    request = signed(IDENTITY, method=method, expires=expires, headers=CLUSTER)
    assert f"<Account>{ACCOUNT}</Account>" in await outcome(request, region)
    assert [record.operation for record in region.spool.records] == ["sts:GetCallerIdentity"]


async def test_iam_takes_parameters_in_the_url_whatever_their_encoding():
    """botocore sends a space as `+`, and signs it as `%20`."""
    parameters = {"Action": "ListUsers", "Version": "2010-05-08", "PathPrefix": "/a:x-amz-b/", "Unknown": "a b+é"}
    assert "<ListUsersResult>" in await outcome(signed(parameters, service="iam"))


@pytest.mark.parametrize(
    ("expires", "age_s", "is_valid"),
    [(60, 59, True), (60, 62, False), (3_600, 899, True), (3_600, 902, False), (60, -299, True), (60, -302, False)],
)
async def test_a_presigned_url_is_valid_until_it_expires_and_for_15_minutes_at_most(expires, age_s, is_valid):
    found = await outcome(signed(IDENTITY, expires=expires, age_s=age_s))
    assert "<Account>" in found if is_valid else found == "SignatureDoesNotMatch"


@pytest.mark.parametrize(
    ("old", "new", "code"),
    [
        (b"X-Amz-Expires=60", b"X-Amz-Expires=61", "SignatureDoesNotMatch"),
        (b"production", b"staging", "SignatureDoesNotMatch"),
        (b"Host: sts.test", b"Host: other.test", "SignatureDoesNotMatch"),
        (b"GET /", b"POST /", "SignatureDoesNotMatch"),
        (b"/?", b"/?X-Amz-Security-Token=x&", "InvalidClientTokenId"),
        (b"/?", b"/?X-Amz-Expires=900&", "IncompleteSignature"),
        (b"X-Amz-Expires=60", b"X-Amz-Expires=-1", "IncompleteSignature"),
        (b"X-Amz-Date", b"X-Amz-Data", "IncompleteSignature"),
        (b"X-Amz-Signature=", b"X-Amz-Signature=%FF", "IncompleteSignature"),
        (b"/?", b"/?" + b"a=&" * 512, "IncompleteSignature"),
    ],
)
async def test_a_changed_presigned_request_is_rejected(old, new, code):
    request = signed(IDENTITY, expires=60, headers=CLUSTER)
    assert old in request
    assert await outcome(request.replace(old, new, 1)) == code


@pytest.mark.parametrize(
    ("parameters", "service", "code"),
    [
        ({**IDENTITY, "Action": "GetSessionToken"}, "sts", "IncompleteSignature"),
        ({"Action": "ListUsers", "Version": "2010-05-08"}, "iam", "IncompleteSignature"),
    ],
)
async def test_no_other_operation_can_be_presigned(parameters, service, code):
    assert await outcome(signed(parameters, service=service, expires=60)) == code


async def test_a_presigned_url_stops_working_with_its_access_key():
    region, request = ServingRegion(), signed(IDENTITY, expires=60)
    assert "<Account>" in await outcome(request, region)
    region.change_access_key(active=False)
    assert await outcome(request, region) == "InvalidClientTokenId"


async def test_an_unsigned_url_identifies_nobody():
    request = http({"Host": "sts.test"}, b"", line=f"GET /?{urlencode(IDENTITY)} HTTP/1.1")
    assert await outcome(request) == "MissingAuthenticationToken"


def test_a_form_can_be_split_between_url_and_body():
    assert form_of(b"Action=A&cache&Version=1", b"Action=A&Name=n") == b"Version=1&Action=A&Name=n"
