"""Each rule of HSM clusters has a patch in simulations/planted/hsm/ that breaks it, and a test finds that."""

import re
import shutil
import subprocess
import sys
from email import message_from_string
from pathlib import Path

import pytest

from keycluster.simulations.planted.copies import PACKAGE, apply_patch, package_copy
from tests.support.git import needs_git

ROOT = Path(__file__).parents[3]
PATCHES = {path.stem: path.read_text() for path in sorted((ROOT / "simulations/planted/hsm").glob("*.patch"))}


def test_every_rule_has_a_planted_bug_and_is_cited():
    rules = set(re.findall(r"^\| H(\d+) ", (ROOT / "docs/internals/design.md").read_text(), re.MULTILINE))
    source = "".join(path.read_text() for path in (ROOT / "node/hsm").rglob("*.py"))
    assert rules
    assert rules == set(re.findall(r"\bh(\d+)-", " ".join(PATCHES))) == set(re.findall(r"\bRule H(\d+)\b", source))


@needs_git
@pytest.mark.parametrize("name", PATCHES)
def test_patch_applies_to_the_file_that_it_names(name, tmp_path):
    path = message_from_string(PATCHES[name])["In"]
    copy = tmp_path / PACKAGE / path
    copy.parent.mkdir(parents=True)
    copy.write_text((ROOT / PACKAGE / path).read_text())
    apply_patch(name, PATCHES[name], tmp_path)


@pytest.mark.search
@needs_git
@pytest.mark.parametrize("name", PATCHES)
def test_the_bug_is_found(name):
    head = message_from_string(PATCHES[name])
    test = "tests/node/hsm/" + (head["Test"] or f"test_cluster_model.py::test_scenario[{head['Scenario']}]")
    with package_copy() as folder:
        apply_patch(name, PATCHES[name], folder)
        (folder / "tests").symlink_to(ROOT / "tests")
        shutil.copy(ROOT / "pyproject.toml", folder)
        command = [sys.executable, "-m", "pytest", "--tb=short", test]
        done = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=100, check=False)
    assert f"AssertionError: {head['Check']}" in done.stdout, done.stdout + done.stderr
