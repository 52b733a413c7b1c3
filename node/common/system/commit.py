"""Finds the Git commit of this code, because many commits share one version.

In the repository, the file `keycluster/COMMIT` has a placeholder. `git archive` and `setup.py` replace it with the
commit, so only code that runs from a checkout asks Git. `setup.py` loads this module before anything is installed, so
it imports only the standard library.
"""

import os
import re
import subprocess
from functools import cache
from pathlib import Path
from typing import Final

PACKAGE: Final = Path(__file__).parents[3]
STAMP_NAME: Final = "COMMIT"
DIRTY: Final = "-dirty"
"""Follows the commit's hash if the checkout had uncommitted changes in `SOURCES`."""
SOURCES: Final = ("keycluster", "client", "cluster", "node", "simulations", "setup.py", "pyproject.toml")
GIT_S_MAX: Final = 10


@cache
def running_commit() -> str | None:
    """Returns the commit of this process's code, or None if it is unknown.

    The first call blocks. A server makes it at its start, because an upgrade replaces the files while it runs.
    """
    return commit_of(PACKAGE)


def commit_of(package: Path) -> str | None:
    """Returns the commit of a `keycluster` directory, or None if it is unknown. Blocking."""
    return stamped_commit(package) or _checked_out_commit(package.parent)


def stamped_commit(package: Path = PACKAGE) -> str | None:
    """Returns the commit that the build recorded in a `keycluster` directory, if it recorded one. Blocking."""
    if (package.parent / ".git").exists():  # A fork that imported a source archive still has that archive's stamp.
        return None
    try:
        stamp = (package / STAMP_NAME).read_text(errors="replace").strip()
    except OSError:
        return None
    return stamp if re.fullmatch(f"[0-9a-f]{{40,64}}({DIRTY})?", stamp) else None


def _checked_out_commit(checkout: Path) -> str | None:
    if not (checkout / ".git").exists():  # Git would search upwards, and might find another project's repository.
        return None
    status = run_git(checkout, "status", "--porcelain=v2", "--branch", "--untracked-files=normal", "--", *SOURCES)
    head = re.search(r"^# branch\.oid ([0-9a-f]+)$", status, re.MULTILINE)
    has_changes = any(not line.startswith("#") for line in status.splitlines())
    return None if head is None else head[1] + (DIRTY if has_changes else "")


def run_git(folder: Path, *words: str) -> str:
    """Returns git's output, or "" if git is missing or finds no repository that it trusts."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("GIT_")}
    try:
        done = subprocess.run(  # noqa: S603
            ["git", "--no-optional-locks", "-C", str(folder), *words],  # noqa: S607  # Uses the git on the user's PATH.
            stdin=subprocess.DEVNULL,
            capture_output=True,
            env=environment,
            timeout=GIT_S_MAX,
            check=True,
        )
    except OSError, subprocess.SubprocessError:
        return ""
    return done.stdout.decode(errors="replace").strip()
