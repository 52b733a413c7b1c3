"""The released version in a venv of its own, for tests that run it beside today's.

It is taken from git, so a clone needs its history. The installation takes a minute and is kept in `.released/`.
"""

import subprocess
import sys
from pathlib import Path

COMMIT = "94b13db"
ROOT = Path(__file__).parent.parent
FOLDER = ROOT / ".released" / COMMIT
PYTHON = FOLDER / "venv" / "bin" / "python"


def released_python() -> Path:
    """The interpreter that runs the released version: `PYTHON -m keycluster …`. Blocking."""
    finished = FOLDER / "installed"
    if not finished.exists():
        _install()
        finished.touch()
    return PYTHON


def unpack(commit: str, folder: Path) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    archive = subprocess.run(["git", "archive", commit], cwd=ROOT, check=True, capture_output=True).stdout
    subprocess.run(["tar", "-x"], cwd=folder, input=archive, check=True)


def _install() -> None:
    source = FOLDER / "source"
    unpack(COMMIT, source)
    subprocess.run([sys.executable, "-m", "venv", "--clear", PYTHON.parent.parent], check=True)
    pip = [PYTHON, "-m", "pip", "install", "--quiet", "--disable-pip-version-check"]
    subprocess.run([*pip, "--require-hashes", "--requirement", source / "requirements.lock"], check=True)
    subprocess.run([*pip, "--no-deps", "--no-build-isolation", "--editable", source], check=True, capture_output=True)
