"""Reading delivered files from a bucket: moto's S3 server and misbehaving servers, all on loopback."""

import time
from collections.abc import Iterator

import pytest

from keycluster.cluster.environment import Bucket, ObjectStoreFailed, ObjectTooLarge, StoredObject
from keycluster.node.common.object_stores.bucket import S3Bucket
from keycluster.node.common.object_stores.s3_client import RETRIES
from tests.support.node.common.system.s3_server import CREDENTIALS, misbehaving, moto_server, s3_client, without_proxies

BUCKET = Bucket("trail", "kms/audit")
SIGNED = {"signature": "ab12", "signature-algorithm": "SHA256withRSA"}


@pytest.fixture(scope="module")
def moto() -> Iterator[str]:
    with moto_server(BUCKET.name) as address:
        yield address


@pytest.fixture(autouse=True)
def only_loopback(monkeypatch: pytest.MonkeyPatch) -> None:
    without_proxies(monkeypatch)


def reader_at(endpoint: str, bucket: Bucket = BUCKET, request_s_max: float = 5.0) -> S3Bucket:
    return S3Bucket(bucket, {**CREDENTIALS, "AWS_ENDPOINT_URL_S3": endpoint}, request_s_max=request_s_max)


@pytest.mark.slow
async def test_what_was_created_is_found(moto: str) -> None:
    """Without the prefix that is the bucket's, and with its metadata."""
    store = S3Bucket(BUCKET, {**CREDENTIALS, "AWS_ENDPOINT_URL_S3": moto})
    for name in ("t/a/1.gz", "t/a/2.gz", "t/a-", "t/b/1.gz", "u/1.gz"):
        await store.create(name, name.encode(), metadata=SIGNED)
    s3_client(moto).put_object(Bucket=BUCKET.name, Key="t/outside", Body=b"")
    reader = reader_at(moto)
    assert sorted(await reader.folders("t/")) == ["t/a/", "t/b/"]
    assert sorted(await reader.folders("t/", with_objects=True)) == ["t/a-", "t/a/", "t/b/"]
    assert list(await reader.names("t/", after="", count=3)) == ["t/a-", "t/a/1.gz", "t/a/2.gz"]
    assert list(await reader.names("t/", after="t/a/1.gz", count=9)) == ["t/a/2.gz", "t/b/1.gz"]
    # S3's console creates such directory markers.
    s3_client(moto).put_object(Bucket=BUCKET.name, Key=f"{BUCKET.prefix}/t/a/", Body=b"")
    assert list(await reader.names("t/", after="t/a-", count=2)) == ["t/a/", "t/a/1.gz"]
    assert list(await reader.names("nothing/", after="", count=9)) == []
    assert await reader.read("t/a/1.gz", bytes_max=8) == StoredObject(b"t/a/1.gz", SIGNED)
    assert await reader.read("t/a/3.gz", bytes_max=8) is None
    with pytest.raises(ObjectTooLarge):
        await reader.read("t/a/1.gz", bytes_max=7)


@pytest.mark.slow
async def test_missing_bucket_is_named(moto: str) -> None:
    """An empty list would say that there are no records."""
    reader = reader_at(moto, Bucket("nowhere"))
    for listing in (reader.folders("t/"), reader.names("t/", after="", count=9)):
        with pytest.raises(ObjectStoreFailed, match=r"^NoSuchBucket$"):
            await listing


@pytest.mark.slow
@pytest.mark.parametrize(
    ("does", "reason", "requests"),
    [
        ("403 AccessDenied", "AccessDenied", 1),
        ("400 ExpiredToken", "ExpiredToken", 1),
        ("503 SlowDown", "SlowDown", RETRIES + 1),
        ("hangs", "the request timed out", 1),
        ("trickles", "the request timed out", 1),
    ],
)
async def test_refusals_are_named_in_a_word(does: str, reason: str, requests: int) -> None:
    """Each call terminates, and only transient errors are retried."""
    with misbehaving(does) as (address, state):
        reader = reader_at(address, request_s_max=0.5 if requests == 1 else 10)
        began = time.monotonic()
        with pytest.raises(ObjectStoreFailed, match=f"^{reason}$"):
            await reader.read("t/a/1.gz", bytes_max=9)
        assert time.monotonic() - began < 10
        assert len(state.requests) == requests
