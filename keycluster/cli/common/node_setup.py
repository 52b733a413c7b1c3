"""First steps of commands that work on a node: harden the process, load the configuration, check ownership."""

import argparse
import os
from pathlib import Path

from keycluster.cli.common.output import CommandFailed, failing_on
lazy from keycluster.cluster.environment import Environment
lazy from keycluster.node.common.daemon.users import Identity  # Only Linux has its modules.
lazy from keycluster.node.common.settings.toml_file import ConfigError
lazy from keycluster.node.common.system.environment import real_environment
lazy from keycluster.node.common.system.hardening import Hardening, harden
lazy from keycluster.node.kms.config import NodeConfig, load_config

DEFAULT_ACCOUNT = "123456789012"


def hardened() -> Hardening:
    """Hardens this process before it loads any secret, or a module that handles one. Raises CommandFailed."""
    return harden()


def config_and_environment(options: argparse.Namespace) -> tuple[NodeConfig, Environment]:
    """Loads the configuration that --config names, and creates the real environment. Raises CommandFailed."""
    with failing_on(ConfigError):
        return load_config(options.config), real_environment()


def check_owner(data: Path) -> None:
    """Raises CommandFailed if another user owns the data directory. The node couldn't read files written there."""
    if data.exists() and data.stat().st_uid != os.geteuid():
        raise CommandFailed(f"run this as the user who owns {data}: the node couldn't read your files")


def become_owner(data: Path) -> None:
    """Like `check_owner`, but root permanently becomes the owner.

    The owner can edit the configuration, so the programs that it names must not run as root.
    """
    found = data.stat()
    if os.geteuid() == 0 and found.st_uid != 0:
        Identity.of_owner(found).become_permanently()
    check_owner(data)
