"""A simulated bucket with outages, to which all nodes of a region deliver their audit files, or their archive.

Use it with `Environment(…, open_bucket=store.open)` and `objects = "s3://trail"` in each node's configuration.

Nodes that crash, hang or lose their disks don't affect its objects.
"""

import random
from collections import Counter
from collections.abc import Mapping, Sequence
from enum import StrEnum
from typing import Final, override

import trio

from keycluster.cluster.environment import (
    NO_METADATA,
    Bucket,
    ObjectStoreFailed,
    ObjectTaken,
    ObjectTooLarge,
    StoredObject,
)

REQUEST_S: Final = 0.05
TRAIL: Final = Bucket("trail")
ARCHIVE: Final = Bucket("archive")
WELL_S: Final = (1.0, 20.0)
OUT_S: Final = (0.5, 15.0)
"""The ranges of the time between outages and of their duration."""
SILENT_S: Final = 30.0
"""The time after which the product's client gives up on a hanging request."""


class Outage(StrEnum):
    """The effect of an outage on a request."""

    REFUSES = "refuses"
    HANGS = "hangs"
    """The request times out, but the object may have been created anyway."""
    LOSES_ANSWERS = "loses answers"
    """The object is created, but the node gets an error."""


class SimObjectStore:
    """The `ObjectStore` interface."""

    warning = None

    def __init__(self, seed: int | str, bucket: Bucket = TRAIL) -> None:
        self._bucket = bucket
        self.outage: Outage | None = None
        """The current outage, which can be set at any time. It affects the requests that arrive while it is set."""
        self.objects: dict[str, StoredObject] = {}
        self.rotten: set[str] = set()
        """The objects whose checksums are wrong. As in MinIO, reading one looks like an outage."""
        self.default_key: str | None = None
        """The KMS key that encrypts new objects."""
        self._encrypted: dict[str, str | None] = {}
        self.suffered: Counter[Outage] = Counter()
        """The number of requests affected by each kind of outage."""
        self._random = random.Random(seed)
        self._hanging = trio.lowlevel.ParkingLot()

    @override
    def __str__(self) -> str:
        return str(self._bucket)

    async def have_outages(self) -> None:
        """Causes outages of random kinds at random intervals, until cancelled."""
        try:
            while True:
                await trio.sleep(self._random.uniform(*WELL_S))
                self.outage = self._random.choice(list(Outage))
                await trio.sleep(self._random.uniform(*OUT_S))
                self.outage = None
        finally:
            self.outage = None

    def fail_hanging_requests(self) -> None:
        """Ends the requests that still hang since an outage."""
        self._hanging.unpark_all()

    def open(self, _bucket: Bucket) -> SimObjectStore:
        return self

    async def create(self, name: str, content: bytes, *, metadata: Mapping[str, str] = NO_METADATA) -> None:
        await trio.sleep(REQUEST_S)
        outage = self.outage
        if outage is None:
            self._create(name, content, metadata)
            return
        self.suffered[outage] += 1
        if outage is Outage.LOSES_ANSWERS or (outage is Outage.HANGS and self._random.random() < 0.5):
            self._create(name, content, metadata)
        if outage is Outage.HANGS:
            await self._hang()
        raise ObjectStoreFailed(f"it {outage}")

    async def folders(self, prefix: str, *, with_objects: bool = False) -> Sequence[str]:
        await self._request()
        return self.entries(prefix, with_objects=with_objects)

    def entries(self, prefix: str, *, with_objects: bool) -> Sequence[str]:
        """Returns the result of `folders` at once, even during an outage."""
        below = (name.removeprefix(prefix) for name in self.objects if name.startswith(prefix))
        return sorted({prefix + "".join(name.partition("/")[:2]) for name in below if with_objects or "/" in name})

    async def names(self, prefix: str, *, after: str, count: int) -> Sequence[str]:
        await self._request()
        return sorted(name for name in self.objects if name.startswith(prefix) and name > after)[:count]

    async def read(self, name: str, *, bytes_max: int) -> StoredObject | None:
        await self._request()
        if name in self.rotten:
            raise ObjectStoreFailed("SlowDownRead")
        found = self.objects.get(name)
        if found is not None and len(found.content) > bytes_max:
            raise ObjectTooLarge(name)
        return found

    async def encryption_key(self, name: str) -> str | None:
        return self._encrypted.get(name)

    async def remove(self, name: str) -> None:
        await self._request()
        self.objects.pop(name, None)

    async def _request(self) -> None:
        """Takes the time of a request that has no effect during an outage."""
        await trio.sleep(REQUEST_S)
        if (outage := self.outage) is not None:
            self.suffered[outage] += 1
            if outage is Outage.HANGS:
                await self._hang()
            raise ObjectStoreFailed(f"it {outage}")

    async def _hang(self) -> None:
        with trio.move_on_after(SILENT_S):
            await self._hanging.park()

    def _create(self, name: str, content: bytes, metadata: Mapping[str, str]) -> None:
        created = StoredObject(content, dict(metadata))
        if self.objects.setdefault(name, created) != created:
            raise ObjectTaken(name)
        self._encrypted.setdefault(name, self.default_key)
