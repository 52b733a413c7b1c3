"""`keycluster config check`: validates a node's configuration before the node is started."""

import argparse
from pathlib import Path
from typing import Final

from keycluster.cli.common.node_setup import hardened
from keycluster.cli.common.output import CommandFailed, Output

CHECK_DESCRIPTION: Final = (
    "Reads the configuration of a node or an HSM node as the node would, and checks the addresses, files and "
    "directories that it names. Prints one line for each error or warning. An error would keep the node from "
    "starting or working, and gives exit status 1. Run it as the node's user, because file permissions differ "
    "between users."
)


def add_to(commands: "argparse._SubParsersAction[argparse.ArgumentParser]") -> None:
    group = commands.add_parser("config", help="check a node's configuration").add_subparsers(
        title="commands", metavar="COMMAND", required=True
    )
    check = group.add_parser(
        "check", help="report errors and warnings in a configuration file", description=CHECK_DESCRIPTION
    )
    check.add_argument("file", type=Path, metavar="FILE", help="the configuration (TOML)")
    check.add_argument("--json", action="store_true", help="print JSON")
    check.set_defaults(run=_check)


def _check(options: argparse.Namespace, output: Output) -> int:
    hardened()  # The check opens the node's secrets.
    from keycluster.cli.region.config_check import check_config
    from keycluster.node.config import ConfigError

    try:
        findings = check_config(options.file)
    except ConfigError as error:
        raise CommandFailed(str(error)) from None
    errors = sum(finding.is_error for finding in findings)
    lines = [f"{'error' if finding.is_error else 'warning'}: {finding.text}" for finding in findings]
    output.result(
        {
            "File": str(options.file),
            "Errors": [finding.text for finding in findings if finding.is_error],
            "Warnings": [finding.text for finding in findings if not finding.is_error],
        },
        lines=lines or [f"{options.file}: nothing is wrong"],
    )
    return 1 if errors else 0
