"""A running node of the previous release starts its child processes from the current code (`node/former_names.py`)."""

import subprocess
import sys

import pytest

from keycluster.node.kms.startup.program import try_program
from tests.support.processes import start_node
from tests.support.region.upgrade_region import HERE, Release, UpgradeRegion, succeeded
from tests.support.released import released_python

pytestmark = pytest.mark.timeout(900)  # Whichever test comes first installs the released version.


def test_every_child_program_of_the_release_has_its_name():
    source = released_python(Release.PREVIOUS).parents[2] / "source"
    programs = [path for path in source.glob("node/**/*.py") if '__name__ == "__main__"' in path.read_text()]
    assert len(programs) > 5
    names = [".".join(["keycluster", *path.relative_to(source).with_suffix("").parts]) for path in programs]
    code = "import runpy, sys\nfor name in sys.argv[1:]: runpy.run_module(name)"
    subprocess.run([sys.executable, "-P", "-c", code, *names], check=True)


def test_the_release_finds_that_the_installed_program_starts():
    code = (
        "import sys, trio; from keycluster.node.startup.program import try_program; sys.executable = sys.argv[1]\n"
        "print(trio.run(lambda: try_program(has_bucket=True)))"
    )
    assert subprocess.check_output([Release.PREVIOUS.python, "-c", code, sys.executable], text=True) == "None\n"


async def test_a_node_finds_that_the_release_starts_on_the_way_back(monkeypatch):
    monkeypatch.setattr(sys, "executable", Release.PREVIOUS.python)
    assert await try_program(has_bucket=True) is None


async def test_a_running_node_of_the_release_searches_its_trail(tmp_path):
    region = UpgradeRegion(tmp_path)
    try:
        await region.found(Release.PREVIOUS, "a")
        key = succeeded(region.run(Release.PREVIOUS, "key", "create")).strip()
        region.stop("a")  # A stopping node delivers its records.
    finally:
        region.end()
    program = Release.PREVIOUS.python, HERE / "replaced_code.py", sys.executable
    with start_node(tmp_path / "a/node.toml", log=tmp_path / "log", program=program) as node:
        await region.until_serves("a")
        assert key in succeeded(region.run(Release.PREVIOUS, "audit", "query"))
        assert node.stop() == 0
    assert "No module named" not in node.output()
