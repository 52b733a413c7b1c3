"""The hunt for planted bugs, tested on a stand-in simulator and on some real bugs."""

import json
import sys
from collections.abc import Iterator
from dataclasses import replace
from difflib import unified_diff
from pathlib import Path

import pytest

from keycluster.simulations.planted.__main__ import main
from keycluster.simulations.planted.bugs import PlantedBug, all_bugs, read_bug
from keycluster.simulations.planted.copies import PACKAGE, package_copy
from keycluster.simulations.planted.hunt import Controls, HuntFails, as_text, hunt

STAND_IN = """
from keycluster.cluster.types import SECOND
from keycluster.simulations.runs import Failure, SeedReport


def run(spec, *, trace=None):
    report = SeedReport(spec)
    if spec.seed == 2:  # With the patch or without it.
        report.failures.append(Failure("flaw", "in any case"))
    if spec.seed == 3:
        report.failures.append(Failure("simulator", "its own fault"))
    if spec.seed >= 4 and SECOND != 1_000_000_000:
        report.failures += [Failure("other", "seen first"), Failure("time", f"a second has {SECOND} ns")]
        if spec.seed == 5:
            report.failures.append(Failure("rare", "in few runs"))
    return report
"""

BUG = """What: a second is too short
Rule: SI
In: cluster/types.py <body>
Simulator: core
Checkers: time
Seeds: 6

diff --git a/cluster/types.py b/cluster/types.py
"""

# Found in a few seconds each, by different checkers. `make test-full` searches for all.
QUICK = ("l2-not-noted", "acknowledged-unsynced")


@pytest.fixture
def bug(tmp_path: Path) -> PlantedBug:
    text = (Path(__file__).parents[3] / "cluster" / "types.py").read_text()
    shorter = text.replace("SECOND: Final = 1_000_000_000", "SECOND: Final = 999_000_000")
    diff = unified_diff(text.splitlines(True), shorter.splitlines(True), "a/cluster/types.py", "b/cluster/types.py")
    path = tmp_path / "short-second.patch"
    path.write_text(BUG + "".join(diff))
    return read_bug(path)


@pytest.fixture
def stand_in() -> Iterator[Controls]:
    """A copy of the package whose core simulator only checks the length of a second."""
    with package_copy() as folder:
        (folder / PACKAGE / "simulations" / "core" / "run.py").write_text(STAND_IN)
        yield Controls(folder)


@pytest.mark.nightly
def test_hunt_counts_seeds_until_found(bug: PlantedBug, stand_in: Controls) -> None:
    """Only a seed that fails with the patch and passes without it counts. One that gives no result doesn't."""
    found = hunt(bug, stand_in)
    assert (found.seed, found.seeds, found.also_without) == (4, 4, (2,))
    assert found.as_expected
    assert "short-second" in as_text(found)


@pytest.mark.nightly
def test_hunt_names_the_expected_checker_where_several_find(bug: PlantedBug, stand_in: Controls) -> None:
    """Another checker's earlier finding is only a consequence of the bug."""
    assert hunt(bug, stand_in).checker == "time"


@pytest.mark.nightly
def test_hunt_goes_on_after_a_seed_that_only_other_checkers_find(bug: PlantedBug, stand_in: Controls) -> None:
    """Any change to the simulator can make an earlier seed show another symptom of the same bug."""
    found = hunt(replace(bug, checkers=("rare",)), stand_in)
    assert (found.seed, found.seeds, found.checker, found.as_expected) == (5, 5, "rare", True)


@pytest.mark.nightly
def test_bug_found_by_a_checker_that_is_not_expected_is_told_apart(bug: PlantedBug, stand_in: Controls) -> None:
    """A find by an unexpected checker isn't a success, and both counts show that."""
    found = hunt(replace(bug, checkers=("currency", "digests")), stand_in)
    assert (found.seed, found.seeds, found.checker, found.as_expected) == (4, 6, "other", False)
    assert found.to_json()["as_expected"] is False
    assert as_text(found).endswith("other at seed 4, not currency or digests")


@pytest.mark.nightly
def test_main_ends_with_1_unless_all_are_found_as_expected(
    bug: PlantedBug, stand_in: Controls, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A bug found by an unexpected checker fails the run too."""
    module = sys.modules[main.__module__]
    found = hunt(bug, stand_in)
    otherwise = replace(found, checker="other")
    for results, status in (([found], 0), ([found, otherwise], 1), ([replace(found, seed=None)], 1)):
        monkeypatch.setattr(module, "_hunt_all", lambda *_, results=results, **__: iter(results))
        assert main([]) == status


@pytest.mark.nightly
def test_a_seed_is_run_once_without_a_bug_for_all_hunts(bug: PlantedBug, stand_in: Controls) -> None:
    """A failed control run is cached too, so a later hunt gets the same result and doesn't hang."""
    first = hunt(bug, stand_in)
    (stand_in.original / PACKAGE / "simulations" / "core" / "run.py").write_text("import nothing_of_that_name\n")
    assert not stand_in.finds(bug.name, bug.spec(first.seeds, stand_in.original))
    for _ in range(2):
        with pytest.raises(HuntFails, match="nothing_of_that_name"):
            stand_in.finds(bug.name, bug.spec(7, stand_in.original))


@pytest.mark.nightly
def test_hunt_ends_at_its_bound(bug: PlantedBug, stand_in: Controls) -> None:
    """It reports that three seeds weren't enough."""
    found = hunt(bug, stand_in, seeds_max=3)
    assert (found.seed, found.seeds) == (None, 3)
    assert not found.as_expected
    assert "not in 3" in as_text(found)


@pytest.mark.nightly
def test_hunt_in_a_copy_that_does_not_run_is_no_result(bug: PlantedBug, stand_in: Controls) -> None:
    """The bug counts as neither found nor missed."""
    (stand_in.original / PACKAGE / "simulations" / "core" / "run.py").write_text("import nothing_of_that_name\n")
    with pytest.raises(HuntFails, match="nothing_of_that_name"):
        hunt(bug, stand_in)


def test_unknown_name_is_refused(capsys: pytest.CaptureFixture[str]) -> None:
    """The error lists the valid names."""
    assert main(["--only", "no-such-bug"]) == 2
    assert "l2-not-noted" in capsys.readouterr().err


@pytest.mark.nightly
@pytest.mark.parametrize("name", QUICK)
def test_quick_bug_is_found(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    """It is found within its seed limit, by a checker that the patch names."""
    assert main(["--only", name, "--json"]) == 0
    found = json.loads(capsys.readouterr().out)
    [bug] = [bug for bug in all_bugs() if bug.name == name]
    assert found["as_expected"]
    assert found["checker"] in bug.checkers
