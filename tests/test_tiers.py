"""Every test belongs to a tier that some automation runs, shards omit nothing, and CI's examples repeat.

Most tests here run pytest with the project's settings on a small tree of tests.
"""

import ast
import os
import re
import shlex
import subprocess
from argparse import ArgumentTypeError

import pytest

from keycluster.simulations.shards import Shard
from tests.support.paths import TESTS
from tests.support.pytest_project import Project
from tests.support.tiers import Tier

ROOT = TESTS.parent
MARKED = """
import pytest
from hypothesis import given, strategies

def test_plain(): pass
@pytest.mark.slow
def test_slow(): pass
@pytest.mark.slow
@pytest.mark.parametrize("case", [1, pytest.param(2, marks=pytest.mark.nightly)])
def test_case(case): pass
@pytest.mark.search
def test_planted(): pass
@pytest.mark.needs_host
def test_host(): pass
@given(strategies.booleans())
def test_property(value): pass
"""
END_TO_END = """
import pytest

def test_processes(): pass
@pytest.mark.smoke
def test_smoke(): pass
@pytest.mark.nightly
def test_disaster(): pass
"""
SKIPPED = """
import pytest

@pytest.mark.skipif(True, reason="only at full size")
def test_switched_off(): pass
@pytest.mark.parametrize("case", [])
def test_without_cases(case): pass
def test_without_its_program(): pytest.skip("no program")
@pytest.mark.xfail
def test_known_to_fail(): assert False
@pytest.mark.needs_host
def test_without_root(): pytest.skip("needs root")
"""
EXAMPLES = """
import os, random
from hypothesis import given, strategies

def test_imports_a_module(): import constants

@given(strategies.lists(strategies.integers()))
def test_examples(numbers):
    assert "PYTHONHASHSEED" not in os.environ
    with open("examples", "a") as file:
        print(numbers, random.random(), set("abcdefgh"), file=file)
"""


@pytest.fixture
def project(tmp_path):
    return Project(tmp_path)


def pytest_commands_of(script):
    """Returns the pytest commands that the `make` commands in a script or workflow would run."""
    commands = []
    for arguments in re.findall(
        r'^(?: *- run: )?make ((?:[\w =-]|"[^"]*")+)', (ROOT / script).read_text(), re.MULTILINE
    ):
        make = ["make", "--dry-run", *shlex.split(arguments)]
        commands += subprocess.check_output(make, cwd=ROOT, env={"PATH": os.environ["PATH"]}, text=True).splitlines()
    return [command for command in commands if "-m pytest " in command]


def test_automation_runs_every_tier_without_skips():
    commands = pytest_commands_of(".ci/run") + pytest_commands_of(".github/workflows/nightly.yml")
    assert [command for command in commands if "--no-skips" not in command] == []
    assert set(re.findall(r"--tier (\w+)", " ".join(commands))) == set(Tier) - {Tier.INTEGRATIONS}
    [integrations] = [one for one in pytest_commands_of(".github/workflows/weekly.yml") if " tests/integrations" in one]
    assert "--no-skips" in integrations


def test_the_nightly_tests_search_for_nothing():
    """Otherwise a commit that has passed could fail the next night."""
    commands = subprocess.check_output(["make", "--dry-run", "test-nightly"], cwd=ROOT, text=True)
    assert "--tier nightly" in commands
    assert re.findall(r"--fresh-seeds|--tier search|test simulate|simulations\.planted", commands) == []


@pytest.mark.slow
def test_size_does_not_decide_whether_a_test_exists_or_is_skipped():
    """`--no-skips` can't see a test that isn't defined, and sees a skipped nightly test only at night."""
    found = []
    for path in TESTS.rglob("*.py"):
        if "import FULL" not in (source := path.read_text()):
            continue
        for node in ast.walk(ast.parse(source)):
            match node:
                case ast.Call(func=ast.Attribute(attr="skipif"), args=[condition, *_]):
                    pass
                case ast.If(test=condition) if re.search(r"def test_|pytest\.skip", ast.unparse(node)):
                    pass
                case _:
                    continue
            if re.search(r"\bFULL\b", ast.unparse(condition)):
                found.append(f"{path.relative_to(ROOT)}:{node.lineno}")
    assert found == [], "mark these tests `nightly` instead"


@pytest.mark.slow
def test_markers_and_directories_choose_the_tier(project):
    project.add("tests/test_marked.py", MARKED)
    project.add("tests/region/test_end_to_end.py", END_TO_END)
    assert project.passed("--tier=quick") == {"plain", "smoke", "host", "property"}
    assert project.passed("--tier=slow") == {"slow", "case[1]", "processes"}
    assert project.passed("--tier=nightly") == {"case[2]", "disaster", "host"}
    assert project.passed("--tier=search") == {"planted", "property"}


@pytest.mark.slow
def test_a_test_that_no_tier_runs_fails(project):
    project.add("tests/test_skipped.py", SKIPPED)
    project.add("tests/test_module.py", "import pytest\npytest.importorskip('no_such_package')")
    project.pytest()
    options = ("--no-skips", "--continue-on-collection-errors")
    in_no_tier = {"switched_off", "without_cases", "without_its_program", "known_to_fail", "module"}
    assert project.failed("--tier=quick", *options) == in_no_tier
    assert project.failed("--tier=nightly", *options) == {"without_root", "module"}


@pytest.mark.nightly
def test_shards_divide_the_files(project):
    for name in "ab":
        project.add(f"tests/test_{name}.py", f"def test_{name}1(): pass\ndef test_{name}2(): pass")
    assert [project.passed(f"--shard={number}/3") for number in (1, 2, 3)] == [{"a1", "a2"}, {"b1", "b2"}, set()]


@pytest.mark.parametrize("count", [1, 2, 12, 200])
def test_shards_have_each_item_once(count):
    shards = [Shard.parse(f"{number + 1}/{count}") for number in range(count)]
    assert sorted(item for shard in shards for item in shard.of(range(156))) == list(range(156))


@pytest.mark.parametrize("argument", ["", "3", "0/12", "13/12", "1/0", "-1/2", "a/b", "1/2/3"])
def test_malformed_shard_is_refused(argument):
    with pytest.raises(ArgumentTypeError, match="as in 3/12"):
        Shard.parse(argument)


@pytest.mark.nightly
def test_examples_repeat_whatever_ran_before_unless_fresh_seeds_are_asked_for(project):
    project.add("constants.py", f"NUMBERS = {list(range(7_000, 7_100))}")
    project.add("tests/test_seeded.py", EXAMPLES)

    def examples(*options):
        project.add("examples", "")
        project.pytest(*options)
        return (project.root / "examples").read_text()

    def fresh_numbers():
        return re.findall(r"\[.*\]", examples("--fresh-seeds"))

    assert examples("--numprocesses=1") == examples("--numprocesses=1", "-k", "test_examples") != ""
    assert fresh_numbers() != fresh_numbers()
