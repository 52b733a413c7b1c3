"""A bucket as an object store: against moto's S3 server, and servers that misbehave. All on loopback."""

import ssl
import subprocess
import time
from base64 import b64encode
from collections.abc import Iterator
from hashlib import sha256
from pathlib import Path
from typing import Any

import pytest
import trio
from cryptography.hazmat.primitives import serialization
from structlog.testing import capture_logs

from keycluster.cluster.environment import Bucket, ObjectStoreFailed, ObjectStoreUnfit, ObjectTaken
from keycluster.node.common.identity.pki import to_pem
from keycluster.node.common.object_stores.bucket import PROBE_NAME, S3Bucket
from keycluster.node.common.object_stores.s3_client import RETRIES, THREADS_MAX, reason_of
from tests.support.node.common.system.s3_server import (
    CREDENTIALS,
    SECRET,
    misbehaving,
    moto_server,
    s3_client,
    without_proxies,
)
from tests.support.node.common.system.tls_parties import new_parties
from tests.support.programs import program

BUCKET = Bucket("trail", "kms/audit")
NAME = "AWSLogs/111122223333/CloudTrail/us-east-1/2026/09/21/log.json.gz"
SIGNED = {"signature": "ab12", "signature-algorithm": "SHA256withRSA"}


@pytest.fixture(autouse=True)
def only_loopback(monkeypatch: pytest.MonkeyPatch) -> None:
    without_proxies(monkeypatch)


def bucket_at(endpoint: str, bucket: Bucket = BUCKET, **rest: Any) -> S3Bucket:
    return S3Bucket(bucket, {**CREDENTIALS, "AWS_ENDPOINT_URL_S3": endpoint}, **rest)


@pytest.fixture(scope="module")
def moto() -> Iterator[str]:
    """The address of a server that has the bucket."""
    with moto_server(BUCKET.name) as address:
        yield address


@pytest.mark.slow
async def test_objects_arrive_in_s3(moto: str) -> None:
    """Under the prefix, with their metadata; the same again is fine, and another is refused."""
    store = bucket_at(moto)
    await store.create(NAME, b"content", metadata=SIGNED)
    client = s3_client(moto)
    found = client.get_object(Bucket="trail", Key=f"kms/audit/{NAME}")
    assert found["Body"].read() == b"content"
    assert found["Metadata"] == SIGNED
    assert found["ContentType"] == "application/gzip"
    for again in (store, bucket_at(moto)):
        await again.create(NAME, b"content", metadata=SIGNED)
    for content, metadata in ((b"another", SIGNED), (b"longer than it", SIGNED), (b"content", {"signature": "x"})):
        with pytest.raises(ObjectTaken):
            await store.create(NAME, content, metadata=metadata)
    assert client.get_object(Bucket="trail", Key=f"kms/audit/{NAME}")["Body"].read() == b"content"
    assert store.warning is None
    keys = [one["Key"] for one in client.list_objects_v2(Bucket="trail")["Contents"]]
    assert keys == [f"kms/audit/{NAME}", f"kms/audit/{PROBE_NAME}"]


@pytest.mark.slow
async def test_missing_bucket_is_named(moto: str) -> None:
    """It may be made later."""
    store = bucket_at(moto, Bucket("later"))
    with pytest.raises(ObjectStoreFailed, match=r"^NoSuchBucket$"):
        await store.create(NAME, b"content")
    s3_client(moto).create_bucket(Bucket="later")
    await store.create(NAME, b"content")


async def test_store_that_overwrites_is_told_loudly() -> None:
    """The warning appears in the log and in `status`. Each upload then first checks whether the object exists."""
    with misbehaving() as (address, state), capture_logs() as logs:
        store = bucket_at(address)
        await store.create(NAME, b"content")
        await store.create(NAME, b"content")
        with pytest.raises(ObjectTaken):
            await store.create(NAME, b"another")
        assert state.objects[f"/trail/kms/audit/{NAME}"] == b"content"
        assert b64encode(sha256(b"content").digest()).decode() in state.checksums
    assert "s3://trail/kms/audit overwrites objects despite conditional puts" in (store.warning or "")
    assert [(one["log_level"], one["event"]) for one in logs] == [("warning", store.warning)]


