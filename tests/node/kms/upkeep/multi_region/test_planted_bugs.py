"""Each rule of membership has a patch in simulations/planted/multi_region/ that breaks it, and a history finds that."""

import json
import re
import subprocess
import sys
from email import message_from_string
from pathlib import Path

import pytest

from keycluster.simulations.planted.copies import PACKAGE, apply_patch, package_copy
from tests.support.cluster.history_kinds import KINDS
from tests.support.git import needs_git

ROOT = Path(__file__).parents[5]
PATCHES = {path.stem: path.read_text() for path in sorted((ROOT / "simulations/planted/multi_region").glob("*.patch"))}


def test_every_rule_has_a_planted_bug_and_is_cited():
    decision = (ROOT / "docs/internals/decisions/multi-region-keys.md").read_text()
    rules = set(re.findall(r"^\| M(\d+) ", decision, re.MULTILINE))
    source = "".join(path.read_text() for path in (ROOT / "cluster/state_machine/multi_region").glob("*.py"))
    assert rules
    assert rules == set(re.findall(r"\bm(\d+)-", " ".join(PATCHES))) == set(re.findall(r"\bM(\d+)\b", source))


@needs_git
@pytest.mark.parametrize("name", PATCHES)
def test_patch_applies_to_the_file_that_it_names(name, tmp_path):
    path = message_from_string(PATCHES[name])["In"].split()[0]
    copy = tmp_path / PACKAGE / path
    copy.parent.mkdir(parents=True)
    copy.write_text((ROOT / path).read_text())
    apply_patch(name, PATCHES[name], tmp_path)


@pytest.mark.search
@pytest.mark.timeout(400)
@needs_git
@pytest.mark.parametrize("name", PATCHES)
def test_a_history_finds_the_bug(name):
    head = message_from_string(PATCHES[name])
    command = [sys.executable, "-m", "tests.support.cluster.history_kinds", head["Histories"], head["Seeds"]]
    with package_copy() as folder:
        apply_patch(name, PATCHES[name], folder)
        (folder / "tests").symlink_to(ROOT / "tests")
        found = json.loads(subprocess.check_output(command, cwd=folder, timeout=360))
        assert Path(found["package"]).is_relative_to(folder.resolve())
    assert head["Check"] in found["rules"]
    assert not KINDS[head["Histories"]](found["seed"]), "the seed also fails without the bug"
