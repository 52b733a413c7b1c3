"""Every later version runs an HSM cluster that a release has rotated, and finishes a rotation that a release began."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.stored.features import check_key_store, check_kmip, check_stored_application_key, features_of
from tests.support.stored.stored_region import (
    CRYPTO_USER,
    CUSTODY,
    KEYCLUSTER,
    NEW_BACKUP,
    NEW_SHARES,
    OFFICER,
    SHARES,
    StoredRegion,
    newest_in_ci,
    recordings,
    runnable,
)

ROTATED, ROTATING = recordings("hsm-rotated"), recordings("hsm-rotating")
HSM = (*KEYCLUSTER, "hsm")


@pytest.fixture
def region(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[StoredRegion]:
    with runnable((ROTATED | ROTATING)[request.param], tmp_path) as unpacked:
        unpacked.set_clock(unpacked.packed_at)  # The clients' certificates are from the retired CA, and last 30 days.
        yield unpacked


async def start(region: StoredRegion) -> None:
    for config in region.hsm_configs:
        region.start_hsm(config)
    region.start()
    await region.serve()


async def check_earlier_clients(region: StoredRegion) -> None:
    """The region, the KMIP client and the crypto user use their keys from before the rotation."""
    await check_key_store(region.endpoints(), features_of(region))
    check_kmip(region)
    check_stored_application_key(region)


@pytest.mark.nightly
@pytest.mark.parametrize("region", ROTATED, indirect=True)
async def test_rotated_cluster_serves_keys_from_before_and_after(region: StoredRegion) -> None:
    await start(region)
    await check_earlier_clients(region)
    check_stored_application_key(region, "rotated")
    assert not json.loads(region.run(*HSM, "status", *OFFICER, "--json"))["IsRotating"]


@pytest.mark.parametrize("region", newest_in_ci(ROTATING), indirect=True)
async def test_interrupted_rotation_is_finished(region: StoredRegion) -> None:
    """The shares that the release handed out open the backup with which the rotation ends."""
    await start(region)
    result = json.loads(region.run(*HSM, "rotate", "--resume", "--backup", NEW_BACKUP, *OFFICER, "--json"))
    assert (result["Generation"], result["Missing"], len(result["Renew"])) == (1, [], 2)
    await check_earlier_clients(region)
    region.run(*HSM, "key", "generate", "later", "--type", "p-256", *CRYPTO_USER)
    region.run(*HSM, "backup", "verify", NEW_BACKUP, *region.shares(NEW_SHARES))


@pytest.mark.nightly
@pytest.mark.parametrize("region", ROTATED, indirect=True)
@pytest.mark.parametrize(
    ("backup", "shares"),
    [(f"{CUSTODY}/hsm.backup", f"{CUSTODY}/{SHARES}"), (NEW_BACKUP, NEW_SHARES)],
    ids=["before", "after"],
)
def test_backup_from_either_side_of_the_rotation_is_restored(region: StoredRegion, backup: str, shares: str) -> None:
    region.restore_hsm(backup, shares)
    region.run(*HSM, "user", "credentials", "ca", "--out", f"{CUSTODY}/ca.toml", *OFFICER)
    check_stored_application_key(region)
