"""Runs both simulators with fixed seeds, which keep them and their checkers working. `make sim` tries new ones.

A failure's message gives the seed and the command that reproduces it.
"""

import os
from collections.abc import Iterable
from dataclasses import dataclass, replace

import pytest

from keycluster.cluster.types import SECOND
from keycluster.simulations.campaign.pool import Job, JobResult, Pool
from keycluster.simulations.campaign.totals import USES, WRITES
from keycluster.simulations.campaign.worker import MODULES
from keycluster.simulations.faults import FaultKind
from keycluster.simulations.region.live_damage import EVERY_SEEDS
from keycluster.simulations.runs import RunSpec, SeedReport, Simulator

LIMIT_S = 100.0


@dataclass(frozen=True, slots=True)
class Set:
    simulator: Simulator
    time_s: int
    fixed: int


SETS = [Set(Simulator.CORE, 20, fixed=8), Set(Simulator.REGION, 3, fixed=2)]


def runs(simulator: Simulator, *, first: int, count: int, time_s: int) -> list[JobResult]:
    """Runs the seeds on all cores."""
    spec = RunSpec(simulator, first, time_s * SECOND)
    jobs = [Job(replace(spec, seed=first + number)) for number in range(count)]
    with Pool(MODULES[simulator], workers=len(os.sched_getaffinity(0)), limit_s=LIMIT_S) as pool:
        return list(pool.completed(jobs))


def succeeded(report: SeedReport, operations: Iterable[str]) -> int:
    return sum(report.operations[f"{operation} ok"] for operation in operations)


def demand_nothing_found(done: list[JobResult]) -> None:
    """Asserts that the runs have no findings, and that those with a workload did some work.

    A workload's final checks, at least, produce writes.
    """
    for one in done:
        spec, failures = one.report.spec, one.report.failures
        again = f"keycluster test simulate --{spec.simulator.value} --seed {spec.seed} --time {spec.time_ns // SECOND}"
        told = "\n".join(f"{failure.checker}: {failure.message}" for failure in failures)
        assert not failures, f"seed {spec.seed} failed; again: {again}\n{told}"
        if one.report.faults[FaultKind.LIVE_DAMAGE.value]:
            # Such a run has no workload, and so counts no operations. Its fault is counted only once its own client
            # has finished its calls.
            continue
        assert succeeded(one.report, WRITES), f"seed {spec.seed}: no write succeeded; again: {again}"
        assert succeeded(one.report, USES), f"seed {spec.seed}: no use succeeded; again: {again}"


@pytest.mark.slow
@pytest.mark.parametrize("these", SETS, ids=lambda these: these.simulator.value)
def test_fixed_seeds_find_nothing(these: Set) -> None:
    done = runs(these.simulator, first=1, count=these.fixed, time_s=these.time_s)
    demand_nothing_found(done)
    assert sum(one.report.faults.total() for one in done) > 0


@pytest.mark.slow
def test_a_seed_with_live_damage_finds_nothing() -> None:
    [one] = runs(Simulator.REGION, first=EVERY_SEEDS - 1, count=1, time_s=3)
    demand_nothing_found([one])
    assert one.report.faults == {FaultKind.LIVE_DAMAGE.value: 1}
