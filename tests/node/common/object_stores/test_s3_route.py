"""Both HTTP clients of a bucket send the same request to the same server. Store and proxy are on loopback."""

import socket
import ssl
from argparse import Namespace
from contextlib import suppress
from select import select

import obstore
import pytest
from cryptography.hazmat.primitives import serialization

from keycluster.cli.common.bucket_options import collect_variables
from keycluster.cluster.environment import Bucket, ObjectStoreFailed, ObjectStoreUnfit
from keycluster.node.common.identity.pki import to_pem
from keycluster.node.common.object_stores.s3_client import S3Client
from keycluster.node.common.system.variables import of_buckets
from tests.support.node.common.system.s3_server import CREDENTIALS, SECRET, misbehaving, without_proxies
from tests.support.node.common.system.tls_parties import new_parties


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


@pytest.mark.parametrize(
    "name",
    ["HTTP_PROXY", "http_proxy", "ALL_PROXY", "SSL_CERT_FILE", "SSL_CERT_DIR", "AWS_VIRTUAL_HOSTED_STYLE_REQUEST"],
)
def test_setup_stores_a_route_variable_and_commands_apply_it(monkeypatch, name):
    monkeypatch.setenv(name, "/value")
    stored = collect_variables(CREDENTIALS, Namespace(env_file=None, s3_url=None), None, region={})
    assert of_buckets(stored)[name] == "/value"


@pytest.fixture
def tls(tmp_path):
    """A server's context. Its CA is in `cas/ca.pem`."""
    parties = new_parties()
    identity = parties.node("store", parties.client_ca).identity
    key = serialization.load_der_private_key(identity.private_key, None).private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    (tmp_path / "cas").mkdir()
    (tmp_path / "cas/ca.pem").write_text(to_pem(parties.client_ca.certificate))
    (tmp_path / "server.pem").write_text(to_pem(identity.certificate) + key.decode())
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "server.pem")
    return context


def check_both_read(address, server, *, prefix="", **variables):
    content = server.objects[f"{prefix}/kms/large"] = bytes(range(256)) * 1000
    client = S3Client(Bucket("kms", ""), {**CREDENTIALS, "AWS_ENDPOINT_URL_S3": address, **variables}, request_s_max=30)
    assert bytes(client.request(obstore.get, "large").bytes()) == content
    assert client.get("GET", "large", {})[1] == content


def tunnel(handler):
    handler.requests.append(handler.headers["Proxy-Authorization"])
    handler.wfile.write(b"HTTP/1.1 200 OK\r\n\r\n")
    handler.close_connection = True
    with socket.create_connection(("127.0.0.1", handler.path.rpartition(":")[2])) as store, suppress(OSError):
        other = {store: handler.connection, handler.connection: store}
        while (ready := select(list(other), [], [], 30)[0]) and (content := ready[0].recv(1 << 16)):
            other[ready[0]].sendall(content)


@pytest.mark.slow
def test_both_use_a_proxy_with_tls(monkeypatch, tmp_path, tls):
    bundle = {"AWS_CA_BUNDLE": str(tmp_path / "cas/ca.pem")}
    with misbehaving(tls=tls) as (address, store), misbehaving(tls=tls) as (proxy_address, proxy):
        proxy.do_CONNECT = tunnel
        monkeypatch.setenv("ALL_PROXY", proxy_address.replace("//", "//a:%40@"))
        check_both_read(address, store, **bundle)
        assert proxy.requests == ["Basic YTpA"] * 2
        assert "Proxy-Authorization" not in store.last_headers

        plain = address.replace("https", "http")
        check_both_read(plain, proxy, prefix=plain, **bundle)

        misnamed = {**CREDENTIALS, **bundle, "AWS_ENDPOINT_URL_S3": address.replace("127.0.0.1", "127.0.0.2")}
        with pytest.raises(ObjectStoreFailed, match="mismatch"):
            S3Client(Bucket("kms", ""), misnamed, request_s_max=30).get("GET", "large", {})


@pytest.mark.slow
def test_both_trust_a_directory_of_cas_without_hashed_names(monkeypatch, tmp_path, tls):
    monkeypatch.setenv("SSL_CERT_DIR", str(tmp_path / "cas"))
    with misbehaving(tls=tls) as (address, store):
        check_both_read(address, store)
