"""An invented next region version (`next_version.patch`) with a new record field, a new command and a reworded error.

Regions are upgraded to it from the current code, node by node and under faults. A faulty variant of the same version is
a planted bug (`new-field-before-version-rose`).
"""

from itertools import count
from pathlib import Path

import pytest

from keycluster.simulations.faults import FaultKind
from keycluster.simulations.planted.copies import apply_patch, package_copy
from keycluster.simulations.planted.hunt import run_seeds
from keycluster.simulations.region.run import _draw
from keycluster.simulations.runs import RunSpec, Simulator
from tests.support.full import FULL

PATCH = (Path(__file__).parent / "next_version.patch").read_text()


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("kinds", "seeds"),
    [
        ((FaultKind.UPGRADE, FaultKind.TRANSFER, FaultKind.COMPACT), 2 if FULL else 1),
        (None, 40 if FULL else 1),
    ],
)
@pytest.mark.timeout(2_400)  # A seed with all faults takes over 20 s on a slow machine.
def test_region_is_upgraded_to_a_version_with_new_forms(kinds: tuple[FaultKind, ...] | None, seeds: int) -> None:
    """Clients and checkers see no difference during the upgrade, and each region rises to the new version."""
    with package_copy() as before, package_copy(before) as after:
        apply_patch("next_version", PATCH, after)
        time_ns = Simulator.REGION.time_ns
        specs = (RunSpec(Simulator.REGION, seed, time_ns, kinds=kinds, before=str(before)) for seed in count(1))
        # Most seeds draw no upgrade, and a single one may not take place.
        first = next(
            spec for spec in specs if [fault.kind for fault in _draw(spec).faults].count(FaultKind.UPGRADE) > 2
        )
        reports = run_seeds("the next version", first, after, count=seeds)
    assert [failure for report in reports for failure in report["failures"]] == []
    assert len(reports) == seeds
    upgraded = [report for report in reports if "upgrade" in report["faults"]]
    assert upgraded
    assert all(report["marks"]["the region's version rises"] for report in upgraded)
