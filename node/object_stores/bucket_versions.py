"""Reads a versioned bucket as if nothing in it had been deleted or overwritten.

Object Lock protects only versions. A plain DELETE still hides an object behind a delete marker, and a PUT behind a
newer version. Keycluster never replaces an object, so the first version of each name is the one that it wrote.
"""

import os
from bisect import bisect_right
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from functools import partial
from typing import NamedTuple
from xml.etree import ElementTree as ET

from keycluster.cluster.environment import Bucket, ObjectStoreFailed, StoredObject
from keycluster.node.object_stores.bucket import KEY_HEADER, S3Bucket


class _Version(NamedTuple):
    name: str
    id: str
    modified: str
    """In ISO 8601, so that it sorts."""
    is_hidden: bool


class FirstVersions(S3Bucket):
    """An `ObjectStore` for reading, with the first version of each object. It is empty until `load` has run."""

    def __init__(self, bucket: Bucket) -> None:
        super().__init__(bucket, os.environ)
        self._first: dict[str, _Version] = {}
        self._names: list[str] = []

    async def load(self, suffixes: tuple[str, ...]) -> None:
        """Lists the objects whose names have such an ending."""
        async with aclosing(self._versions()) as versions:
            async for version in versions:
                # Among versions of the same moment, S3 lists the oldest last.
                is_older = version.modified <= self._first.get(version.name, version).modified
                if is_older and version.name.endswith(suffixes):
                    self._first[version.name] = version
        self._names = sorted(self._first)

    async def hides_any(self, suffixes: tuple[str, ...], *, after: str = "") -> bool:
        """Whether an object whose name has such an ending was deleted or overwritten, and is still there."""
        async with aclosing(self._versions(after)) as versions:
            async for version in versions:
                if version.is_hidden and version.name > after and version.name.endswith(suffixes):
                    return True
        return False

    async def is_versioned(self, name: str) -> bool:
        """Whether an existing object has a version id. That needs no permission for versions."""
        headers, _ = await self._client.run(partial(self._client.get, "HEAD", name, {}))
        return headers.get("x-amz-version-id", "null") != "null"

    async def folders(self, prefix: str, *, with_objects: bool = False) -> Sequence[str]:
        below = (name.removeprefix(prefix) for name in self._names if name.startswith(prefix))
        return sorted({prefix + "".join(name.partition("/")[:2]) for name in below if with_objects or "/" in name})

    async def names(self, prefix: str, *, after: str, count: int) -> Sequence[str]:
        start = bisect_right(self._names, max(prefix, after))
        return [name for name in self._names[start : start + count] if name.startswith(prefix)]

    async def read(self, name: str, *, bytes_max: int) -> StoredObject | None:
        return await self._read(name, bytes_max, {"version": self._first[name].id}) if name in self._first else None

    async def encryption_key(self, name: str) -> str | None:
        headers, _ = await self._client.run(
            partial(self._client.get, "HEAD", name, {"versionId": self._first[name].id})
        )
        return headers.get(KEY_HEADER)

    async def _versions(self, after: str = "") -> AsyncGenerator[_Version]:
        prefix = f"{self._bucket.prefix}/".lstrip("/")
        marker, used = (after and prefix + after, ""), set[tuple[str, str]]()
        while marker not in used:
            used.add(marker)
            page = await self._page(prefix, *marker)
            for found in page.iterfind("{*}Version"):
                name, version, modified, latest = _fields(found, "Key", "VersionId", "LastModified", "IsLatest")
                if name.startswith(prefix):
                    yield _Version(name.removeprefix(prefix), version, modified, is_hidden=latest != "true")
            truncated, next_key, next_version = _fields(page, "IsTruncated", "NextKeyMarker", "NextVersionIdMarker")
            if truncated != "true":
                return
            marker = next_key, next_version
        raise ObjectStoreFailed("its listing repeats the same versions without end")

    async def _page(self, prefix: str, key: str, version: str) -> ET.Element:
        given = {"prefix": prefix, "key-marker": key, "version-id-marker": version}
        query = {"versions": ""} | {name: value for name, value in given.items() if value}
        try:
            _, body = await self._client.run(partial(self._client.get, "GET", "", query))
            return ET.fromstring(body)  # noqa: S314  # It loads no external entity, and expat limits expansion.
        except ET.ParseError:
            raise ObjectStoreFailed("its list of versions is malformed") from None
        except ObjectStoreFailed as error:
            if error.is_denied:
                raise ObjectStoreFailed(f"{error}: the credentials need s3:ListBucketVersions") from None
            raise


def _fields(element: ET.Element, *names: str) -> list[str]:
    return [element.findtext(f"{{*}}{name}", "") for name in names]
