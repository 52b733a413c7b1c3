"""Complete region runs are reproducible anywhere, have no findings, and can detect bugs."""

import os
import subprocess
import sys
from dataclasses import replace

import pytest
import structlog

from keycluster.cluster.consensus.replica import Replica
from keycluster.cluster.types import SECOND, Instant
from keycluster.simulations.faults import FaultKind
from keycluster.simulations.region import finish
from keycluster.simulations.region import run as region_run
from keycluster.simulations.region.run import SUPPORTED, run
from keycluster.simulations.runs import RunSpec, SeedReport, Simulator
from keycluster.simulations.trace import Trace

SEED = 7


def spec(seed: int = SEED, *, time_s: float = 3.0, kinds: tuple[FaultKind, ...] | None = None) -> RunSpec:
    return RunSpec(Simulator.REGION, seed, int(time_s * SECOND), kinds=kinds, operations_per_s=5.0)


def checkers(report: SeedReport) -> set[str]:
    return {failure.checker for failure in report.failures}


@pytest.mark.nightly
def test_run_without_faults_finds_nothing_and_does_something() -> None:
    """Clients are served on both planes."""
    report = run(spec(kinds=()))
    assert report.failures == []
    assert not report.faults
    assert report.operations["CreateKey ok"]
    assert report.operations["Decrypt ok"]
    assert report.simulated_ns >= 3 * SECOND
    assert report.events > 100


@pytest.mark.nightly
@pytest.mark.parametrize("seed", [1, 12, 34])
def test_run_with_faults_finds_nothing(seed: int) -> None:
    """Uses a few fixed seeds. `make sim` runs new ones."""
    report = run(spec(seed, time_s=6))
    assert report.failures == []
    assert report.faults.total()


@pytest.mark.nightly
def test_run_is_the_same_again_whatever_ran_before() -> None:
    """Keeping the trace makes no difference, and the drawn spec gives the same run."""
    first = run(spec())
    run(spec(seed=3))
    trace = Trace(keep=True)
    again = run(spec(), trace=trace)
    assert (again.trace_sha256, again.events) == (first.trace_sha256, first.events)
    assert trace.records()
    assert first.drawn is not None
    assert first.drawn.faults is not None
    assert run(first.drawn).trace_sha256 == first.trace_sha256
    assert run(replace(first.drawn, faults=())).trace_sha256 != first.trace_sha256


_PROGRAM = """
from keycluster.simulations.region.run import run
from keycluster.simulations.runs import RunSpec, Simulator
print(run(RunSpec(Simulator.REGION, 7, 3_000_000_000, operations_per_s=5.0)).trace_sha256)
"""


@pytest.mark.nightly
def test_run_is_the_same_in_any_process() -> None:
    """That holds with hundreds of tasks, and any string hashes."""
    found = {run(spec()).trace_sha256}
    for hash_seed in ("1", "2"):
        ran = subprocess.run(
            [sys.executable, "-c", _PROGRAM],
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            capture_output=True,
            text=True,
            check=True,
        )
        found.add(ran.stdout.strip())
    assert len(found) == 1


@pytest.mark.nightly
def test_run_leaves_logging_as_it_was() -> None:
    """The run captures the product's log lines only while it lasts."""
    before = structlog.get_config()
    run(spec(time_s=1, kinds=()))
    assert structlog.get_config() == before


@pytest.mark.nightly
def test_run_finds_a_node_that_serves_without_a_lease(monkeypatch: pytest.MonkeyPatch) -> None:
    """The internal check detects a serving node that hasn't applied all settled entries."""
    kinds = (FaultKind.PARTITION, FaultKind.PAUSE)
    assert run(spec(time_s=1, kinds=())).failures == []  # The region passes without the bug.
    monkeypatch.setattr(Replica, "may_serve", lambda replica, now: True)
    assert "settled" in checkers(run(spec(time_s=6, kinds=kinds)))


@pytest.mark.nightly
def test_run_finds_a_region_that_never_recovers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Liveness: no node serves after the first leader is gone."""
    asked = spec(time_s=4, kinds=(FaultKind.CRASH_ALL,))
    assert run(asked).failures == []
    may_serve, terms = Replica.may_serve, set[int]()

    def only_at_first(replica: Replica, now: Instant) -> bool:
        serves = may_serve(replica, now)
        if serves and not terms:
            terms.add(replica.core.term)
        return serves and replica.core.term in terms

    monkeypatch.setattr(Replica, "may_serve", only_at_first)
    monkeypatch.setattr(finish, "QUIESCENCE_S_MAX", 5.0)  # A longer wait costs a minute and gives the same result.
    assert "liveness" in checkers(run(asked))


@pytest.mark.nightly
def test_failure_of_the_simulator_is_reported_as_such(monkeypatch: pytest.MonkeyPatch) -> None:
    """It is never raised, and never mistaken for a run without findings."""

    def fail(*_: object, **__: object) -> None:
        raise RuntimeError("out of order")

    monkeypatch.setattr(region_run, "SimWorkload", fail)
    report = run(spec(time_s=1))
    assert checkers(report) == {"simulator"}
    assert "out of order" in report.failures[0].message


def test_every_fault_has_a_strike() -> None:
    """Every supported kind can be requested."""
    assert set(SUPPORTED) == {*region_run.STRIKES, FaultKind.LIVE_DAMAGE}
