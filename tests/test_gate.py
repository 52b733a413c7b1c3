"""The gate runs the slow tests that gate.toml lists, stays within its budget, and repeats a failed test once."""

import subprocess
import sys

import pytest

from tests.support.gate import read_gate
from tests.support.pytest_project import ROOT, Project
from tests.support.results import REPEATS_MAX

SLOW = """
import pytest
pytestmark = pytest.mark.slow

def test_{0}_function(): pass
@pytest.mark.parametrize("case", [1, 2, pytest.param(3, marks=pytest.mark.nightly)])
def test_{0}_case(case): pass
"""
LISTED = """
budget_seconds = 10
[one]
"test_a.py::test_a_function" = 1
"test_a.py::test_a_case[2]" = 1
[other]
"test_b.py" = 3
"""
RACY = """
import os, pathlib

def test_steady(): pass
def test_race():
    runs = pathlib.Path("runs")
    is_first = not runs.exists()
    with runs.open("a") as file:
        print(hash("text"), file=file)
    if is_first:
        {failure}
"""
RESULTS = ("--numprocesses=1", "--results=results.jsonl")


@pytest.fixture
def project(tmp_path):
    return Project(tmp_path)


def conclusion(project, status=0):
    return project.run("tests.support.results", "results.jsonl", status=status).splitlines()


def test_the_listed_durations_fit_the_budget():
    gate = read_gate(ROOT)
    assert sum(seconds for _, seconds in gate.entries) <= gate.budget_seconds, "move another test out of the gate"


@pytest.mark.slow
def test_each_entry_selects_a_slow_test_of_its_own():
    """Otherwise a test that is renamed, or becomes nightly, would leave the gate unnoticed."""
    gate = read_gate(ROOT)
    command = [sys.executable, "-m", "pytest", "--tier=gate", "--collect-only", "--quiet"]
    used = {gate.entry_of(line) for line in subprocess.check_output(command, cwd=ROOT, text=True).splitlines()}
    assert sorted(name for name, _ in gate.entries) == sorted(used - {None})


@pytest.mark.slow
def test_the_list_divides_the_slow_tests(project):
    project.add("tests/gate.toml", LISTED)
    for name in "abc":
        project.add(f"tests/test_{name}.py", SLOW.format(name))
    assert project.passed("--tier=gate") == {"a_function", "a_case[2]", "b_function", "b_case[1]", "b_case[2]"}
    assert project.passed("--tier=slow") == {"a_case[1]", "c_function", "c_case[1]", "c_case[2]"}


@pytest.mark.slow
@pytest.mark.parametrize("failure", ["assert False", "os._exit(1)"])
def test_a_test_that_passes_alone_passes_the_gate_and_is_named_last(project, failure):
    project.add("tests/test_racy.py", RACY.format(failure=failure))
    project.pytest(*RESULTS)
    *_, slowest, counts, last = conclusion(project)
    assert slowest.endswith(" s  tests/test_racy.py")
    assert counts == "2 tests ran, 1 of them twice, and 0 failed both times."
    assert last == "PASSED ONLY ALONE, a bug in the product or in the test: tests/test_racy.py::test_race"
    first_hash, second_hash = (project.root / "runs").read_text().split()
    assert first_hash == second_hash, "a property test could get other examples"


@pytest.mark.slow
def test_a_test_that_fails_twice_fails_the_gate(project):
    project.add("tests/test_broken.py", "def test_broken(): assert False")
    project.pytest(*RESULTS)
    assert conclusion(project, status=1)[-1] == "FAILED: tests/test_broken.py::test_broken"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("source", "options"),
    [
        pytest.param("".join(f"def test_{n}(): assert False\n" for n in range(REPEATS_MAX)), (), id="many failures"),
        pytest.param("import missing", (), id="no import"),
        pytest.param("def test_unreached(): pass", ("--exitfirst", "--numprocesses=0"), id="not all ran"),
    ],
)
def test_no_repetition_excuses_more_than_a_few_failed_tests(project, source, options):
    project.add("tests/test_a.py", RACY.format(failure="assert False"))
    project.add("tests/test_b.py", source)
    project.pytest(*RESULTS, *options, status=1)
