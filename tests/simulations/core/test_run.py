"""Complete core runs: they have no findings, every fault occurs, and the seed decides everything."""

import gc
import os
import subprocess
import sys
from collections import Counter

import pytest

from keycluster.cluster.types import SECOND
from keycluster.simulations.core.run import SUPPORTED, CoreRun, run
from keycluster.simulations.faults import FaultKind
from keycluster.simulations.runs import RunSpec, SeedReport, Simulator
from keycluster.simulations.trace import EventKind, Trace

FIXED_SEEDS = range(24)
TIME_NS = 10 * SECOND


def spec(seed: int, **more: object) -> RunSpec:
    # Fields are passed by name.
    return RunSpec(Simulator.CORE, seed, **{"time_ns": TIME_NS, **more})  # type: ignore[arg-type]


@pytest.fixture(scope="module")
def reports() -> list[SeedReport]:
    return [run(spec(seed)) for seed in FIXED_SEEDS]


@pytest.mark.nightly
def test_fixed_seeds_find_nothing(reports: list[SeedReport]) -> None:
    """No checker reports anything, and the runs did enough work to be checked."""
    assert [(report.spec.seed, report.failures) for report in reports if report.failures] == []
    operations = sum((report.operations for report in reports), Counter[str]())
    assert operations["Write ok"] > 20 * len(reports)
    assert operations["Read ok"] > 20 * len(reports)
    assert operations["Use ok"] > 20 * len(reports)


@pytest.mark.nightly
def test_fixed_seeds_reach_rare_ways(reports: list[SeedReport]) -> None:
    """Runs must include failed elections, diverging logs, snapshots and lagging members, or they test little."""
    seen = sum((report.marks for report in reports), Counter[str]())
    assert {
        "a leader that no quorum follows steps down",
        "a member catches up by a snapshot",
        "a member that lags gets no lease",
        "a voter sticks to the leader it heard",
        "entries of an earlier leader are replaced",
    } <= set(seen)


@pytest.mark.nightly
@pytest.mark.parametrize("kind", SUPPORTED)
def test_kind_of_fault_happens(kind: FaultKind) -> None:
    """Each kind must take effect on its own for some seed, or it tests nothing."""
    total = Counter[str]()
    for seed in range(20):
        report = run(spec(seed, kinds=(kind,), time_ns=5 * SECOND))
        assert report.failures == []
        total += report.faults
        if total[kind]:
            break
    assert total[kind] > 0
    assert set(total) == {kind}


def test_run_with_kinds_of_another_simulator_has_no_faults() -> None:
    """Kinds that this simulator doesn't support aren't drawn."""
    assert not run(spec(1, kinds=(FaultKind.DISK_FULL,), time_ns=SECOND)).faults


@pytest.mark.nightly
def test_spec_that_names_everything_is_the_same_run() -> None:
    """Shrinking starts from the drawn spec."""
    for seed in (3, 7):
        report = run(spec(seed))
        assert report.drawn is not None
        assert run(report.drawn).trace_sha256 == report.trace_sha256
        assert report.drawn.faults


@pytest.mark.nightly
def test_dropped_fault_leaves_the_others_their_draws() -> None:
    """Each fault of a shrunk schedule hits the same victims, as long as nothing else has changed by then."""
    drawn = run(spec(4)).drawn
    assert drawn is not None
    assert drawn.faults is not None
    whole, shortened = Trace(keep=True), Trace(keep=True)
    run(drawn, trace=whole)
    run(drawn.with_faults(drawn.faults[:-1]), trace=shortened)
    last = drawn.faults[-1].at_ns
    before = [record for record in whole.records() if record.at_ns < last]
    assert before == [record for record in shortened.records() if record.at_ns < last]
    assert any(record.what == EventKind.FAULT for record in before)


@pytest.mark.nightly
def test_trace_given_changes_nothing() -> None:
    """A run that is repeated with tracing is the same run."""
    kept = Trace(keep=True)
    report = run(spec(9), trace=kept)
    assert report.trace_sha256 == run(spec(9)).trace_sha256 == kept.sha256()
    seen = {record.what for record in kept.records()}
    assert {
        EventKind.LEADS,
        EventKind.SERVES,
        EventKind.CALL,
        EventKind.RETURNS,
        EventKind.APPLIES,
        EventKind.FAULT,
        EventKind.STARTS,
    } <= seen


@pytest.mark.nightly
def test_run_leaves_nothing_behind() -> None:
    """A worker does thousands of runs, so any leak would exhaust its memory."""

    def core_runs() -> int:
        return sum(isinstance(each, CoreRun) for each in gc.get_objects())

    gc.collect()  # Other tests' garbage may still exist.
    before = core_runs()
    run(RunSpec(Simulator.CORE, 1, 1 * SECOND))
    assert core_runs() == before


@pytest.mark.nightly
def test_seed_gives_the_same_trace_after_other_runs_in_the_process(reports: list[SeedReport]) -> None:
    """Nothing is carried over from one run to the next."""
    assert [run(spec(seed)).trace_sha256 for seed in (0, 11, 23)] == [reports[s].trace_sha256 for s in (0, 11, 23)]
    assert len({report.trace_sha256 for report in reports}) == len(reports)


@pytest.mark.nightly
def test_seed_gives_the_same_trace_in_any_process() -> None:
    """No set or hash order reaches the trace, for any PYTHONHASHSEED."""
    program = (
        "from keycluster.simulations.core.run import run\n"
        "from keycluster.simulations.runs import RunSpec, Simulator\n"
        f"print([run(RunSpec(Simulator.CORE, seed, {TIME_NS})).trace_sha256 for seed in (2, 5, 8, 13)])\n"
    )
    outputs = {
        subprocess.run(
            [sys.executable, "-c", program],
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            capture_output=True,
            text=True,
            check=True,
        ).stdout
        for hash_seed in ("1", "2")
    }
    assert len(outputs) == 1
    assert "[" in outputs.pop()
