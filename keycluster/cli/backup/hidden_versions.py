"""Points to --hidden-versions when a bucket still has the objects that a command misses."""

import argparse
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import trio

from keycluster.cli.backup.destinations import SUFFIX, ObjectsUnusable
from keycluster.cluster.environment import Bucket, ObjectStoreFailed
from keycluster.node.archive.names import SUFFIXES

SEARCH_S_MAX: Final = 20.0


@contextmanager
def pointing_to_hidden_versions(place: Path | Bucket, options: argparse.Namespace) -> Iterator[None]:
    try:
        yield
    except ObjectsUnusable as failure:
        if isinstance(place, Bucket) and not options.hidden_versions and not place.prefix.endswith(SUFFIX):
            failure.hint = ". Otherwise ".join(filter(None, (trio.run(_advice, place), failure.hint))) or None
        raise


async def _advice(bucket: Bucket) -> str | None:
    from keycluster.node.system.bucket_versions import FirstVersions

    try:
        with trio.fail_after(SEARCH_S_MAX):
            has_hidden = await FirstVersions(bucket).hides_any(SUFFIXES)
    except (ObjectStoreFailed, trio.TooSlowError) as error:
        unchecked = f"not checked: {str(error) or 'there are too many objects'}"
        return f"if the bucket keeps versions ({unchecked}), --hidden-versions reads deleted and overwritten objects"
    return "the bucket keeps versions of deleted or overwritten objects: add --hidden-versions" if has_hidden else None
