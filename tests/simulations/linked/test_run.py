"""Runs of two linked regions are reproducible, exercise multi-Region keys and have no findings."""

from collections import Counter

import pytest

from keycluster.cluster.types import SECOND
from keycluster.simulations.faults import FaultKind
from keycluster.simulations.linked.faults import SUPPORTED, draw_faults
from keycluster.simulations.linked.run import run
from keycluster.simulations.runs import RunSpec, Simulator
from tests.support.full import FULL


def test_every_seed_cuts_the_link_and_only_some_promote_by_force() -> None:
    """A forced promotion exempts its key from some checks, so most seeds must have none."""
    kinds = [{fault.kind for fault in draw_faults(seed, time_ns=20 * SECOND, kinds=SUPPORTED)} for seed in range(50)]
    assert all(one >= {FaultKind.LINK_CUT, FaultKind.CRASH} for one in kinds)
    assert 0 < sum(FaultKind.FORCED_PROMOTION in one for one in kinds) < len(kinds) / 2
    assert draw_faults(1, time_ns=20 * SECOND, kinds=()) == ()


@pytest.mark.slow
def test_run_finds_nothing_and_is_reproducible() -> None:
    """The drawn spec, from which shrinking starts, gives the same trace."""
    report = run(RunSpec(Simulator.LINKED, 1, 8 * SECOND))
    assert report.failures == []
    assert report.faults.total()
    assert report.operations["ReplicateKey ok"]
    assert report.operations["Decrypt ok"]
    assert run(report.drawn).trace_sha256 == report.trace_sha256


@pytest.mark.nightly
@pytest.mark.timeout(3_600)
def test_many_seeds_find_nothing() -> None:
    """Together they have many of each write and of each fault of the link."""
    seeds, done = 100 if FULL else 10, Counter[str]()
    for seed in range(1, seeds + 1):
        report = run(RunSpec(Simulator.LINKED, seed, Simulator.LINKED.time_ns))
        assert report.failures == [], seed
        done += report.operations + report.faults
    print(f"\n{done}")
    assert min(done[f"{name} ok"] for name in ("ReplicateKey", "RotateKeyOnDemand", "UpdatePrimaryRegion")) >= seeds
    assert min(done[FaultKind.LINK_CUT], done[FaultKind.FORCED_PROMOTION]) >= seeds / 10
