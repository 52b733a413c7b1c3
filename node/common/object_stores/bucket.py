"""An `ObjectStore` backed by a bucket in S3 or an S3-compatible store.

Only nodes and commands that use a bucket import this module, and only they need `obstore`.

Objects are created with a conditional put. Unless a probe shows that the store honours the condition, each object is
read first.

Credentials without `s3:ListBucket` get status 403 for a missing object, which is expected.
"""

import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from http import HTTPStatus
from pathlib import Path
from typing import Any, BinaryIO, Final, override

import obstore
import structlog
import trio
from obstore.exceptions import AlreadyExistsError

from keycluster.cluster.environment import (
    NO_METADATA,
    Bucket,
    ObjectStoreFailed,
    ObjectTaken,
    ObjectTooLarge,
    Renewable,
    StoredObject,
)
from keycluster.node.common.object_stores.s3_client import REQUEST_S_MAX, RequestRefused, S3Client, ask, reason_of
from keycluster.node.common.object_stores.version_listing import VersionListing

PART_BYTES: Final = 8 << 20
"""The multipart upload's part size. S3 allows 10,000 parts per object. A part meets its deadline at 1.4 Mbit/s."""
PARTS_IN_FLIGHT: Final = 1
"""The number of parts uploaded concurrently. They share the bandwidth but each has its own deadline, so on a slow link
too many would all time out."""
OF_HTTP: Final = frozenset(
    ("cache-control", "content-disposition", "content-encoding", "content-language", "content-type", "storage-class")
)
"""Standard HTTP attributes that any object may have, as opposed to user-defined metadata."""

PROBE_NAME: Final = "keycluster/create-only"
PROBE: Final = b"Keycluster tries to create this object twice, to see whether this store overwrites objects.\n"
CREATES_BETWEEN_PROBES: Final = 100
"""A rate-limited probe is repeated after this many objects. Before each one, its retries would slow delivery down."""
UNKNOWN_CONDITION: Final = frozenset({"NotImplemented", "InvalidArgument", "InvalidRequest", "UnsupportedArgument"})
"""Error codes with which a store may reject `If-None-Match`, besides status 501."""
KEY_HEADER: Final = "x-amz-server-side-encryption-aws-kms-key-id"
KEY_CHARS_MAX: Final = 2_048
ORDER_SAMPLE: Final = 500
"""The fewest names by which a listing's order is judged. They fit into one response."""
REPEATS_MAX: Final = 10_000
"""A listing that repeats this many names goes in circles."""

Progress = Callable[[int], None]
"""A progress callback, called with the number of bytes transferred so far, possibly from another thread."""

log = structlog.get_logger(__name__)


