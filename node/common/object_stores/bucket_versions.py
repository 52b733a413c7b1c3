"""Reads a versioned bucket as if nothing in it had been deleted or overwritten.

Object Lock protects only versions. A plain DELETE still hides an object behind a delete marker, and a PUT behind a
newer version. Keycluster never replaces an object, so the first version of each name is the one that it wrote.
"""

import os
from bisect import bisect_right
from collections.abc import Sequence
from contextlib import aclosing
from functools import partial
from typing import override

from keycluster.cluster.environment import Bucket, StoredObject
from keycluster.node.common.object_stores.bucket import KEY_HEADER, S3Bucket
from keycluster.node.common.object_stores.version_listing import Version


class FirstVersions(S3Bucket):
    """An `ObjectStore` for reading, with the first version of each object. It is empty until `load` has run."""

    def __init__(self, bucket: Bucket) -> None:
        super().__init__(bucket, os.environ)
        self._first: dict[str, Version] = {}
        self._names: list[str] = []

    async def load(self, suffixes: tuple[str, ...]) -> None:
        """Lists the objects whose names have such an ending."""
        async with aclosing(self.all_versions().versions()) as versions:
            async for version in versions:
                # Among versions of the same moment, S3 lists the oldest last.
                is_older = version.modified <= self._first.get(version.name, version).modified
                if is_older and version.name.endswith(suffixes):
                    self._first[version.name] = version
        self._names = sorted(self._first)

    async def hides_any(self, suffixes: tuple[str, ...], *, after: str = "") -> bool:
        """Whether an object whose name has such an ending was deleted or overwritten, and is still there."""
        async with aclosing(self.all_versions().versions(after=after)) as versions:
            async for version in versions:
                if version.is_hidden and version.name > after and version.name.endswith(suffixes):
                    return True
        return False

    @override
    async def folders(self, prefix: str, *, with_objects: bool = False) -> Sequence[str]:
        below = (name.removeprefix(prefix) for name in self._names if name.startswith(prefix))
        return sorted({prefix + "".join(name.partition("/")[:2]) for name in below if with_objects or "/" in name})

    @override
    async def names(self, prefix: str, *, after: str, count: int) -> Sequence[str]:
        start = bisect_right(self._names, max(prefix, after))
        return [name for name in self._names[start : start + count] if name.startswith(prefix)]

    @override
    async def read(self, name: str, *, bytes_max: int) -> StoredObject | None:
        return await self._read(name, bytes_max, {"version": self._first[name].id}) if name in self._first else None

    @override
    async def encryption_key(self, name: str) -> str | None:
        headers, _ = await self._client.run(
            partial(self._client.get, "HEAD", name, {"versionId": self._first[name].id})
        )
        return headers.get(KEY_HEADER)