@pytest.mark.slow
@pytest.mark.parametrize("may_list", [True, False])
@pytest.mark.parametrize("refusal", [None, (501, b""), (400, b"<Error><Code>NotImplemented</Code></Error>")])
async def test_store_without_conditional_puts_needs_only_put_and_get(refusal: Any, may_list: bool) -> None:
    """The store may ignore or reject the condition, and may return 404 or 403 for a missing object."""
    large = bytes(6 << 20)  # The library would upload it in parts.
    with misbehaving() as (address, state):
        state.conditional_put, state.may_list = refusal, may_list
        store = bucket_at(address)
        for _ in range(2):
            await store.create(NAME, large)
        with pytest.raises(ObjectTaken):
            await store.create(NAME, b"another")
        assert state.requests.count(f"PUT /trail/kms/audit/{NAME}") == 1
        assert state.objects[f"/trail/kms/audit/{NAME}"] == large
    assert ("overwrites objects" if refusal is None else "has no conditional puts") in store.warning


async def test_store_that_overwrites_gets_nothing_without_the_permission_to_read() -> None:
    """A 403 may then hide an object that is there."""
    with misbehaving() as (address, state):
        state.may_get = False
        with pytest.raises(ObjectStoreFailed, match=r"^AccessDenied: the credentials need s3:GetObject$"):
            await bucket_at(address).create(NAME, b"content")
        assert list(state.objects) == ["/trail/kms/audit/keycluster/create-only"]


@pytest.mark.parametrize("may_list", [True, False])
@pytest.mark.parametrize("condition", [None, (400, b"<Error><Code>NotImplemented</Code></Error>")])
@pytest.mark.parametrize("refusal", [(403, b"<Error><Code>AccessDenied</Code></Error>"), (400, b""), (409, b"")])
async def test_write_once_bucket_gets_objects_after_every_start(refusal, condition, may_list) -> None:
    with misbehaving() as (address, state):
        state.overwrite, state.conditional_put, state.may_list = refusal, condition, may_list
        for name in ("first", "second"):
            store = bucket_at(address)
            for _ in range(2):
                await store.create(name, b"content")
            with pytest.raises(ObjectTaken):
                await store.create(name, b"another")
            assert (state.objects[f"/trail/kms/audit/{name}"], store.warning) == (b"content", None)
        await bucket_at(address).probe()


async def test_credentials_that_may_not_write_are_not_taken_for_a_write_once_bucket() -> None:
    with misbehaving() as (address, state):
        await bucket_at(address).probe()
        state.conditional_put, store = (403, b"<Error><Code>AccessDenied</Code></Error>"), bucket_at(address)
        for attempt in (store.probe, lambda: store.create(NAME, b"content")):
            with pytest.raises(ObjectStoreFailed, match="need s3:PutObject"):
                await attempt()
        state.conditional_put = None
        await store.create(NAME, b"content")
        assert "overwrites objects" in store.warning


async def test_connection_is_not_used_again_after_a_conflict() -> None:
    """Every node's first delivery follows a conflict, that of the probe."""
    with misbehaving() as (address, state):
        state.closes_after_conflict = True
        await bucket_at(address).create(NAME, b"content")
    assert b"content" in state.objects.values()


async def test_endpoint_without_tls_is_named() -> None:
    with misbehaving() as (address, _), pytest.raises(ObjectStoreFailed, match="doesn't speak TLS"):
        await bucket_at(address.replace("http", "https"), request_s_max=5).create(NAME, b"content")


@pytest.mark.parametrize(
    ("source", "reason"),
    [
        ('ConnectError(\n "dns error",\n Custom { error: "failed to lookup address information" })', "DNS doesn't"),
        ("InvalidCertificate(\n NotValidForNameContext { expected: DnsName(..) })", "is for another host name"),
        ("InvalidCertificate(\n ExpiredContext { time: UnixTime(1) })", "certificate has expired"),
        ("AlertReceived(\n ProtocolVersion,\n)", "the handshake failed (ProtocolVersion)"),
    ],
)
def test_other_causes_are_found_in_the_text(source: str, reason: str) -> None:
    """These texts are written after the library's: a real DNS failure would send a query beyond loopback."""
    assert reason in reason_of(OSError(f"Generic S3 error\nHttpError {{\n kind: Connect,\n source: {source} }}"))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("does", "reason"),
    [
        ("403 InvalidAccessKeyId", "InvalidAccessKeyId"),
        ("400 ExpiredToken", "ExpiredToken"),
        ("403 AccessDenied", "AccessDenied: the credentials need s3:PutObject"),
        ("301 ", "the bucket is in another region than AWS_REGION says"),
        ("closes", "the store closed the connection without a response"),
        ("507 QuotaExceeded", "QuotaExceeded"),
        ("503 SlowDown", "SlowDown"),
        ("500 ", "500 Internal Server Error"),
        (
            "without ETag",
            "Generic S3 error: Unable to extract metadata from headers: ETag Header missing from response",
        ),
        ("hangs", "the request timed out"),
        ("trickles", "the request timed out"),
    ],
)
async def test_refusals_are_named_in_a_word(does: str, reason: str) -> None:
    """Each call terminates, and its error doesn't quote the server's response. Only transient errors are retried."""
    with misbehaving(does) as (address, state):
        began = time.monotonic()
        with pytest.raises(ObjectStoreFailed) as failed:
            await bucket_at(address, request_s_max=0.5).create(NAME, b"content")
        assert str(failed.value) == reason
        assert failed.value.__cause__ is None
        assert time.monotonic() - began < 2.5
        is_transient = does == "closes" or does.startswith("5")
        attempts = max(map(state.requests.count, state.requests))
        assert 1 < attempts <= 2 * (RETRIES + 1) if is_transient else attempts == 1