class S3Bucket:
    """Implements `ObjectStore` for an S3 bucket, and transfers large files. All methods raise `ObjectStoreFailed`."""

    def __init__(
        self, bucket: Bucket, variables: Renewable[Mapping[str, str]], *, request_s_max: float = REQUEST_S_MAX
    ) -> None:
        """Doesn't connect yet. Raises `ObjectStoreUnfit` as `S3Client` does."""
        self._bucket = bucket
        self._client = S3Client(bucket, variables, request_s_max=request_s_max)
        self._keeps_objects: bool | None = None
        """Whether the store honours conditional puts. None until it has been probed."""
        self._creates_until_probe = 0
        self._refuses_probe = False
        """Whether the store has refused the probe but accepted another object, as a write-once bucket does."""
        self._mode = "create"
        """The put mode: `create`, or `overwrite` if the store rejects conditional puts."""
        self._is_versioned = False
        """Whether the last put got a version id."""
        self._may_read = False
        """Whether the credentials are known to allow s3:GetObject."""

    @override
    def __str__(self) -> str:
        return str(self._bucket)

    @property
    def warning(self) -> str | None:
        if self._keeps_objects is not False or self._is_versioned or self._refuses_probe:
            return None
        fault = "overwrites objects despite conditional puts" if self._mode == "create" else "has no conditional puts"
        return f"{self._bucket} {fault}: enable versioning or Object Lock, or use another store"

    # Reading.

    async def folders(self, prefix: str, *, with_objects: bool = False) -> Sequence[str]:
        found = await self._request(obstore.list_with_delimiter, prefix)
        folders = {f"{folder}/" for folder in found["common_prefixes"] if folder.startswith(prefix)}
        objects = {one["path"] for one in found["objects"] if with_objects and one["path"].startswith(prefix)}
        return sorted(folders | objects)

    async def names(self, prefix: str, *, after: str, count: int) -> Sequence[str]:
        def first(store: Any) -> list[str]:
            pages = obstore.list(store, prefix, offset=after or None, chunk_size=max(count, ORDER_SAMPLE))
            return first_names((map(_name_of, page) for page in pages), prefix, after=after, count=count)

        return await self._request(first)

    def all_versions(self) -> VersionListing:
        return VersionListing(self._client, self._bucket.prefix)

    async def is_versioned(self, name: str) -> bool:
        """Whether an existing object has a version id. That needs no permission for versions."""
        headers, _ = await self._client.run(partial(self._client.get, "HEAD", name, {}))
        return headers.get("x-amz-version-id", "null") != "null"

    async def encryption_key(self, name: str) -> str | None:
        headers, _ = await self._client.run(partial(self._client.get, "HEAD", name, {}))
        return headers.get(KEY_HEADER, "")[:KEY_CHARS_MAX] or None

    async def read(self, name: str, *, bytes_max: int) -> StoredObject | None:
        return await self._read(name, bytes_max, {})

    async def _read(self, name: str, bytes_max: int, options: Any) -> StoredObject | None:
        def get(store: Any) -> StoredObject | None:
            try:
                found = obstore.get(store, name, options=options)
            except FileNotFoundError:
                return None
            if found.meta["size"] > bytes_max:
                raise ObjectTooLarge(name)
            own = {field: value for field, value in found.attributes.items() if field.lower() not in OF_HTTP}
            return StoredObject(bytes(found.bytes()), own)

        return await self._request(get)

    async def _request[T](self, call: Callable[..., T], *arguments: object, **options: object) -> T:
        return await self._client.run(partial(self._client.request, call, *arguments, **options))

    # Large files, directly below the bucket's prefix.

    async def file_names(self) -> Sequence[str]:
        return sorted({one["path"] for one in (await self._request(obstore.list_with_delimiter))["objects"]})

    async def upload(self, name: str, source: Path, size: int, progress: Progress) -> bool:
        """Uploads a file of `size` bytes, and returns whether the bucket has versioning enabled.

        The object appears only once it is complete. The store checks each part against its SHA-256.
        """

        def put(store: Any) -> Any:
            with source.open("rb") as file:
                content = _parts(file, progress) if size > PART_BYTES else file.read()
                return obstore.put(store, name, content, chunk_size=PART_BYTES, max_concurrency=PARTS_IN_FLIGHT)

        stored = await self._client.run(partial(self._client.request, put), requests=3 + size // PART_BYTES)
        return stored["version"] not in (None, "null")

    async def size(self, name: str) -> int | None:
        """Returns the object's size in bytes, or None if there is no such object."""

        def head(store: Any) -> int | None:
            try:
                return int(obstore.head(store, name)["size"])
            except FileNotFoundError:
                return None

        return await self._request(head)

    async def read_range(self, name: str, start: int, length: int) -> bytes:
        """Reads `length` bytes at offset `start`, or fewer if the object ends earlier."""
        return bytes(await self._request(obstore.get_range, name, start=start, length=length))

    async def download(self, name: str, target: BinaryIO, size: int, progress: Progress) -> None:
        """Downloads an object of `size` bytes part by part, so that no deadline depends on its size."""
        for start in range(0, size, PART_BYTES):
            part = await self.read_range(name, start, PART_BYTES)
            await trio.to_thread.run_sync(target.write, part)
            progress(start + len(part))

    # Writing.

    async def create(self, name: str, content: bytes, *, metadata: Mapping[str, str] = NO_METADATA) -> None:
        # An abandoned request continues in its thread. It may still create the object, which is harmless.
        await self._client.run(partial(self._create, name, content, metadata))

    async def remove(self, name: str) -> None:
        def delete(store: Any) -> None:
            with suppress(FileNotFoundError):
                obstore.delete(store, name)

        await self._request(delete)

    async def probe(self) -> None:
        """Tests that objects can be created. Only probe objects are written."""
        try:
            self._keeps_objects = await self._client.run(self._probe)
        except RequestRefused as refusal:
            if refusal.status >= HTTPStatus.INTERNAL_SERVER_ERROR:
                raise
            # Only a new name tells a write-once bucket from credentials that may not write.
            await self._client.run(partial(self._put_new, f"{PROBE_NAME}-{os.urandom(8).hex()}", PROBE, NO_METADATA))

    async def default_encryption_key(self) -> str | None:
        """Returns `encryption_key` for a new object. It rewrites the probe object, which may predate the setting."""
        with suppress(RequestRefused):  # A bucket policy may require conditional puts.
            await self._client.run(partial(self._put, PROBE_NAME, PROBE, NO_METADATA, mode="overwrite"))
        return await self.encryption_key(PROBE_NAME)

    async def has_probe(self) -> bool:
        """Whether the probe object is known to exist."""
        return await self._client.run(self._has_probe)

    def _has_probe(self) -> bool:
        try:
            self._client.request(obstore.get, PROBE_NAME)
        except FileNotFoundError as error:
            if reason_of(error) == "NoSuchBucket":
                raise ObjectStoreFailed(reason_of(error)) from None
            return False
        except RequestRefused as refusal:
            if not refusal.is_denied:
                raise
            return False
        return True

    def _create(self, name: str, content: bytes, metadata: Mapping[str, str]) -> None:
        if self._creates_until_probe > 0:
            self._creates_until_probe -= 1
        elif self._keeps_objects is None:
            try:
                keeps_objects = self._probe()
            except RequestRefused as refusal:
                if refusal.status >= HTTPStatus.INTERNAL_SERVER_ERROR:
                    raise
                self._create_unprobed(name, content, metadata, refusal)
                return
            is_new, self._keeps_objects = self._keeps_objects is None, keeps_objects
            if is_new and self.warning is not None:  # Another thread may have probed concurrently.
                log.warning(self.warning)
        if self._keeps_objects or not self._holds(name, content, metadata):
            self._put_or_compare(name, content, metadata)

    def _create_unprobed(self, name: str, content: bytes, metadata: Mapping[str, str], refusal: RequestRefused) -> None:
        """Reads before writing. A write-once bucket refuses the probe at every start, but accepts new objects."""
        try:
            if self._holds(name, content, metadata):
                return
        except RequestRefused:
            raise refusal from None
        self._put_or_compare(name, content, metadata)
        if refusal.is_transient:  # A rate limit doesn't tell whether the store overwrites objects.
            self._creates_until_probe = CREATES_BETWEEN_PROBES
            return
        # Not earlier: if the credentials were at fault, the probe must be repeated once they are corrected.
        self._refuses_probe, self._keeps_objects = True, False
        log.info("the bucket refuses the probe, so objects are read before they are written", bucket=str(self))

    def _put_or_compare(self, name: str, content: bytes, metadata: Mapping[str, str]) -> None:
        put = self._put if self._keeps_objects else self._put_new
        if not put(name, content, metadata) and not self._holds(name, content, metadata):
            raise ObjectStoreFailed("an object existed, but disappeared before it could be compared")

    def _probe(self) -> bool:
        """Whether the store honours conditional puts, tested by creating the same object twice.

        The probe object stays in the bucket, so later starts need only one request.
        """
        return not all(self._put_new(PROBE_NAME, PROBE, NO_METADATA) for _ in range(2))

    def _put_new(self, name: str, content: bytes, metadata: Mapping[str, str]) -> bool:
        """Like `_put`, but drops the condition if the store rejects it. Only for a probe or an absent object."""
        try:
            return self._put(name, content, metadata)
        except RequestRefused as refusal:
            if refusal.status != HTTPStatus.NOT_IMPLEMENTED and str(refusal) not in UNKNOWN_CONDITION:
                raise
        # Only if an unconditional put is accepted do we know that it was the condition that the store rejected.
        is_created = self._put(name, content, metadata, mode="overwrite")
        self._mode = "overwrite"
        return is_created

    def _put(self, name: str, content: bytes, metadata: Mapping[str, str], *, mode: str = "") -> bool:
        """Puts an object. Returns False if it exists, perhaps from an earlier attempt whose response was lost."""
        content_type = "application/gzip" if name.endswith(".gz") else "application/octet-stream"
        attributes = {"Content-Type": content_type, **metadata}
        options: dict[str, Any] = {"mode": mode or self._mode, "attributes": attributes}
        try:
            # A multipart upload would need more permissions.
            stored = self._client.request(obstore.put, name, content, use_multipart=False, **options)
        except RequestRefused as refusal:
            raise _naming_permission(refusal, "s3:PutObject") from None
        except AlreadyExistsError:
            self._client.reconnect()  # MinIO closes the connection after this response, without announcing it.
            return False
        self._is_versioned = stored["version"] not in (None, "null")
        return True

    def _holds(self, name: str, content: bytes, metadata: Mapping[str, str]) -> bool:
        """Whether an identical object exists under `name`. Raises `ObjectTaken` if a different one does."""
        try:
            found = self._client.request(obstore.get, name)
        except FileNotFoundError:
            return False
        except RequestRefused as refusal:
            # Without s3:ListBucket, S3 responds to a request for a missing object with AccessDenied.
            if refusal.is_denied and not self._keeps_objects and self._can_read():
                return False
            raise _naming_permission(refusal, "s3:GetObject") from None
        is_same = found.meta["size"] == len(content) and metadata.items() <= found.attributes.items()
        if not is_same or bytes(ask(found.bytes)) != content:
            raise ObjectTaken(name)
        return True

    def _can_read(self) -> bool:
        """Whether the credentials allow reading, tested on the probe object."""
        if not self._may_read:
            with suppress(RequestRefused, FileNotFoundError):
                ask(self._client.request(obstore.get, PROBE_NAME).bytes)
                self._may_read = True
        return self._may_read


def first_names(pages: Iterable[Iterable[str]], prefix: str, *, after: str, count: int) -> list[str]:
    """Returns what `ObjectStore.names` promises, from a listing that may repeat names, begin too early or be unsorted.

    In a versioned bucket, SeaweedFS repeats the name `after`, which would pass for a fork of the archive.
    """
    seen: set[str] = set()
    wanted: list[str] = []
    listed, is_sorted = 0, True
    for page in pages:
        for name in page:
            if name not in seen and name > after and name.startswith(prefix):
                is_sorted = is_sorted and (not wanted or wanted[-1] < name)
                wanted.append(name)
            seen.add(name)
            listed += 1
        if listed - len(seen) > REPEATS_MAX:
            raise ObjectStoreFailed("its listing repeats the same names without end")
        if is_sorted and len(wanted) >= count:  # In an unsorted listing, the first name may come last.
            break
    return sorted(wanted)[:count]


def _naming_permission(refusal: RequestRefused, permission: str) -> RequestRefused:
    if not refusal.is_denied:
        return refusal
    return RequestRefused(f"{refusal}: the credentials need {permission}", refusal.status)


def _name_of(found: Any) -> str:
    """Returns a listed object's name, restoring the trailing `/` that `obstore` strips from directory markers.

    S3 consoles create such an empty object for each directory.
    """
    name: str = found["path"]
    return name if found["size"] or "." in name.rpartition("/")[2] else f"{name}/"


def _parts(file: BinaryIO, progress: Progress) -> Iterator[bytes]:
    while part := file.read(PART_BYTES):
        yield part
        progress(file.tell())
