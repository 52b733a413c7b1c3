"""Tries the installed program in a child process.

A running node has loaded its code, so it doesn't notice that an upgrade has removed a library or replaced its Python.
"""

import sys
from pathlib import Path
from typing import Final

import trio

from keycluster.cluster.environment import HelperFailed
from keycluster.node.common.system.helpers import run_program
from keycluster.node.common.system.installation import PACKAGE_DIRECTORY, is_packaged
from keycluster.node.kms.startup.findings import Finding, skipped

LOAD_NODE: Final = """
try:
    from keycluster.child import load_node
except ModuleNotFoundError:  # The way back to release 0.8.0.
    import keycluster.__main__, keycluster.node.main, keycluster.node.kms.daemon
    if {has_bucket}:
        import keycluster.node.common.object_stores.bucket
else:
    load_node(has_bucket={has_bucket})
"""
"""This code also runs in the next and in the previous release."""
LOAD_S_MAX: Final = 60.0


async def try_program(*, has_bucket: bool, launcher: Path | None = None) -> Finding | None:
    """Runs the unit's command, and loads a node's code as the next start would. Returns None if that works."""
    python = [str(PACKAGE_DIRECTORY / "current/bin/python"), "-I"] if is_packaged() else [sys.executable, "-P"]
    with trio.move_on_after(LOAD_S_MAX):
        try:
            if launcher is not None:
                await run_program(str(launcher), [str(launcher), "--version"])
            await run_program(python[0], [*python, "-c", LOAD_NODE.format(has_bucket=has_bucket)])
        except HelperFailed as failure:
            return Finding(f"the installed program fails ({failure}): install Keycluster again")
        return None
    return skipped(f"whether the installed program starts: it didn't load within {LOAD_S_MAX:.0f} s")