async def test_a_connection_that_is_closed_once_fails_nothing() -> None:
    with misbehaving() as (address, state):
        bucket = bucket_at(address)
        await bucket.probe()
        state.does = "closes once"
        await bucket.create(NAME, b"content")
        assert (state.does, f"/trail/kms/audit/{NAME}" in state.objects) == ("", True)


async def test_server_that_is_away_is_named() -> None:
    with misbehaving() as (address, _):
        pass
    with pytest.raises(ObjectStoreFailed, match=r"^no connection: Connection refused$"):
        await bucket_at(address).create(NAME, b"content")


async def test_hanging_requests_take_few_threads_and_hold_nobody() -> None:
    """A cancelled caller continues immediately."""
    with misbehaving("hangs") as (address, state):
        store = bucket_at(address, request_s_max=1.0)
        began = time.monotonic()
        with trio.move_on_after(0.3):
            async with trio.open_nursery() as nursery:
                for number in range(3 * THREADS_MAX):
                    nursery.start_soon(store.create, f"{number}.gz", b"content")
        assert time.monotonic() - began < 0.8
        assert len(state.requests) <= THREADS_MAX


async def test_own_authority_is_trusted_where_it_is_named(tmp_path: Path, monkeypatch) -> None:
    """Stores on machines that people own have certificates of their own."""
    monkeypatch.setenv("AWS_ALLOW_INVALID_CERTIFICATES", "true")  # Only one of the two HTTP clients knows it.
    parties = new_parties()
    identity = parties.node("store", parties.client_ca).identity
    files = {"ca": to_pem(parties.client_ca.certificate), "chain": to_pem(identity.certificate)}
    key = serialization.load_der_private_key(identity.private_key, None)
    files["key"] = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    ).decode()
    for name, content in files.items():
        (tmp_path / name).write_text(content)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "chain", tmp_path / "key")
    with misbehaving(tls=context) as (address, state):
        environment = {**CREDENTIALS, "AWS_ENDPOINT_URL_S3": address}
        with pytest.raises(ObjectStoreFailed, match=r"TLS: .* unknown CA: .* AWS_CA_BUNDLE"):
            await S3Bucket(BUCKET, environment).create(NAME, b"content")
        await S3Bucket(BUCKET, {**environment, "AWS_CA_BUNDLE": str(tmp_path / "ca")}).create(NAME, b"content")
        assert f"/trail/kms/audit/{NAME}" in state.objects
        with pytest.raises(ObjectStoreFailed, match=r"may need https://|closed the connection"):
            await bucket_at(address.replace("https", "http")).create(NAME, b"content")
        (tmp_path / "ca").write_text(files["ca"], encoding="utf-16", newline="\r\n")
        await S3Bucket(BUCKET, {**environment, "AWS_CA_BUNDLE": str(tmp_path / "ca")}).create(NAME, b"content")
    for name, reason in (("absent", "No such file"), ("key", "is not a file of PEM certificates")):
        with pytest.raises(ObjectStoreUnfit, match=f"AWS_CA_BUNDLE.* {reason}"):
            S3Bucket(BUCKET, {**CREDENTIALS, "AWS_CA_BUNDLE": str(tmp_path / name)})


