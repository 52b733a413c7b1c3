"""Installs released versions, each in its own venv, for tests that run one beside the current code.

They come from git, so the clone needs its history. They run on the Python that they were released for. An
installation is cached in `.released/`.
"""

import fcntl
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.git import require_git

COMMITS = {"0.8.0": "959f4bb1"}
ROOT = Path(__file__).parents[2]


def released_python(release: str) -> Path:
    """The interpreter that runs a release: `PYTHON -m keycluster …`. Blocking."""
    folder = (ROOT / ".released").resolve() / COMMITS[release]
    python, finished = folder / "venv" / "bin" / "python", folder / "installed"
    folder.mkdir(parents=True, exist_ok=True)
    with (folder / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # Test files run concurrently.
        if not (finished.exists() and python.exists() and finished.read_text() == release):
            finished.unlink(missing_ok=True)
            _install(COMMITS[release], folder / "source", python)
            finished.write_text(release)
        _import_at_start(folder / "source", python)
    return python


def _import_at_start(source: Path, python: Path) -> None:
    """Has the interpreter import the release before it can find a checkout in its working directory or PYTHONPATH."""
    hook = _site_packages(python) / "release.pth"
    line = f"import sys; sys.path.insert(0, {str(source)!r}); import keycluster\n"
    if not hook.exists() or hook.read_text() != line:
        hook.write_text(line)


def _site_packages(python: Path) -> Path:
    [packages] = python.parent.parent.glob("lib/python*/site-packages")
    return packages


def unpack(commit: str, folder: Path) -> None:
    require_git(history=True)
    folder.mkdir(parents=True, exist_ok=True)
    archive = subprocess.run(["git", "archive", commit], cwd=ROOT, check=True, capture_output=True).stdout
    subprocess.run(["tar", "-x"], cwd=folder, input=archive, check=True)


def install_test_libraries(python: Path) -> None:
    """Adds the libraries that the release pinned for its tests, such as PyKMIP. That takes a minute or more."""
    _pip_install(python, "--require-hashes", "--requirement", python.parents[2] / "source/requirements.lock")


def _install(commit: str, source: Path, python: Path) -> None:
    """Installs the release with the dependencies that it pinned for a server."""
    unpack(commit, source)
    subprocess.run([_base_python(source), "-m", "venv", "--clear", "--without-pip", python.parents[1]], check=True)
    _pip_install(python, "--require-hashes", "--requirement", source / "deploy/extras.lock")
    _pip_install(python, "--no-deps", "--editable", source)


def _base_python(source: Path) -> str:
    name = f"python{(source / '.python-version').read_text().strip()}"
    # The distribution's comes first, because it is an optimised build, unlike those of pyenv.
    path = os.pathsep.join([os.defpath, *os.get_exec_path()])
    return shutil.which(name, path=path) or pytest.skip(f"an earlier release needs {name} on the PATH")


def _pip_install(python: Path, *arguments: str | Path) -> None:
    pip = [sys.executable, "-m", "pip", "--python", python, "install", "--quiet", "--disable-pip-version-check"]
    # Setuptools warns at length about every editable installation.
    subprocess.run([*pip, *arguments], env=os.environ | {"PYTHONWARNINGS": "ignore"}, check=True)
