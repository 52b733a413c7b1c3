"""The arguments of `keycluster doctor`."""

import argparse
from typing import Final

from keycluster.cli.common.connection import region_command
from keycluster.cli.common.nouns import SUMMARIES
from keycluster.cli.common.output import Output
lazy from keycluster.cli.region.doctor import doctor

DESCRIPTION: Final = (
    "Checks whether the region is fit for production, and prints a remedy for each finding. Every node tests its "
    "seals, its start-up checks and its stores, for up to --timeout, and signed requests go to the "
    "public address. It needs an operator's access key; the scope read is enough. Exit status: 0 if every check "
    "passed, 1 if one has a finding or couldn't be made, 2 if the command itself failed."
)


def add_to(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    parser = region_command(
        commands,
        "doctor",
        SUMMARIES["doctor"],
        _doctor,
        description=DESCRIPTION,
        examples=["--endpoints operator.json", "--ignore zones --json"],
    )
    parser.add_argument(
        "--ignore",
        action="append",
        default=[],
        metavar="CHECK",
        help="accept this check's findings, or those of CHECK:TOPIC: they are shown, but don't affect the exit status "
        "(repeatable)",
    )
    parser.set_defaults(failed=2)


def _doctor(options: argparse.Namespace, output: Output) -> int:
    return doctor(options, output)
