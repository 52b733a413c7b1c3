"""Uploads and downloads large files in S3 or an S3-compatible store, for the commands that keep backups there."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO, Final

import obstore
import trio

from keycluster.cluster.environment import Bucket, ObjectStoreFailed
from keycluster.node.system.s3_client import REQUEST_S_MAX, ask, open_store, reason_of, run_in_thread

PART_BYTES: Final = 8 << 20
"""The multipart upload's part size. S3 allows 10,000 parts per object. A part meets its deadline at 1.4 Mbit/s."""
PARTS_IN_FLIGHT: Final = 1
"""The number of parts uploaded concurrently. They share the bandwidth but each has its own deadline, so on a slow link
too many would all time out."""
RETRIES: Final = 4
GRACE_S: Final = 5.0

Progress = Callable[[int], None]
"""A progress callback, called with the number of bytes transferred so far, possibly from another thread."""


def _no_progress(_done: int) -> None:
    pass


class BucketFiles:
    """Accesses files by name, directly below the bucket's prefix. All methods raise `ObjectStoreFailed`."""

    def __init__(self, bucket: Bucket, environment: Mapping[str, str], *, request_s_max: float = REQUEST_S_MAX) -> None:
        """Validates the settings without connecting. Raises `ObjectStoreUnfit`.

        `request_s_max` is the timeout of one request, including its retries.
        """
        self._store: Any = open_store(bucket, environment, request_s_max=request_s_max, retries=RETRIES)
        self._request_s_max = request_s_max
        self._limiter = trio.CapacityLimiter(1)

    async def names(self) -> Sequence[str]:
        """Returns the names of all files, in no particular order."""
        found = await self._run(partial(obstore.list_with_delimiter, self._store))
        return [one["path"] for one in found["objects"]]

    async def put(self, name: str, source: Path, size: int, progress: Progress = _no_progress) -> bool:
        """Uploads a file of `size` bytes, and returns whether the bucket has versioning enabled.

        The object appears only once it is complete. The store checks each part against its SHA-256.
        """

        def upload() -> Any:
            with source.open("rb") as file:
                content = _parts(file, progress) if size > PART_BYTES else file.read()
                return obstore.put(self._store, name, content, chunk_size=PART_BYTES, max_concurrency=PARTS_IN_FLIGHT)

        stored = await self._run(upload, requests=3 + size // PART_BYTES)
        return stored["version"] not in (None, "null")

    async def size(self, name: str) -> int | None:
        """Returns the object's size in bytes, or None if there is no such object."""

        def head() -> int | None:
            try:
                return int(obstore.head(self._store, name)["size"])
            except FileNotFoundError:
                return None

        size: int | None = await self._run(head)
        return size

    async def read(self, name: str, start: int, length: int) -> bytes:
        """Reads `length` bytes at offset `start`, or fewer if the object ends earlier."""
        return bytes(await self._run(partial(obstore.get_range, self._store, name, start=start, length=length)))

    async def get(self, name: str, target: BinaryIO, size: int, progress: Progress = _no_progress) -> None:
        """Downloads an object of `size` bytes part by part, so that no deadline depends on its size."""
        for start in range(0, size, PART_BYTES):
            part = await self.read(name, start, PART_BYTES)
            await trio.to_thread.run_sync(target.write, part)
            progress(start + len(part))

    async def remove(self, name: str) -> None:
        await self._run(partial(obstore.delete, self._store, name))

    async def _run(self, request: Any, *, requests: int = 1) -> Any:
        try:
            return await run_in_thread(
                partial(ask, request), seconds=2 * requests * self._request_s_max + GRACE_S, limiter=self._limiter
            )
        except FileNotFoundError as error:  # There is no such bucket or object.
            raise ObjectStoreFailed(reason_of(error)) from None


def _parts(file: BinaryIO, progress: Progress) -> Iterator[bytes]:
    while part := file.read(PART_BYTES):
        yield part
        progress(file.tell())
