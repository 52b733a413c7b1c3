"""Installs released versions, each in its own venv, for tests that run one beside the current code.

They come from git, so the clone needs its history. An installation takes a minute and is cached in `.released/`.
"""

import fcntl
import subprocess
import sys
from pathlib import Path

COMMITS = {"0.1.0": "94b13db", "0.2.0": "73672c9", "0.3.0": "ee4b82c", "0.4.0": "7ef812f"}
ROOT = Path(__file__).parents[2]


def released_python(release: str) -> Path:
    """The interpreter that runs a release: `PYTHON -m keycluster …`. Blocking."""
    folder = (ROOT / ".released").resolve() / COMMITS[release]
    python, finished = folder / "venv" / "bin" / "python", folder / "installed"
    folder.mkdir(parents=True, exist_ok=True)
    with (folder / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # Test files run concurrently.
        if not finished.exists():
            _install(COMMITS[release], folder / "source", python)
            finished.touch()
        _import_at_start(folder / "source", python)
    return python


def _import_at_start(source: Path, python: Path) -> None:
    """Has the interpreter import the release before it can find a checkout in its working directory or PYTHONPATH."""
    [packages] = python.parent.parent.glob("lib/python*/site-packages")
    hook, line = packages / "release.pth", f"import sys; sys.path.insert(0, {str(source)!r}); import keycluster\n"
    if not hook.exists() or hook.read_text() != line:
        hook.write_text(line)


def unpack(commit: str, folder: Path) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    archive = subprocess.run(["git", "archive", commit], cwd=ROOT, check=True, capture_output=True).stdout
    subprocess.run(["tar", "-x"], cwd=folder, input=archive, check=True)


def _install(commit: str, source: Path, python: Path) -> None:
    unpack(commit, source)
    subprocess.run([sys.executable, "-m", "venv", "--clear", python.parent.parent], check=True)
    pip = [python, "-m", "pip", "install", "--quiet", "--disable-pip-version-check"]
    subprocess.run([*pip, "--require-hashes", "--requirement", source / "requirements.lock"], check=True)
    subprocess.run([*pip, "--no-deps", "--no-build-isolation", "--editable", source], check=True, capture_output=True)
