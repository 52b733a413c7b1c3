"""Lists all versions of a bucket's objects, including those of deleted and overwritten ones."""

from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from functools import partial
from typing import NamedTuple
from xml.etree import ElementTree as ET

from keycluster.cluster.environment import ObjectStoreFailed
from keycluster.node.common.object_stores.s3_client import S3Client


class Version(NamedTuple):
    name: str
    id: str
    modified: str
    """The time is in ISO 8601, so that its text sorts in time order."""
    is_hidden: bool


class VersionListing:
    """All names are relative to the bucket's `prefix`. All methods raise `ObjectStoreFailed`."""

    def __init__(self, client: S3Client, prefix: str) -> None:
        self._client = client
        self._root = f"{prefix}/".lstrip("/")

    async def versions(self, prefix: str = "", *, after: str = "") -> AsyncGenerator[Version]:
        async with aclosing(self._pages(prefix, after=after)) as pages:
            async for page in pages:
                for found in page.iterfind("{*}Version"):
                    name, version, modified, latest = _fields(found, "Key", "VersionId", "LastModified", "IsLatest")
                    if name.startswith(self._root + prefix):
                        yield Version(name.removeprefix(self._root), version, modified, is_hidden=latest != "true")

    async def folders(self, prefix: str) -> Sequence[str]:
        """Like `ObjectStore.folders`, with the directories whose objects are all hidden."""
        async with aclosing(self._pages(prefix, delimiter="/")) as pages:
            found = [one.text or "" async for page in pages for one in page.iterfind("{*}CommonPrefixes/{*}Prefix")]
        return sorted({name.removeprefix(self._root) for name in found})

    async def names(self, prefix: str, *, after: str, count: int) -> Sequence[str]:
        """Like `ObjectStore.names`, with hidden objects."""
        found: set[str] = set()
        async with aclosing(self.versions(prefix, after=after)) as versions:
            async for version in versions:
                if version.name > after:
                    found.add(version.name)
                if len(found) == count:
                    break
        return sorted(found)

    async def _pages(self, prefix: str, *, after: str = "", delimiter: str = "") -> AsyncGenerator[ET.Element]:
        marker, used = (after and self._root + after, ""), set[tuple[str, str]]()
        while marker not in used:
            used.add(marker)
            page = await self._page(self._root + prefix, delimiter, *marker)
            yield page
            truncated, next_key, next_version = _fields(page, "IsTruncated", "NextKeyMarker", "NextVersionIdMarker")
            if truncated != "true":
                return
            marker = next_key, next_version
        raise ObjectStoreFailed("its listing repeats the same versions without end")

    async def _page(self, prefix: str, delimiter: str, key: str, version: str) -> ET.Element:
        given = {"prefix": prefix, "delimiter": delimiter, "key-marker": key, "version-id-marker": version}
        query = {"versions": ""} | {name: value for name, value in given.items() if value}
        try:
            _, body = await self._client.run(partial(self._client.get, "GET", "", query))
            return ET.fromstring(body)  # noqa: S314  # It loads no external entity, and expat limits expansion.
        except ET.ParseError:
            raise ObjectStoreFailed("its list of versions is malformed") from None
        except ObjectStoreFailed as error:
            if error.is_denied:
                error.args = (f"{error}: the credentials need s3:ListBucketVersions",)
            raise


def _fields(element: ET.Element, *names: str) -> list[str]:
    return [element.findtext(f"{{*}}{name}", "") for name in names]
