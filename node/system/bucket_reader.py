"""Reads a bucket in S3 or an S3-compatible store, for the commands that read the objects that nodes delivered."""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final, TypeVar

import obstore
import trio

from keycluster.cluster.environment import Bucket, ObjectStoreFailed, ObjectTooLarge, StoredObject
from keycluster.node.system.s3_client import REQUEST_S_MAX, ask, open_store, reason_of, run_in_thread

T = TypeVar("T")

THREADS_MAX: Final = 16
"""The limit on concurrent requests. It exceeds the callers' own concurrency, so that none waits for a thread."""
RETRIES: Final = 4
"""The number of retries after a transient failure. Among many thousands of requests, some are likely to fail."""
GRACE_S: Final = 5.0
OF_HTTP: Final = frozenset(
    ("cache-control", "content-disposition", "content-encoding", "content-language", "content-type", "storage-class")
)
"""Standard HTTP attributes that any object may have, as opposed to user-defined metadata."""


class S3Reader:
    """Implements `ObjectReader` for an S3 bucket."""

    def __init__(self, bucket: Bucket, environment: Mapping[str, str], *, request_s_max: float = REQUEST_S_MAX) -> None:
        """Validates the settings without connecting. Raises `ObjectStoreUnfit`.

        `request_s_max` is the timeout of one request, including its retries.
        """
        self._bucket = bucket
        self._store: Any = open_store(bucket, environment, request_s_max=request_s_max, retries=RETRIES)
        self._limiter = trio.CapacityLimiter(THREADS_MAX)
        self._seconds = 2 * request_s_max + GRACE_S
        """The overall deadline of a call. The last retry may begin just before `request_s_max` has passed."""

    def __str__(self) -> str:
        return str(self._bucket)

    async def folders(self, prefix: str) -> Sequence[str]:
        found = await self._list(partial(obstore.list_with_delimiter, self._store, prefix))
        return [f"{folder}/" for folder in found["common_prefixes"]]

    async def names(self, prefix: str, *, after: str, count: int) -> Sequence[str]:
        def first_page() -> Any:
            return next(obstore.list(self._store, prefix, offset=after or None, chunk_size=count), [])

        return [_name_of(found) for found in await self._list(first_page)]

    async def read(self, name: str, *, bytes_max: int) -> StoredObject | None:
        return await self._run(partial(self._read, name, bytes_max))

    def _read(self, name: str, bytes_max: int) -> StoredObject | None:
        try:
            found = ask(partial(obstore.get, self._store, name))
        except FileNotFoundError:
            return None
        if found.meta["size"] > bytes_max:
            raise ObjectTooLarge(name)
        own = {member: value for member, value in found.attributes.items() if member.lower() not in OF_HTTP}
        return StoredObject(bytes(ask(found.bytes)), own)

    async def _list(self, request: Callable[[], Any]) -> Any:
        try:
            return await self._run(partial(ask, request))
        except FileNotFoundError as error:  # There is no such bucket.
            raise ObjectStoreFailed(reason_of(error)) from None

    async def _run(self, work: Callable[[], T]) -> T:
        return await run_in_thread(work, seconds=self._seconds, limiter=self._limiter)


def _name_of(found: Any) -> str:
    """Returns a listed object's name, restoring the trailing `/` that `obstore` strips from directory markers.

    S3 consoles create such an empty object for each directory.
    """
    name: str = found["path"]
    return name if found["size"] or "." in name.rpartition("/")[2] else f"{name}/"
