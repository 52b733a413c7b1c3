"""An `ArchiveStore` backed by a bucket in S3 or an S3-compatible store."""

from collections.abc import Mapping
from contextlib import suppress
from functools import partial

import obstore

from keycluster.cluster.environment import NO_METADATA, Bucket
from keycluster.node.system.bucket import S3Bucket
from keycluster.node.system.bucket_reader import S3Reader
from keycluster.node.system.s3_client import ask


class S3Archive(S3Reader):
    """Implements `ArchiveStore`. It has no warning about conditional puts, because no two objects get the same name."""

    warning = None

    def __init__(self, bucket: Bucket, environment: Mapping[str, str]) -> None:
        """Validates the settings without connecting. Raises `ObjectStoreUnfit`."""
        super().__init__(bucket, environment)
        self._writer = S3Bucket(bucket, environment, content_type="application/octet-stream")

    async def create(self, name: str, content: bytes, *, metadata: Mapping[str, str] = NO_METADATA) -> None:
        await self._writer.create(name, content, metadata=metadata)

    async def remove(self, name: str) -> None:
        with suppress(FileNotFoundError):
            await self._run(partial(ask, partial(obstore.delete, self._store, name)))
