"""Rejects server commands on macOS and Windows, except `dev` on macOS. All other commands work there."""

import argparse
from typing import Final

from keycluster.cli.common.output import CommandFailed
from keycluster.cli.parser import RootParser, commands_with
from keycluster.client import system

_SYSTEM_NAMES: Final = {"darwin": "macOS", "win32": "Windows"}


def mark_server_commands(root: RootParser) -> None:
    """Marks the server commands for `check_system`."""
    for name, parser in commands_with(root, "needs_linux").items():
        parser.set_defaults(needs_linux=name)


def check_system(options: argparse.Namespace) -> None:
    """Raises CommandFailed if the chosen command can't run on this operating system."""
    command = getattr(options, "needs_linux", None)
    if system.PLATFORM == "darwin" and command in commands_with(options.root_parser, "also_on_macos"):
        return
    if command is not None and system.PLATFORM != "linux":
        name = _SYSTEM_NAMES.get(system.PLATFORM, system.PLATFORM)
        working = "`dev` and the client commands" if system.PLATFORM == "darwin" else "the client commands"
        raise CommandFailed(f"`keycluster {command}` needs Linux; on {name} only {working} work")
