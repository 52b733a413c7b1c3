"""Checks the directory or bucket of the audit trail or the archive."""

import os
from collections.abc import Iterator, Mapping
from importlib.util import find_spec
from pathlib import Path
from typing import Final

import trio

from keycluster.cli.common.startup.findings import Finding, skipped, warning
from keycluster.cluster.environment import Bucket, ObjectStoreFailed, ObjectStoreUnfit
from keycluster.node.system.start_checks import directory_error

REQUEST_S_MAX: Final = 10.0
CREDENTIALS: Final = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")


def check_store(
    table: str, objects: Path | Bucket | None, *, variables: Mapping[str, str] | None, writes_probe: bool
) -> Iterator[Finding]:
    """`table` is `audit` or `archive`. `check_startup` describes the keyword arguments."""
    setting = f"{table}.objects"
    if not isinstance(objects, Bucket):
        if unwritable := directory_error(table, objects):
            yield Finding(unwritable)
    elif find_spec("obstore") is None:
        yield Finding(
            f"{setting}: a bucket needs the package obstore: in Keycluster's source directory, run pip install '.[s3]'"
        )
    elif variables is None and not any(os.environ.get(name) for name in CREDENTIALS):
        yield skipped(
            f"{setting}: the bucket {objects}, because {' and '.join(CREDENTIALS)} aren't set here. The node doesn't "
            "start without them: pass the service's environment file with --env-file"
        )
    else:
        try:
            yield from trio.run(
                _check_bucket, table, objects, os.environ if variables is None else variables, writes_probe
            )
        except ObjectStoreUnfit as error:
            yield Finding(f"{setting}: {error}")
        except ObjectStoreFailed as error:
            yield Finding(f"{setting}: {objects}: {error}")


async def _check_bucket(table: str, bucket: Bucket, variables: Mapping[str, str], writes_probe: bool) -> list[Finding]:
    from keycluster.node.system.bucket import PROBE_NAME, S3Bucket

    store, findings = S3Bucket(bucket, variables, request_s_max=REQUEST_S_MAX), []
    has_probe = await store.has_probe()
    if has_probe or writes_probe:
        await store.probe()
    else:
        why = f"that would create {PROBE_NAME}: allow it with --write-probe"
        findings.append(skipped(f"{table}.objects: whether the credentials may write to {bucket}, because {why}"))
    if table == "archive":
        try:
            await store.names("", after="", count=1)
        except ObjectStoreFailed as error:
            raise ObjectStoreFailed(f"{error}: the archive needs s3:ListBucket") from None
    elif store.warning:
        findings.append(warning(f"{table}.objects: {store.warning}"))
    return findings
