"""Installs an unpacked tarball before `setup` continues, because a service must not run files that others can edit."""

import os
import subprocess
import sys
from pathlib import Path
from typing import Final

from keycluster.cli.common.installation import PACKAGE_PROGRAM
from keycluster.cli.common.output import CommandFailed
from keycluster.cli.region.setup.service import require_root_and_systemd
from keycluster.node.common.system.commit import PACKAGE, STAMP_NAME
from keycluster.node.common.system.installation import COMPONENTS, PACKAGE_DIRECTORY, is_packaged

INSTALL_S_MAX: Final = 900.0


def continue_as_installed() -> None:
    """In an unpacked tarball, replaces this process by the installed program's. Raises CommandFailed and OSError."""
    if is_packaged() or not COMPONENTS.exists():
        return
    require_root_and_systemd()
    tree, current = Path(sys.prefix), PACKAGE_DIRECTORY / "current"
    if not current.exists():
        _install(tree)
    elif not _is_same_build(tree, current):  # Otherwise a repeated `setup` from an old directory would downgrade.
        raise CommandFailed(
            "another build of Keycluster is installed on this machine",
            hint=f"to use that one, run `{PACKAGE_PROGRAM} setup`. To replace it, first run {tree / 'install'}",
        )
    os.execv(PACKAGE_PROGRAM, [PACKAGE_PROGRAM, *sys.argv[1:]])  # noqa: S606


def _install(tree: Path) -> None:
    print(f"installing Keycluster in {PACKAGE_DIRECTORY}", file=sys.stderr, flush=True)
    try:
        # Standard input may have a join token, and standard output is for `--json`.
        command = [tree / "install"]
        subprocess.run(command, stdin=subprocess.DEVNULL, stdout=sys.stderr, timeout=INSTALL_S_MAX, check=True)
    except subprocess.SubprocessError:
        raise CommandFailed("the installation didn't finish", hint="run this command again") from None


def _is_same_build(tree: Path, other: Path) -> bool:
    """The commit pins every library."""
    stamp = (PACKAGE / STAMP_NAME).relative_to(tree)
    return (other / stamp).exists() and (other / stamp).read_bytes() == (tree / stamp).read_bytes()
