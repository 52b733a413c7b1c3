"""Copies of this package that can be imported, with or without a patch.

The original is never changed. All copies of one hunt are made from one first copy, so that edits in the original
meanwhile have no effect.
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
_FOLDERS = ("cli", "client", "cluster", "node", "simulations")


class PatchFails(Exception):
    """A patch doesn't apply to the present code. The text is git's."""


@contextmanager
def package_copy(of: Path | None = None) -> Iterator[Path]:
    """A temporary folder for PYTHONPATH, with a copy of the running package or of another copy."""
    source = Path(keycluster.__file__).parent if of is None else of / PACKAGE
    with tempfile.TemporaryDirectory(prefix="keycluster-planted-") as folder:
        target = Path(folder) / PACKAGE
        target.mkdir()
        for file in sorted(source.glob("*.py")):
            shutil.copy2(file, target / file.name)
        for name in _FOLDERS:  # These are links in a checkout. Copies what they point to.
            # With times, so that bytecode stays good. Without machine code, which a patch wouldn't reach.
            shutil.copytree(source / name, target / name, ignore=shutil.ignore_patterns("*.so"))
        yield Path(folder)


@contextmanager
def patched_copy(bug: PlantedBug, *, of: Path | None = None) -> Iterator[Path]:
    """Like `package_copy`, with the bug in it. Raises `PatchFails`."""
    with package_copy(of) as folder:
        apply_patch(bug.name, bug.patch, folder)
        yield folder


def apply_patch(name: str, patch: str, folder: Path) -> None:
    """Applies the patch to the copy in `folder`. Raises `PatchFails`, also if there is no git."""
    command = ["git", "apply", "--whitespace=nowarn", f"--directory={PACKAGE}", "-"]
    environment = {**os.environ, "GIT_CEILING_DIRECTORIES": str(folder.parent)}  # Ignores a repository around it.
    try:
        done = subprocess.run(  # noqa: S603 (our own words)
            command, cwd=folder, env=environment, input=patch, capture_output=True, text=True, check=False
        )
    except FileNotFoundError:
        raise PatchFails("planted bugs are applied by `git apply`, and there is no git here: install it") from None
    if done.returncode != 0:
        raise PatchFails(f"{name}.patch doesn't apply: {done.stderr.strip()}")
