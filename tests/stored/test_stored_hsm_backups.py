"""Every later version restores and continues a release's automatic HSM backups."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.stored.features import check_stored_application_key
from tests.support.stored.stored_region import (
    CRYPTO_USER,
    CUSTODY,
    HSM_BACKUPS,
    KEYCLUSTER,
    OFFICER,
    SHARES,
    StoredRegion,
    newest_in_ci,
    recordings,
    runnable,
)

AUTOMATIC = recordings("hsm-automatic")
HSM = (*KEYCLUSTER, "hsm")


@pytest.fixture(params=newest_in_ci(AUTOMATIC))
def region(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[StoredRegion]:
    with runnable(AUTOMATIC[request.param], tmp_path) as unpacked:
        unpacked.set_clock(unpacked.packed_at)  # A month later, the members may prune the release's backups.
        yield unpacked


def restore(region: StoredRegion) -> None:
    region.restore_hsm(HSM_BACKUPS, f"{CUSTODY}/{SHARES}")
    region.run(*HSM, "user", "credentials", "ca", "--out", f"{CUSTODY}/ca.toml", *OFFICER)


def test_newest_backup_is_restored(region: StoredRegion) -> None:
    restore(region)
    check_stored_application_key(region, "later")


@pytest.mark.nightly
def test_members_go_on_storing_backups_beside_those_of_the_release(region: StoredRegion) -> None:
    for config in region.hsm_configs:
        region.start_hsm(config)
    region.wait_for_hsm_backups()
    region.run(*HSM, "key", "generate", "upgraded", "--type", "p-256", *CRYPTO_USER)
    public_key = region.run(*HSM, "key", "public-key", "upgraded", *CRYPTO_USER)
    (region.folder / CUSTODY / "upgraded.pub").write_text(public_key)
    region.wait_for_hsm_backups()
    region.end()
    restore(region)
    for name in ("root", "later", "upgraded"):
        check_stored_application_key(region, name)
