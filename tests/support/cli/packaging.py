"""The files that a wheel is built from."""

import shutil
import subprocess
from pathlib import Path

from tests.support.git import require_git

ROOT = Path(__file__).resolve().parents[3]
SOURCES = ("Makefile", "setup.py", "pyproject.toml", "runtime.lock", "README.md")
SOURCES += ("keycluster", "client", "cluster", "node", "simulations")


def copy_sources(to: Path, *more: str) -> None:
    """Copies `SOURCES` and more of the checkout, so that a build leaves nothing in it."""
    for name in (*SOURCES, *more):
        if (ROOT / name).is_dir():
            shutil.copytree(ROOT / name, to / name, symlinks=True, ignore=shutil.ignore_patterns("__pycache__"))
        else:
            shutil.copy(ROOT / name, to / name)


def commit_all(checkout: Path) -> str:
    """Commits all files of a directory, in a new repository if it has none, and returns the commit."""
    require_git()
    commit = "git init -q && git add . && git -c user.name=test -c user.email=test@example.net commit -qm sources"
    return subprocess.check_output(["sh", "-c", f"{commit} && git rev-parse HEAD"], cwd=checkout, text=True).strip()