async def test_a_self_signed_certificate_works_unless_it_is_marked_as_a_ca(tmp_path: Path) -> None:
    """`openssl req -x509` marks it so by default. The error says how to make one that works."""

    async def upload(*extensions: str) -> None:
        command = [program("openssl"), "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"]
        command += ["-keyout", "key", "-out", "certificate", "-subj", "/CN=store"]
        command += [word for one in ("subjectAltName=IP:127.0.0.1", *extensions) for word in ("-addext", one)]
        await trio.run_process(command, cwd=tmp_path, stderr=subprocess.DEVNULL)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(tmp_path / "certificate", tmp_path / "key")
        with misbehaving(tls=context) as (address, _):
            trust = {"AWS_ENDPOINT_URL_S3": address, "AWS_CA_BUNDLE": str(tmp_path / "certificate")}
            await S3Bucket(BUCKET, CREDENTIALS | trust).create(NAME, b"content")

    with pytest.raises(ObjectStoreFailed, match=r"certificate is marked as a CA's: .* basicConstraints=CA:FALSE"):
        await upload("basicConstraints=CA:TRUE")
    await upload("basicConstraints=CA:FALSE")


@pytest.mark.parametrize("missing", CREDENTIALS)
def test_credentials_are_taken_from_the_environment_alone(missing: str) -> None:
    """Without them no request is sent, not even to a metadata service."""
    environment = {name: value for name, value in CREDENTIALS.items() if name != missing}
    with pytest.raises(ObjectStoreUnfit, match=f"^s3://trail/kms/audit needs {missing} in the environment$"):
        S3Bucket(BUCKET, environment)


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("AWS_ENDPOINT_URL_S3", "not a url"),
        ("AWS_ENDPOINT_URL_S3", "ftp://127.0.0.1"),
        ("AWS_SECRET_ACCESS_KEY", f"{SECRET}\n"),
        ("AWS_SESSION_TOKEN", f"{SECRET}é"),
        ("AWS_DEFAULT_REGION", "us east"),
    ],
)
def test_malformed_variables_are_named_at_the_start(name: str, value: str) -> None:
    """Only their names are shown. Some values would make the client panic later."""
    with pytest.raises(ObjectStoreUnfit, match=f"the environment variable {name} has an invalid value") as refused:
        S3Bucket(BUCKET, {**CREDENTIALS, name: value})
    assert SECRET not in str(refused.value)


async def test_requests_use_the_current_variables_and_none_of_the_process(monkeypatch: pytest.MonkeyPatch) -> None:
    with misbehaving() as (old_address, old), misbehaving() as (address, state):
        monkeypatch.setenv("AWS_SESSION_TOKEN", "of-another-key")
        monkeypatch.setenv("AWS_ENDPOINT_URL_S3", old_address)
        variables = {"AWS_ENDPOINT_URL_S3": address}
        store = S3Bucket(BUCKET, lambda: variables)
        with pytest.raises(ObjectStoreFailed, match="needs AWS_ACCESS_KEY_ID"):
            await store.read(NAME, bytes_max=9)
        for key, token in (("FIRST", "its-own"), ("SECOND", "")):
            variables = variables | CREDENTIALS | {"AWS_ACCESS_KEY_ID": key, "AWS_SESSION_TOKEN": token}
            await store.read(NAME, bytes_max=9)
            assert old.requests == []
            assert f"Credential={key}/" in state.last_headers["Authorization"]
            assert state.last_headers["X-Amz-Security-Token"] == (token or None)


def test_store_shows_no_secret() -> None:
    store = S3Bucket(BUCKET, CREDENTIALS)
    assert SECRET not in f"{store} {store!r} {vars(store)}"


@pytest.mark.slow
async def test_panic_of_the_client_ends_no_node(monkeypatch: pytest.MonkeyPatch) -> None:
    """It is no Exception, and would go through everything."""

    class PanicException(BaseException):
        pass

    def panic(*_what: object, **_how: object) -> None:
        raise PanicException("request valid: InvalidUri")

    monkeypatch.setattr("obstore.put", panic)
    with pytest.raises(ObjectStoreFailed, match="request valid"):
        await S3Bucket(BUCKET, CREDENTIALS).create(NAME, b"content")


@pytest.mark.slow
async def test_rate_limited_probe_is_repeated_later(monkeypatch) -> None:
    monkeypatch.setattr("keycluster.node.common.object_stores.bucket.CREATES_BETWEEN_PROBES", 1)
    with misbehaving() as (address, state):
        state.overwrite, store = (429, b"<Error><Code>SlowDown</Code></Error>"), bucket_at(address)
        await store.create("first", b"content")
        state.overwrite = None
        await store.create("second", b"content")
        assert store.warning is None
        await store.create("third", b"content")
        assert "overwrites objects" in store.warning
