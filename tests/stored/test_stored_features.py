"""A release's HSM cluster, backup and audit trail open in every later version, as do its users, roles and key pairs."""

import json
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
import trio

from keycluster import KeyClient
from keycluster.client.endpoints import read_endpoints
from tests.support.stored.contents import check_description, check_use
from tests.support.stored.features import (
    TIMEOUT_S,
    UNDELIVERED_CONTEXT,
    check_key_kinds,
    check_key_store,
    check_kmip,
    check_permissions,
    features_of,
)
from tests.support.stored.stored_region import (
    ARCHIVES,
    BACKUP,
    ENDPOINTS,
    HEAD,
    KEYCLUSTER,
    OFFICER,
    SHARES,
    TRAIL,
    StoredRegion,
    unpack,
)

WITH_FEATURES = [name for name in ARCHIVES if not name.endswith("0.1.0")]
assert WITH_FEATURES, "archives that are lost would be tests that are skipped"


@pytest.fixture(params=WITH_FEATURES)
def region(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[StoredRegion]:
    unpacked = unpack(ARCHIVES[request.param], tmp_path)
    yield unpacked
    unpacked.end()


def records(region: StoredRegion, *filters: str) -> list[dict]:
    printed = region.run(*KEYCLUSTER, "audit", "query", TRAIL, *filters, "--json")
    return [json.loads(line) for line in printed.splitlines()]


def has_last_call(region: StoredRegion) -> bool:
    encrypts = records(region, "--operation", "Encrypt")
    return any(record["requestParameters"].get("encryptionContext") == UNDELIVERED_CONTEXT for record in encrypts)


async def test_region_and_hsm_cluster_go_on(region: StoredRegion) -> None:
    """The spool that 0.2.0 couldn't deliver is delivered, and the trail verifies across the upgrade."""
    assert not has_last_call(region)
    for config in region.hsm_configs:
        region.start_hsm(config)
    region.start()
    await region.serve()
    features = features_of(region)
    for name in region.names:
        await check_key_kinds(region.endpoints(name), features)
        await check_permissions(region.endpoints(name), region)
        await check_key_store(region.endpoints(name), features)
    check_kmip(region)
    for config in region.hsm_configs:
        assert region.run(*KEYCLUSTER, "hsm", "log", config.stem, *OFFICER)
    with trio.fail_after(TIMEOUT_S):
        while not has_last_call(region):  # noqa: ASYNC110 (no event: it is another process)
            await trio.sleep(0.5)
    region.stop()
    region.run(*KEYCLUSTER, "audit", "verify", TRAIL, "--head", HEAD)


@pytest.mark.smoke
def test_trail_verifies_and_is_searched(region: StoredRegion) -> None:
    region.run(*KEYCLUSTER, "audit", "verify", TRAIL, "--head", HEAD)
    created = {
        record["responseElements"]["keyMetadata"]["keyId"]
        for record in records(region, "--operation", "CreateKey")
        if "errorCode" not in record
    }
    assert created >= {key.key_id for key in region.manifest.keys}


@pytest.mark.smoke
async def test_backup_is_restored(region: StoredRegion) -> None:
    name, *others = region.names
    for lost in (region.folder / name / "data", *(region.folder / other for other in others)):
        shutil.rmtree(lost)
    shares = [word for file in sorted((region.folder / SHARES).iterdir())[:2] for word in ("--shares-file", file)]
    region.run(*KEYCLUSTER, "backup", "verify", BACKUP, "--open", *shares)
    restored = region.folder / "restored.json"
    region.run(*KEYCLUSTER, "restore", BACKUP, "--config", region.config(name), "--endpoints", restored, *shares)
    shutil.copy(restored, region.folder / ENDPOINTS)
    shutil.copy(read_endpoints(restored).ca_file, region.endpoints().ca_file)
    region.start()
    await region.serve()
    region.run(*KEYCLUSTER, "confirm-restore", "--endpoints", restored)
    for key in region.manifest.keys:
        access_key = next(found for found in region.manifest.access_keys if found.account == key.account)
        async with KeyClient(region.endpoints(access_key=access_key), timeout=TIMEOUT_S) as client:
            await check_description(client, key)
            await check_use(client, key)
    await check_key_kinds(region.endpoints(), features_of(region))
    await check_permissions(region.endpoints(), region)
