"""A running node starts its child processes from the next or the previous release's code (`keycluster/child.py`)."""

import subprocess
import sys

import pytest

from keycluster import child
from keycluster.node.common.system import page_cache
from keycluster.node.common.system.helpers import RealHelpers
from keycluster.node.kms.audit import packing
from keycluster.node.kms.startup.program import try_program
from tests.support.paths import TESTS
from tests.support.processes import start_node
from tests.support.region.upgrade_region import HERE, Release, UpgradeRegion, succeeded
from tests.support.released import released_python

pytestmark = pytest.mark.timeout(900)  # Whichever test comes first installs the released version.


def programs_in(source):
    """Returns the modules that can be run, apart from those that users run."""
    files = (path for top in ("node", "keycluster") for path in (source / top).rglob("*.py"))
    paths = (path.relative_to(source) for path in files if '__name__ == "__main__"' in path.read_text())
    names = {"keycluster." + ".".join(path.with_suffix("").parts).removeprefix("keycluster.") for path in paths}
    return names - {"keycluster.__main__", "keycluster.child", "keycluster.cli.demo"}


def test_every_child_program_has_a_name_that_never_changes():
    assert set(child.PROGRAMS.values()) == programs_in(TESTS.parent)
    assert child.PROGRAMS.keys() >= {
        "audit-lookup", "audit-merge", "audit-packing", "device-worker", "kms-seal", "page-cache", "pkcs11-seal",
        "private-key-check", "request-server", "row-sums", "token-worker",
    }  # fmt: skip
    assert child.child_command(packing.__name__)[-2:] == ["keycluster.child", "audit-packing"]


def test_every_child_program_of_the_release_has_its_name():
    source = released_python(Release.PREVIOUS).parents[2] / "source"
    names = programs_in(source)
    assert len(names) > 5
    code = "import runpy, sys\nfor name in sys.argv[1:]: runpy.run_module(name)"
    subprocess.run([sys.executable, "-P", "-c", code, *names], check=True)


def test_the_release_finds_that_the_installed_program_starts():
    code = (
        "import sys, trio; from keycluster.node.kms.startup.program import try_program; sys.executable = sys.argv[1]\n"
        "print(trio.run(lambda: try_program(has_bucket=True)))"
    )
    assert subprocess.check_output([Release.PREVIOUS.python, "-c", code, sys.executable], text=True) == "None\n"


async def test_a_node_finds_that_the_release_starts_on_the_way_back(monkeypatch):
    monkeypatch.setattr(sys, "executable", Release.PREVIOUS.python)
    assert await try_program(has_bucket=True) is None


async def test_a_node_runs_the_releases_helpers_on_the_way_back(monkeypatch, tmp_path):
    monkeypatch.setattr(sys, "executable", Release.PREVIOUS.python)
    monkeypatch.setattr(child, "__file__", str(tmp_path / "child.py"))  # pip has removed it.
    (tmp_path / "file").write_bytes(b"content")
    assert await RealHelpers().run_apart(page_cache.__name__, bytes(tmp_path / "file")) == b""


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
