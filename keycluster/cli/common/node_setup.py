"""First steps of commands that work on a node: harden the process, load the configuration, check ownership."""

import argparse
import os
from pathlib import Path
from typing import TYPE_CHECKING

from keycluster.cli.common.output import CommandFailed

if TYPE_CHECKING:
    from keycluster.cluster.environment import Environment
    from keycluster.node.config import NodeConfig
    from keycluster.node.system.hardening import Hardening


DEFAULT_ACCOUNT = "123456789012"


def hardened() -> Hardening:
    """Hardens this process before it loads any secret. Raises CommandFailed."""
    from keycluster.node.system.hardening import harden  # Before the import of any module that handles secrets.

    return harden()


def config_and_environment(options: argparse.Namespace) -> tuple[NodeConfig, Environment]:
    """Loads the configuration that --config names, and creates the real environment. Raises CommandFailed."""
    from keycluster.node.config import load_config
    from keycluster.node.settings.toml_file import ConfigError
    from keycluster.node.system.environment import real_environment

    try:
        return load_config(options.config), real_environment()
    except ConfigError as error:
        raise CommandFailed(str(error)) from None


def check_owner(data: Path) -> None:
    """Raises CommandFailed if another user owns the data directory. The node couldn't read files written there."""
    if data.exists() and data.stat().st_uid != os.geteuid():
        raise CommandFailed(f"run this as the user who owns {data}: the node couldn't read your files")


def become_owner(data: Path) -> None:
    """Like `check_owner`, but root permanently becomes the owner.

    The owner can edit the configuration, so the programs that it names must not run as root.
    """
    from keycluster.node.daemon.users import Identity  # Other systems lack its modules.

    found = data.stat()
    if os.geteuid() == 0 and found.st_uid != 0:
        Identity.of_owner(found).become_permanently()
    check_owner(data)
