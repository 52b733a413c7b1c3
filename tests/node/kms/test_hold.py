"""A `hold_version` below the oldest served version stops a node only if its data is that old too."""

import sys
from dataclasses import replace
from pathlib import Path

import pytest

from keycluster.cluster.command_failure import CommandFailed
from keycluster.cluster.versions import OLDEST_SERVED
from keycluster.node.common.system.hardening import Hardening
from keycluster.node.kms import daemon as kms
from tests.support.node.kms.region_on_disk import RegionOnDisk

SKIPPED = OLDEST_SERVED - 1


@pytest.fixture(autouse=True)
def _same_switch_interval(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kms, "SWITCH_S", sys.getswitchinterval())


def stopped_region(folder: Path, version: int) -> RegionOnDisk:
    region = RegionOnDisk(folder, version=version)
    region.close()
    return region


def open_and_close(region: RegionOnDisk, held: int | None) -> None:
    config = replace(region.config, hold_version=held)
    _, close = kms.open_node(config, environment=region.environment, hardening=Hardening(True))
    close()


def files_of(region: RegionOnDisk) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in region.config.data.rglob("*") if path.is_file()}


def test_older_data_under_a_hold_is_refused_and_left_untouched(tmp_path: Path) -> None:
    """So the operator keeps the way back."""
    region = stopped_region(tmp_path, SKIPPED)
    open_and_close(region, None)  # As in any node that has run: the first start names the log's owner.
    before = files_of(region)
    with pytest.raises(CommandFailed, match=f"hold_version = {SKIPPED} keeps the region in version {SKIPPED}"):
        open_and_close(region, SKIPPED)
    assert files_of(region) == before


@pytest.mark.parametrize(("version", "held"), [(OLDEST_SERVED, SKIPPED), (SKIPPED, OLDEST_SERVED), (SKIPPED, None)])
def test_a_node_that_may_reach_a_served_version_opens(tmp_path: Path, version: int, held: int | None) -> None:
    open_and_close(stopped_region(tmp_path, version), held)
