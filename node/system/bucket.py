"""An `ObjectStore` backed by a bucket in S3 or an S3-compatible store.

Only nodes that deliver to a bucket import this module, and only they need `obstore`.

Objects are created with a conditional put. If the store ignores or rejects the condition, each object is read first.
"""

from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from http import HTTPStatus
from typing import Any, Final

import obstore
import structlog
import trio
from obstore.exceptions import AlreadyExistsError

from keycluster.cluster.environment import NO_METADATA, Bucket, ObjectStoreFailed, ObjectStoreUnfit, ObjectTaken
from keycluster.node.system.s3_client import (
    CLOSED_TEXT,
    REQUEST_S_MAX,
    RequestRefused,
    ask,
    open_store,
    reason_of,
    run_in_thread,
)

THREADS_MAX: Final = 4
"""The limit on concurrent S3 requests. It is separate from the limit on disk threads, since a hung request holds its
thread for a long time."""
LARGE_REQUESTS: Final = 2
"""The number of request timeouts that creating one object may take: one for the upload, and one to download an existing
object for comparison."""
GRACE_S: Final = 5.0

PROBE_NAME: Final = "keycluster/create-only"
PROBE: Final = b"Keycluster tries to create this object twice, to see whether this store overwrites objects.\n"
CONTENT_TYPE: Final = "application/gzip"
UNKNOWN_CONDITION: Final = frozenset({"NotImplemented", "InvalidArgument", "InvalidRequest", "UnsupportedArgument"})
"""Error codes with which a store may reject `If-None-Match`, besides status 501."""
DENIED: Final = frozenset({"AccessDenied", "403 Forbidden"})

log = structlog.get_logger(__name__)


