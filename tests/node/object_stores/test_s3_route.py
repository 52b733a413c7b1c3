"""Both HTTP clients of a bucket send the same request to the same server. Store and proxy are on loopback."""

import obstore
import pytest

from keycluster.cluster.environment import Bucket, ObjectStoreFailed, ObjectStoreUnfit
from keycluster.node.object_stores.s3_client import S3Client
from tests.support.node.system.s3_server import CREDENTIALS, SECRET, misbehaving, without_proxies


@pytest.fixture(autouse=True)
def _no_inherited_route(monkeypatch):
    without_proxies(monkeypatch)
    for name in ("NO_PROXY", "no_proxy"):
        monkeypatch.delenv(name, raising=False)


def read_with_both(address):
    client = S3Client(Bucket("kms", "archive"), {**CREDENTIALS, "AWS_ENDPOINT_URL_S3": address}, request_s_max=30)
    with pytest.raises((FileNotFoundError, ObjectStoreFailed)):
        client.request(obstore.get, "absent")
    with pytest.raises(ObjectStoreFailed):
        client.get("GET", "absent", {})


@pytest.mark.parametrize(
    ("variables", "is_proxied"),
    [
        ("HTTP_PROXY={proxy}", True),
        ("all_proxy={proxy}", True),
        ("HTTP_PROXY={proxy} http_proxy={store}", True),
        ("HTTP_PROXY={proxy} NO_PROXY=10.0.0.0/8", True),
        ("HTTP_PROXY={proxy} NO_PROXY=127.0.0.0/8", False),
        ("HTTP_PROXY={proxy} NO_PROXY=*", False),
        ("HTTP_PROXY={proxy} no_proxy=127.0.0.1:{port}", False),
        ("HTTPS_PROXY={proxy}", False),
        ("AWS_PROXY_URL={proxy}", False),
    ],
)
def test_proxy_is_used_by_both_or_neither(monkeypatch, variables, is_proxied):
    with misbehaving() as (address, store), misbehaving() as (proxy_address, proxy):
        for pair in variables.format(proxy=proxy_address, store=address, port=address.rpartition(":")[2]).split():
            monkeypatch.setenv(*pair.split("="))
        read_with_both(address)
    assert proxy.requests == [f"GET {address}/kms/archive/absent"] * (2 if is_proxied else 0)
    assert store.requests == ["GET /kms/archive/absent"] * (0 if is_proxied else 2)


@pytest.mark.slow
def test_both_log_in_at_the_proxy_for_a_tunnel(monkeypatch):
    with misbehaving() as (address, _), misbehaving() as (proxy_address, proxy):
        monkeypatch.setenv("HTTPS_PROXY", proxy_address.replace("//", "//a:%40@"))
        read_with_both(address.replace("http", "https"))
    assert proxy.requests == [f"CONNECT {address.removeprefix('http://')} Basic YTpA"] * 10


def test_virtual_hosted_requests_have_no_bucket_in_the_path(monkeypatch):
    monkeypatch.setenv("AWS_VIRTUAL_HOSTED_STYLE_REQUEST", "true")
    with misbehaving() as (address, store):
        read_with_both(address.replace("127.0.0.1", "localhost"))
    assert store.requests == ["GET /archive/absent"] * 2


def test_malformed_proxy_is_named_and_not_quoted(monkeypatch):
    monkeypatch.setenv("HTTP_PROXY", f"http://user:{SECRET}@127.0.0.1:port")
    with misbehaving() as (address, _), pytest.raises(ObjectStoreUnfit, match="HTTP_PROXY is not a valid") as raised:
        read_with_both(address)
    assert SECRET not in str(raised.value)
