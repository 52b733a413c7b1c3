"""Checks the directory or bucket of the audit trail or the archive."""

import os
from collections.abc import Iterator
from importlib.util import find_spec
from typing import Final

import trio

from keycluster.cluster.environment import Bucket, ObjectStoreFailed, ObjectStoreUnfit
from keycluster.node.common.system.environment import open_bucket
from keycluster.node.common.system.mounts import require_mount
from keycluster.node.common.system.paths import can_be_made, user_name
from keycluster.node.common.system.variables import CREDENTIALS
from keycluster.node.kms.config import NodeConfig
from keycluster.node.kms.startup.findings import Finding, NextStart, skipped, warning
from keycluster.node.kms.upkeep.backup.own_keys import cycle_text
lazy from keycluster.node.common.object_stores.bucket import PROBE_NAME, S3Bucket

REQUEST_S_MAX: Final = 10.0


def check_stores(start: NextStart) -> Iterator[Finding]:
    """A node starts without its stores, but then neither archives nor delivers audit records."""
    in_use = {} if start.running is None else start.running.stores
    for table, place in (start.config.stores if isinstance(start.config, NodeConfig) else {}).items():
        try:
            if isinstance(place, Bucket):
                yield from _check_bucket(table, place, start)
            elif place != in_use.get(table):
                require_mount(start.config_file, place)
                if not can_be_made(place):
                    yield Finding(f"{table}.objects: {user_name(os.geteuid())} can't write to {place}")
        except ObjectStoreUnfit as error:
            yield Finding(f"{table}.objects: {error}")
        except (ObjectStoreFailed, OSError) as error:
            yield Finding(f"{table}.objects: {place}: {getattr(error, 'strerror', error)}")


def _check_bucket(table: str, bucket: Bucket, start: NextStart) -> Iterator[Finding]:
    if start.variables is None and find_spec("obstore") and not any(map(os.environ.get, CREDENTIALS)):
        yield skipped(
            f"{table}.objects: the bucket {bucket}, because {' and '.join(CREDENTIALS)} aren't set here: pass the "
            "service's environment file with --env-file"
        )
        return
    store = open_bucket(bucket, os.environ if start.variables is None else start.variables, request_s_max=REQUEST_S_MAX)
    if start.running is None:
        yield from trio.run(_contact, table, store, start.writes_probe)
        if table == "archive":
            yield from _check_encryption(store, start)


def _check_encryption(store: S3Bucket, start: NextStart) -> Iterator[Finding]:
    key = trio.run(store.default_encryption_key) if start.writes_probe else None
    if key is not None and (is_own := start.is_own_key(key)) is not False:
        unknown = (
            f"the store encrypts {store} with the KMS key {key}. `keycluster doctor` tells if that is this region's"
        )
        yield Finding(f"archive.objects: {cycle_text(store, key) if is_own else unknown}", is_error=bool(is_own))


async def _contact(table: str, store: S3Bucket, writes_probe: bool) -> list[Finding]:
    findings = []
    has_probe = await store.has_probe()
    if has_probe or writes_probe:
        await store.probe()
    else:
        why = f"that would create {PROBE_NAME}: allow it with --write-probe"
        findings.append(skipped(f"{table}.objects: whether the credentials may write to {store}, because {why}"))
    if table == "archive":
        try:
            await store.names("", after="", count=1)
        except ObjectStoreFailed as error:
            if not error.is_denied:
                raise
            raise ObjectStoreFailed(f"{error}: the archive needs s3:ListBucket") from None
    elif store.warning:
        findings.append(warning(f"{table}.objects: {store.warning}"))
    return findings