class S3Bucket:
    """Implements `ObjectStore` for an S3 bucket."""

    def __init__(
        self,
        bucket: Bucket,
        environment: Mapping[str, str],
        *,
        request_s_max: float = REQUEST_S_MAX,
        content_type: str = CONTENT_TYPE,
    ) -> None:
        """Validates the settings without connecting. Raises `ObjectStoreUnfit`."""
        self._bucket = bucket
        self._request_s_max = request_s_max
        self._content_type = content_type
        self._limiter = trio.CapacityLimiter(THREADS_MAX)
        self._keeps_objects: bool | None = None
        """Whether the store honours conditional puts. None until it has been probed."""
        self._mode = "create"
        """The put mode: `create`, or `overwrite` if the store rejects conditional puts."""
        self._may_read = False
        """Whether the credentials are known to allow s3:GetObject."""
        # Not a `partial`, whose repr would show the credentials.
        self._open: Callable[[], Any] = lambda: open_store(bucket, environment, request_s_max=request_s_max)
        self._store: Any = self._open()

    def __str__(self) -> str:
        return str(self._bucket)

    @property
    def warning(self) -> str | None:
        if self._keeps_objects is not False:
            return None
        fault = "overwrites objects despite conditional puts" if self._mode == "create" else "has no conditional puts"
        return f"{self._bucket} {fault}: enable versioning or Object Lock, or use another store"

    async def create(self, name: str, content: bytes, *, metadata: Mapping[str, str] = NO_METADATA) -> None:
        seconds = LARGE_REQUESTS * self._request_s_max + GRACE_S
        work = partial(self._create, name, content, metadata)
        # An abandoned request continues in its thread. It may still create the object, which is harmless.
        await run_in_thread(work, seconds=seconds, limiter=self._limiter)

    async def probe(self) -> None:
        """Tests that objects can be created. Only the probe object is written. Raises `ObjectStoreFailed`."""
        seconds = LARGE_REQUESTS * self._request_s_max + GRACE_S
        self._keeps_objects = await run_in_thread(self._probe, seconds=seconds, limiter=self._limiter)

    async def has_probe(self) -> bool:
        """Whether the probe object is known to exist. Raises `ObjectStoreFailed` if the bucket is unusable."""
        return await run_in_thread(self._has_probe, seconds=self._request_s_max + GRACE_S, limiter=self._limiter)

    def _has_probe(self) -> bool:
        try:
            self._ask(obstore.get, PROBE_NAME)
        except FileNotFoundError as error:
            if reason_of(error) == "NoSuchBucket":
                raise ObjectStoreFailed(reason_of(error)) from None
            return False
        except RequestRefused as refusal:
            if str(refusal) not in DENIED:
                raise
            return False
        return True

    def _create(self, name: str, content: bytes, metadata: Mapping[str, str]) -> None:
        if self._keeps_objects is None:
            keeps_objects = self._probe()
            is_new, self._keeps_objects = self._keeps_objects is None, keeps_objects
            if is_new and self.warning is not None:  # Another thread may have probed concurrently.
                log.warning(self.warning)
        if not self._keeps_objects and self._holds(name, content, metadata):
            return
        if not self._put(name, content, metadata) and not self._holds(name, content, metadata):
            raise ObjectStoreFailed("an object existed, but disappeared before it could be compared")

    def _probe(self) -> bool:
        """Whether the store honours conditional puts, tested by creating the same object twice.

        The probe object stays in the bucket, so later starts need only one request.
        """
        try:
            is_created = self._put(PROBE_NAME, PROBE, NO_METADATA) and self._put(PROBE_NAME, PROBE, NO_METADATA)
        except RequestRefused as refusal:
            if refusal.status != HTTPStatus.NOT_IMPLEMENTED and str(refusal) not in UNKNOWN_CONDITION:
                raise
            # Only if an unconditional put succeeds do we know that it was the condition that the store rejected.
            self._put(PROBE_NAME, PROBE, NO_METADATA, mode="overwrite")
            self._mode = "overwrite"
            return False
        return not is_created

    def _put(self, name: str, content: bytes, metadata: Mapping[str, str], *, mode: str = "") -> bool:
        """Puts an object. Returns False if it exists, perhaps from an earlier attempt whose response was lost."""
        attributes = {"Content-Type": self._content_type, **metadata}
        options: dict[str, Any] = {"mode": mode or self._mode, "attributes": attributes}
        try:
            # A multipart upload would need more permissions.
            self._ask(obstore.put, name, content, use_multipart=False, **options)
        except RequestRefused as refusal:
            raise _naming_permission(refusal, "s3:PutObject") from None
        except AlreadyExistsError:
            self._reconnect()  # MinIO closes the connection after this response, without announcing it.
            return False
        except FileNotFoundError as error:  # There is no such bucket.
            raise ObjectStoreFailed(reason_of(error)) from None
        return True

    def _ask(self, request: Callable[..., Any], *arguments: object, **options: object) -> Any:
        """Runs an `obstore` call, and repeats it once if the store closes the connection. Raises as `ask` does.

        A store may close a kept connection at any moment, also just as a request is sent. That is no outage.
        """
        try:
            return ask(partial(request, self._store, *arguments, **options))
        except ObjectStoreFailed as failure:
            if str(failure) != CLOSED_TEXT:
                raise
        self._reconnect()
        return ask(partial(request, self._store, *arguments, **options))

    def _reconnect(self) -> None:
        """Replaces the client, and with it all kept connections."""
        with suppress(ObjectStoreUnfit):
            self._store = self._open()

    def _holds(self, name: str, content: bytes, metadata: Mapping[str, str]) -> bool:
        """Whether an identical object exists under `name`. Raises `ObjectTaken` if a different one does."""
        try:
            found = self._ask(obstore.get, name)
        except FileNotFoundError:
            return False
        except RequestRefused as refusal:
            # Without s3:ListBucket, S3 responds to a request for a missing object with AccessDenied.
            if str(refusal) in DENIED and not self._keeps_objects and self._can_read():
                return False
            raise _naming_permission(refusal, "s3:GetObject") from None
        is_same = found.meta["size"] == len(content) and metadata.items() <= found.attributes.items()
        if not is_same or bytes(ask(found.bytes)) != content:
            raise ObjectTaken(name)
        return True

    def _can_read(self) -> bool:
        """Whether the credentials allow reading, tested on the probe object, which is known to exist."""
        if not self._may_read:
            with suppress(RequestRefused, FileNotFoundError):
                ask(self._ask(obstore.get, PROBE_NAME).bytes)
                self._may_read = True
        return self._may_read


def _naming_permission(refusal: RequestRefused, permission: str) -> RequestRefused:
    if str(refusal) not in DENIED:
        return refusal
    return RequestRefused(f"{refusal}: the credentials need {permission}", refusal.status)
