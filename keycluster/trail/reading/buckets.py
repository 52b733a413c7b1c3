"""A bucket as a source of the trail's files.

Each request has high latency, and concurrent ones take hardly longer, so files are prefetched. The requests run in a
separate event loop, because the code that reads a trail is synchronous.

A listing takes 200 MB of memory per million files. An object name that isn't a valid path, such as one with `//`, fails
the listing, and the error names the object.
"""

import os
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from errno import EIO, ENOENT
from functools import partial
from itertools import takewhile
from typing import Final

import trio
from anyio.from_thread import BlockingPortal, start_blocking_portal

from keycluster.cluster.backoff import Backoff
from keycluster.cluster.environment import (
    ARCHIVED,
    NO_METADATA,
    ObjectStore,
    ObjectStoreFailed,
    ObjectTooLarge,
    StoredObject,
)
from keycluster.trail.reading.sources import THROTTLED, FileTooLarge, SourceFailed, Span, metadata_beside

AHEAD: Final = 8
"""Number of requests in flight."""
AHEAD_BYTES_MAX: Final = 8 << 20
"""Maximum size of a prefetched file; larger ones are read on demand. This limits prefetch memory to 64 MiB."""
NAMES_PER_PAGE: Final = 1_000
"""S3's maximum page size."""
FAILURES_MAX: Final = 5
"""Number of consecutive read failures after which the bucket itself is considered to have failed."""
PATIENCE_S: Final = 120.0
"""A throttled request is repeated for this long, because a reader that gives up loses all its work."""
RETRY_FIRST_S: Final = 1.0
RETRY_LONGEST_S: Final = 10.0


@contextmanager
def event_loop() -> Iterator[BlockingPortal]:
    """Runs an event loop for `BucketSource`'s requests. Cancels the remaining ones on exit."""
    with start_blocking_portal("trio") as loop:
        try:
            yield loop
        finally:
            loop.call(loop.stop, True)


