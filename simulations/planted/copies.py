"""Importable copies of this package, with or without a patch.

The original is never modified. All copies in one search derive from a single first copy, so editing the original during
the search has no effect.
"""

import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import keycluster
from keycluster.simulations.planted.bugs import PlantedBug

PACKAGE = "keycluster"


class PatchFails(Exception):
    """A patch doesn't apply to the current code. The message includes git's output."""


@contextmanager
def package_copy(of: Path | None = None) -> Iterator[Path]:
    """Yields a temporary directory for PYTHONPATH, with a copy of the running package or of the copy `of`."""
    source = Path(keycluster.__file__).parent if of is None else of / PACKAGE
    with tempfile.TemporaryDirectory(prefix="keycluster-planted-") as folder:
        # This follows a checkout's links, and keeps timestamps, so that bytecode stays valid. It omits compiled
        # modules, which a patch wouldn't affect.
        shutil.copytree(source, Path(folder, PACKAGE), ignore=shutil.ignore_patterns("*.so"))
        yield Path(folder)


@contextmanager
def patched_copy(bug: PlantedBug, *, of: Path | None = None) -> Iterator[Path]:
    """Like `package_copy`, but with the bug's patch applied. Raises `PatchFails`."""
    with package_copy(of) as folder:
        apply_patch(bug.name, bug.patch, folder)
        yield folder


def apply_patch(name: str, patch: str, folder: Path) -> None:
    """Applies the patch to the copy in `folder`. Raises `PatchFails`, also if git isn't installed."""
    command = ["git", "apply", "--whitespace=nowarn", f"--directory={PACKAGE}", "-"]
    environment = {**os.environ, "GIT_CEILING_DIRECTORIES": str(folder.parent)}  # Ignore any enclosing repository.
    try:
        done = subprocess.run(  # noqa: S603  # Runs our own command.
            command, cwd=folder, env=environment, input=patch, capture_output=True, text=True, check=False
        )
    except FileNotFoundError:
        raise PatchFails("planted bugs are applied by `git apply`, and there is no git here: install it") from None
    if done.returncode != 0:
        raise PatchFails(f"{name}.patch doesn't apply: {done.stderr.strip()}")
