"""`keycluster config check`: validates a node's configuration before the node is started."""

import argparse
import os
from pathlib import Path
from typing import Final

from keycluster.cli.common.node_setup import hardened
from keycluster.cli.common.nouns import noun
from keycluster.cli.common.output import CommandFailed, Output, failing_on, printable
lazy from keycluster.cli.common.environment_file import read_environment_file
lazy from keycluster.cli.region.config_check import check_config
lazy from keycluster.node.common.daemon.service_variables import replace_environment
lazy from keycluster.node.common.daemon.users import as_editor, become_editor
lazy from keycluster.node.common.settings.toml_file import ConfigError
lazy from keycluster.node.common.system.variables import overridden

CHECK_DESCRIPTION: Final = (
    "Runs the start-up checks of a node or an HSM node without starting it: it reads the configuration, tries the "
    "addresses and directories, and uses the seals and buckets. Prints one line for each error, warning and skipped "
    "check. An error would keep the node from starting or working, and gives exit status 1. Run it as the node's "
    "user, or as root, which becomes the user who can edit the file, or else the owner of the data directory."
)


def add_to(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    group = noun(commands, "config", needs_linux=True)
    check = group.add_parser(
        "check",
        help="report errors and warnings in a configuration file",
        description=CHECK_DESCRIPTION,
        examples=["node.toml"],
    )
    check.add_argument("file", type=Path, metavar="FILE", help="the configuration (TOML)")
    check.add_argument(
        "--env-file",
        type=Path,
        metavar="FILE",
        help="the service's environment file, with the buckets' credentials (default: this shell's credentials, or "
        "else the file `environment` beside FILE)",
    )
    check.add_argument(
        "--write-probe",
        action="store_true",
        help="test writing to a new bucket, by creating the small object keycluster/create-only as a node would",
    )
    check.add_argument("--json", action="store_true", help="print JSON")
    check.set_defaults(run=_check)


def _check(options: argparse.Namespace, output: Output) -> int:
    hardened()  # The check opens the node's secrets.
    variables, exists = None, os.path.lexists(options.file)
    if options.env_file is not None:
        with as_editor(options.env_file):
            variables = read_environment_file(options.env_file)
    for path in filter(None, (options.file, options.env_file)):
        become_editor(path)  # Both files choose which programs run.
    if options.env_file is not None and exists and not os.access(options.file, os.R_OK):
        message = f"{options.file} can't be read by user {os.geteuid()}, as whom the check runs with {options.env_file}"
        raise CommandFailed(message, hint="put the file where that user can read it")
    replace_environment(overridden(os.environ, variables or {}))  # The seals' programs inherit some of them.
    with failing_on(ConfigError):
        findings = check_config(options.file, variables=variables, writes_probe=options.write_probe)
    errors, warnings, skipped = (
        [finding.text for finding in findings if finding.kind == kind] for kind in ("error", "warning", "skipped")
    )
    lines = [printable(f"{finding.kind}: {finding.text}") for finding in findings]
    if not errors and not warnings:
        lines.append(f"{options.file}: nothing is wrong{' in the checks that ran' if skipped else ''}")
    output.result({"File": str(options.file), "Errors": errors, "Warnings": warnings, "Skipped": skipped}, lines=lines)
    return 1 if errors else 0
