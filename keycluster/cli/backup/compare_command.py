"""The options of `keycluster region compare`."""

import argparse
from pathlib import Path
from typing import Final

from keycluster.cli.common.arguments import moment_of
from keycluster.cli.common.connection import region_command
from keycluster.cli.common.nouns import noun
from keycluster.cli.common.output import Output
from keycluster.cli.common.trail_files import add_bucket_options, parse_place
lazy from keycluster.cli.backup.comparison import compare

DESCRIPTION: Final = (
    "Compares this region's multi-Region keys with a linked region's: replicas, materials, states, aliases and "
    "policies. With --trail it also lists the revocations that the other region has made, which this one doesn't get "
    "by itself. It changes nothing. The exit status is 1 if anything differs, was revoked or wasn't checked. See "
    "docs/incidents/failback.md."
)


def add_to(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    summary = "show what would change for applications that return from another region"
    parser = region_command(noun(commands, "region"), "compare", summary, _run, description=DESCRIPTION)
    parser.add_argument("other", type=Path, metavar="FILE", help="an operator's endpoints file for the other region")
    parser.add_argument(
        "--trail",
        action="extend",
        nargs="+",
        type=parse_place,
        metavar="PLACE",
        help="the other region's audit trail: the directories of all its nodes, or s3://BUCKET[/PREFIX]",
    )
    parser.add_argument(
        "--since",
        type=moment_of,
        metavar="TIME",
        help="the start of the outage, such as 2026-12-20T04:00 or 3d; default: the unconfirmed restore's last write",
    )
    add_bucket_options(parser)


def _run(options: argparse.Namespace, output: Output) -> int:
    return compare(options, output)