class BucketSource:
    """Implements `Source` for a bucket."""

    def __init__(
        self,
        bucket: ObjectStore,
        loop: BlockingPortal,
        *,
        prefetch_bytes: int | None = None,
        patience_s: float = PATIENCE_S,
    ) -> None:
        """`prefetch_bytes` lowers the limit on all prefetched files together."""
        self._ahead_bytes = AHEAD_BYTES_MAX if prefetch_bytes is None else min(AHEAD_BYTES_MAX, prefetch_bytes // AHEAD)
        self._patience_s = patience_s
        self._bucket = bucket
        self._loop = loop
        self._expected: Iterator[str] = iter(())
        self._begun: dict[str, Future[StoredObject | None]] = {}
        """The prefetches in flight, by file name, in order."""
        self._last: tuple[str, Mapping[str, str]] = "", NO_METADATA
        """The name of the file that was read last, and its metadata."""
        self._failures = 0

    def folders(self, prefixes: Iterable[str], *, with_files: bool = False) -> Iterator[str]:
        for found in self._each(partial(self._bucket.folders, prefix, with_objects=with_files) for prefix in prefixes):
            yield from found

    def names(self, spans: Iterable[Span]) -> Iterator[str]:
        spans = list(spans)
        first_pages = self._each(partial(self._page, span, span.after) for span in spans)
        for span, first in zip(spans, first_pages, strict=True):
            page = first
            while page:
                wanted = [name for name in page if not span.before or name < span.before]
                yield from (name for name in wanted if not name.endswith("/"))
                is_last = len(wanted) < NAMES_PER_PAGE
                page = () if is_last else self._answer(self._start(partial(self._page, span, page[-1])))

    async def _page(self, span: Span, after: str) -> Sequence[str]:
        return await self._bucket.names(span.prefix, after=after, count=NAMES_PER_PAGE)

    def expect(self, names: Iterable[str]) -> None:
        for future in self._begun.values():
            future.cancel()
        self._begun.clear()
        self._expected = iter(names)
        self._read_ahead()

    def read(self, name: str, bytes_max: int) -> bytes:
        begun = self._take(name)
        if begun is not None:
            with suppress(FileTooLarge):  # Too large to prefetch.
                return self._content(name, begun, bytes_max)
        return self._content(name, self._begin(name, bytes_max), bytes_max)

    def metadata(self, name: str) -> Mapping[str, str]:
        if self._last[0] != name:
            self.read(name, AHEAD_BYTES_MAX)
        return self._last[1] or metadata_beside(self, name)

    def create(self, name: str, content: bytes) -> None:
        self._answer(self._start(partial(self._bucket.create, name, content)), name)

    def place(self, name: str) -> str:
        return f"{self._bucket}/{name}"

    def _begin(self, name: str, bytes_max: int) -> Future[StoredObject | None]:
        return self._start(partial(self._bucket.read, name, bytes_max=bytes_max))

    def _start[T](self, request: Callable[[], Awaitable[T]]) -> Future[T]:
        return self._loop.start_task_soon(self._patiently, request)

    async def _patiently[T](self, request: Callable[[], Awaitable[T]]) -> T:
        until = trio.current_time() + self._patience_s
        backoff = Backoff(first_s=RETRY_FIRST_S, longest_s=RETRY_LONGEST_S)
        while True:
            try:
                return await request()
            except ObjectStoreFailed as failure:
                if not failure.is_throttled or trio.current_time() >= until:
                    raise
            await trio.sleep(backoff.take())

    def _read_ahead(self) -> None:
        while len(self._begun) < AHEAD and (name := next(self._expected, None)) is not None:
            self._begun[name] = self._begin(name, self._ahead_bytes)

    def _take(self, name: str) -> Future[StoredObject | None] | None:
        """Returns the file's prefetch, if there is one, and cancels the earlier prefetches."""
        found = self._begun.get(name)
        if found is not None:
            for skipped in list(takewhile(lambda begun: begun != name, self._begun)):
                self._begun.pop(skipped).cancel()
            del self._begun[name]
            self._read_ahead()
        return found

    def _content(self, name: str, request: Future[StoredObject | None], bytes_max: int) -> bytes:
        try:
            found = self._answer(request, name)
        except OSError as error:
            self._failures += error.errno == EIO and error.strerror != ARCHIVED
            if self._failures >= FAILURES_MAX:
                raise SourceFailed(f"{self._bucket}: {error.strerror}") from None
            raise
        self._failures = 0
        if found is None:
            raise FileNotFoundError(ENOENT, os.strerror(ENOENT), self.place(name))
        if len(found.content) > bytes_max:
            raise FileTooLarge(self.place(name))
        self._last = name, found.metadata
        return found.content

    def _each[T](self, requests: Iterable[Callable[[], Awaitable[T]]]) -> Iterator[T]:
        """Runs up to `AHEAD` requests concurrently, and yields their results in order."""
        waiting = deque[Future[T]]()
        try:
            for request in requests:
                waiting.append(self._start(request))
                if len(waiting) == AHEAD:
                    yield self._answer(waiting.popleft())
            while waiting:
                yield self._answer(waiting.popleft())
        finally:
            for unwanted in waiting:
                unwanted.cancel()

    def _answer[T](self, request: Future[T], name: str = "") -> T:
        """Waits for a request, which has its own timeout. Raises OSError."""
        # Raising the future's exception would create a reference cycle, which keeps the callers' files in memory.
        failure = request.exception()
        if isinstance(failure, ObjectTooLarge):
            raise FileTooLarge(self.place(name))
        if isinstance(failure, ObjectStoreFailed):
            reason = f"{failure} ({THROTTLED})" if failure.is_throttled else str(failure)
            raise OSError(EIO, reason, self.place(name).removesuffix("/"))
        return request.result()
