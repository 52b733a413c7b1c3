"""The options of `keycluster key take-back`."""

import argparse
from typing import Final

from keycluster.cli.backup.sources import add_versions_option
from keycluster.cli.common.connection import region_command
from keycluster.cli.common.node_setup import hardened
from keycluster.cli.common.nouns import noun
from keycluster.cli.common.output import Output
from keycluster.cli.common.recovery_shares import add_asking_options
from keycluster.cli.common.trail_files import add_bucket_options
lazy from keycluster.cli.backup.take_back.steps import take_back

DESCRIPTION: Final = (
    "Lists the keys and materials that a backup or an archive has and the running region lacks, or brings back the "
    "named keys. A key returns with its ARN and policy, disabled, and without grants or aliases. Material restored "
    "to an existing key can only decrypt. It needs an operator's access key and the recovery key's shares, and can be "
    "repeated."
)


def add_to(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    summary = "list lost keys in a backup or an archive, or bring them back"
    parser = region_command(
        noun(commands, "key"),
        "take-back",
        summary,
        _run,
        description=DESCRIPTION,
        custody=True,
        needs_linux=True,
        examples=["s3://kms", "s3://kms 1234abcd-12ab-34cd-56ef-1234567890ab"],
    )
    parser.add_argument(
        "backup", metavar="BACKUP", help="an archive, a timeline, a backup, or a stopped node's data directory"
    )
    parser.add_argument(
        "keys", nargs="*", metavar="KEY", help="the id or ARN of a key to bring back; default: only list"
    )
    parser.add_argument(
        "--default-policy", action="store_true", help="give returning keys the default policy instead of their last one"
    )
    parser.add_argument(
        "--recovery-key", metavar="ID", help="search the part of an archive that these shares open; default: the newest"
    )
    parser.add_argument("--partial", action="store_true", help="bring keys back although parts weren't checked")
    parser.add_argument("--yes", action="store_true", help="don't ask after showing the policies")
    add_versions_option(parser)
    add_bucket_options(parser)
    add_asking_options(parser)


def _run(options: argparse.Namespace, output: Output) -> None:
    hardened()
    take_back(options, output)
