"""The reported commit is the code's own, or unknown."""

import shutil
import subprocess

import pytest

from keycluster.cli.region.status import _release
from keycluster.node.common.system.commit import commit_of
from tests.support.cli.packaging import ROOT, commit_all


@pytest.fixture
def package(tmp_path):
    (package := tmp_path / "checkout/keycluster").mkdir(parents=True)
    (package / "COMMIT").write_text("$Format:%H$\n")
    (package / "__init__.py").touch()
    shutil.copy(ROOT / ".gitattributes", package.parent)
    return package


@pytest.mark.parametrize(
    ("changed", "suffix"), [("keycluster/__init__.py", "-dirty"), ("keycluster/new.py", "-dirty"), ("hello.b64", "")]
)
def test_a_checkout_reports_changes_of_its_sources(package, changed, suffix):
    commit = commit_all(package.parent)
    assert commit_of(package) == commit
    (package.parent / changed).write_text("1")
    assert commit_of(package) == commit + suffix
    node = {"release": "0.5.0", "commit": commit_of(package), "pending_release": None}
    assert _release(node) == f"0.5.0 {commit[:8]}{suffix}"


def test_an_export_has_its_commit_until_another_repository_tracks_it(package, tmp_path):
    commit = commit_all(package.parent)
    subprocess.run("git archive --prefix export/ HEAD | tar -xC ..", shell=True, cwd=package.parent, check=True)
    assert commit_of(tmp_path / "export/keycluster") == commit
    fork = commit_all(tmp_path / "export")
    assert commit_of(tmp_path / "export/keycluster") == fork != commit


def test_the_commit_of_a_surrounding_repository_is_not_reported(package, tmp_path):
    commit_all(tmp_path)
    assert commit_of(package) is None


def test_without_git_the_commit_of_a_checkout_is_unknown(package, monkeypatch):
    commit_all(package.parent)
    monkeypatch.setenv("PATH", str(package))
    assert commit_of(package) is None
