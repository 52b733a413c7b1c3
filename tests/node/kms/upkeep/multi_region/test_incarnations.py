"""A link that was confirmed with fast clocks still admits only the copy that was confirmed last."""

import pytest

from keycluster.cluster.schema.limits import DAY
from keycluster.cluster.schema.multi_region.links import ConfirmRegionLink
from tests.support.cluster.related_regions import A, B, RelatedRegions


def confirm_with_fast_clocks(regions):
    regions.set_clocks(B, 400 * DAY)
    regions[B].ok(ConfirmRegionLink(A))
    assert regions.connect(A, B)
    regions.set_clocks(B, 0)
    return regions[B].rows()


def restore_and_connect(regions, backup):
    for machine in regions.values():
        machine.pass_time(10)
    regions.restore(B, backup)
    regions.confirm_links(B)
    return bool(regions.connect(A, B))


@pytest.mark.parametrize("version", [4, 5])
def test_a_restore_from_before_the_fast_clocks_takes_over_from_version_5(version):
    regions = RelatedRegions(versions=(version, 4, 5))
    original = regions[B].rows()
    misdated = confirm_with_fast_clocks(regions)
    regions.roll_back(B, original)
    assert not regions.connect(A, B)
    assert restore_and_connect(regions, original) == (version == 5)
    regions.roll_back(B, misdated)
    assert bool(regions.connect(A, B)) == (version == 4)


def test_the_second_restore_of_a_misdated_backup_fences_the_first():
    regions = RelatedRegions()
    backup = confirm_with_fast_clocks(regions)
    assert restore_and_connect(regions, backup)
    first = regions[B].rows()
    assert restore_and_connect(regions, backup)
    regions.roll_back(B, first)
    assert not regions.connect(A, B)
