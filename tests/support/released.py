"""Installs released versions, each in its own venv, for tests that run one beside the current code.

They come from git, so the clone needs its history. An installation is cached in `.released/`.
"""

import fcntl
import subprocess
import sys
import sysconfig
from pathlib import Path

from tests.support.git import require_git

COMMITS = {
    "0.1.0": "94b13db",
    "0.2.0": "73672c9",
    "0.3.0": "ee4b82c",
    "0.4.0": "7ef812f",
    "0.5.0": "e35751e",
    "0.6.0": "503c32f7",
}
ROOT = Path(__file__).parents[2]


def released_python(release: str) -> Path:
    """The interpreter that runs a release: `PYTHON -m keycluster …`. Blocking."""
    folder = (ROOT / ".released").resolve() / COMMITS[release]
    python, finished = folder / "venv" / "bin" / "python", folder / "installed"
    folder.mkdir(parents=True, exist_ok=True)
    with (folder / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # Test files run concurrently.
        shared_packages = f"{sys.version}\n{(ROOT / 'requirements.lock').read_text()}"
        if not finished.exists() or finished.read_text() != shared_packages:
            _install(COMMITS[release], folder / "source", python)
            finished.write_text(shared_packages)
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


def _install(commit: str, source: Path, python: Path) -> None:
    """Installs the release with the dependencies that it pinned.

    Its venv falls back to this interpreter's packages, so pip installs only those whose pinned versions differ. That
    saves a minute for each release.
    """
    unpack(commit, source)
    subprocess.run([sys.executable, "-m", "venv", "--clear", "--without-pip", python.parent.parent], check=True)
    (_site_packages(python) / "dependencies.pth").write_text(f"{Path(sysconfig.get_path('purelib')).resolve()}\n")
    pip = [python, "-m", "pip", "install", "--quiet", "--disable-pip-version-check"]
    subprocess.run([*pip, "--require-hashes", "--requirement", source / "requirements.lock"], check=True)
    subprocess.run([*pip, "--no-deps", "--no-build-isolation", "--editable", source], check=True, capture_output=True)
