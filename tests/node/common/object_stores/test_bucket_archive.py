"""A bucket as the archive's store: moto's S3 server and misbehaving servers, all on loopback."""

from collections.abc import Iterator

import pytest

from keycluster.cluster.environment import Bucket, ObjectStoreFailed, ObjectTaken, ObjectTooLarge, StoredObject
from keycluster.node.common.object_stores.bucket import S3Bucket
from tests.support.node.common.system.s3_server import CREDENTIALS, misbehaving, moto_server, s3_client, without_proxies

pytestmark = pytest.mark.slow

BUCKET = Bucket("backups", "kms/archive")
NAMES = ["r/t/changes/0/1.kcchanges", "r/t/changes/0/2.kcchanges", "r/t/changes/1/3.kcchanges", "r/u/1.kcpart"]


@pytest.fixture(scope="module")
def moto() -> Iterator[str]:
    with moto_server(BUCKET.name) as address:
        yield address


@pytest.fixture(autouse=True)
def only_loopback(monkeypatch: pytest.MonkeyPatch) -> None:
    without_proxies(monkeypatch)


def archive_at(endpoint: str, bucket: Bucket = BUCKET) -> S3Bucket:
    return S3Bucket(bucket, {**CREDENTIALS, "AWS_ENDPOINT_URL_S3": endpoint})


async def test_objects_are_created_listed_read_and_removed(moto: str) -> None:
    archive = archive_at(moto)
    for name in reversed(NAMES):
        await archive.create(name, name.encode())
    with pytest.raises(ObjectTaken):
        await archive.create(NAMES[0], b"another")
    stored = s3_client(moto).head_object(Bucket=BUCKET.name, Key=f"{BUCKET.prefix}/{NAMES[0]}")
    assert stored["ContentType"] == "application/octet-stream"

    assert "r/" in await archive.folders("")
    assert sorted(await archive.folders("r/")) == ["r/t/", "r/u/"]
    assert await archive.names("r/t/changes/", after="", count=2) == NAMES[:2]
    assert await archive.names("r/t/changes/", after=NAMES[0], count=9) == NAMES[1:3]
    assert await archive.names("r/t/changes/", after=NAMES[1][:-1], count=1) == [NAMES[1]]
    assert await archive.read(NAMES[0], bytes_max=99) == StoredObject(NAMES[0].encode(), {})
    with pytest.raises(ObjectTooLarge):
        await archive.read(NAMES[0], bytes_max=9)

    for _ in range(2):
        await archive.remove(NAMES[0])
    assert await archive.read(NAMES[0], bytes_max=99) is None
    assert await archive.names("r/", after="", count=9) == NAMES[1:]


@pytest.mark.parametrize("refusal", [None, (501, b"")], ids=["ignored", "rejected"])
async def test_a_store_needs_no_conditional_puts(refusal: tuple[int, bytes] | None) -> None:
    """A repeated upload, as after a lost response, succeeds."""
    with misbehaving() as (address, state):
        state.conditional_put = refusal
        archive = archive_at(address)
        for _ in range(2):
            await archive.create(NAMES[0], b"content")
        assert (await archive.read(NAMES[0], bytes_max=99)).content == b"content"


async def test_a_missing_bucket_is_named(moto: str) -> None:
    with pytest.raises(ObjectStoreFailed, match=r"^NoSuchBucket$"):
        await archive_at(moto, Bucket("nowhere")).create(NAMES[0], b"content")


async def test_a_denied_removal_is_named() -> None:
    """The library's message begins with the object's name, which is long enough to crowd out the cause."""
    with misbehaving() as (address, _), pytest.raises(ObjectStoreFailed, match=r"^AccessDenied$"):
        await archive_at(address).remove("r" * 200)
