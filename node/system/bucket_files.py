"""Large files in a bucket: S3, or what speaks its protocol. For commands that keep backups there."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO, Final

import obstore
import trio

from keycluster.cluster.environment import Bucket, ObjectStoreFailed
from keycluster.node.system.s3_client import REQUEST_S_MAX, ask, open_store, reason_of, run_in_thread

PART_BYTES: Final = 8 << 20
"""S3 takes up to 10,000 parts for one object. A part meets its deadline on a link of 1.4 Mbit/s."""
PARTS_IN_FLIGHT: Final = 1
"""Concurrent parts share the link but each has its own deadline, so on a slow link all of them would time out."""
RETRIES: Final = 4
GRACE_S: Final = 5.0

Progress = Callable[[int], None]
"""Takes the number of bytes transferred so far. It may be called from another thread."""


def _no_progress(_done: int) -> None:
    pass


class BucketFiles:
    """Files by their names directly below the bucket's prefix. All methods raise `ObjectStoreFailed`."""

    def __init__(self, bucket: Bucket, environment: Mapping[str, str], *, request_s_max: float = REQUEST_S_MAX) -> None:
        """Doesn't connect yet. Raises `ObjectStoreUnfit`. `request_s_max`: for a request and its retries."""
        self._store: Any = open_store(bucket, environment, request_s_max=request_s_max, retries=RETRIES)
        self._request_s_max = request_s_max
        self._limiter = trio.CapacityLimiter(1)

    async def names(self) -> Sequence[str]:
        """In no order."""
        found = await self._run(partial(obstore.list_with_delimiter, self._store))
        return [one["path"] for one in found["objects"]]

    async def put(self, name: str, source: Path, size: int, progress: Progress = _no_progress) -> bool:
        """Uploads a file of `size` bytes, and returns whether the bucket keeps versions.

        The object appears once it is whole. The store checks each part against its SHA-256.
        """

        def upload() -> Any:
            with source.open("rb") as file:
                content = _parts(file, progress) if size > PART_BYTES else file.read()
                return obstore.put(self._store, name, content, chunk_size=PART_BYTES, max_concurrency=PARTS_IN_FLIGHT)

        stored = await self._run(upload, requests=3 + size // PART_BYTES)
        return stored["version"] not in (None, "null")

    async def size(self, name: str) -> int | None:
        """None if there is no such object."""

        def head() -> int | None:
            try:
                return int(obstore.head(self._store, name)["size"])
            except FileNotFoundError:
                return None

        size: int | None = await self._run(head)
        return size

    async def read(self, name: str, start: int, length: int) -> bytes:
        """Returns fewer bytes if the object ends earlier."""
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
