"""`theft declare`, and the part of `node remove --stolen` that follows the removal."""

import argparse
from typing import Final

from keycluster import KeyClient
from keycluster.cli.common.connection import with_client
from keycluster.cli.common.output import Output
from keycluster.cli.region.node_removal import OUTSIDE_SECRETS
from keycluster.cli.region.rotation_progress import (
    renewed_lines,
    rotated_line,
    until_rotated,
    warn_of_dropped_cross_certificate,
)
from keycluster.reports.listings import all_access_keys
from keycluster.reports.theft_items import latest_theft

NEXT_STEPS: Final = (
    "the thief may have every key and access key. Go on with these commands (docs/incidents/theft.md):",
    "  keycluster endpoints update",
    "  keycluster theft lock-out --dry-run",
    "  keycluster theft status",
)


def declare(options: argparse.Namespace, output: Output) -> None:
    async def act(client: KeyClient) -> None:
        await warn_of_dropped_cross_certificate(client, output)
        number = (await client.declare_theft()).number
        rotation = await until_rotated(client, options, output)
        lines = [f"theft {number} is declared", rotated_line(rotation), *renewed_lines(rotation), *NEXT_STEPS]
        output.result({"Number": number, "Rotation": rotation}, lines=lines)

    with_client(options, act)


def report_stolen_node(options: argparse.Namespace, output: Output, first_line: str) -> None:
    """Waits for the new domain key and CAs, and says how to go on."""

    async def act(client: KeyClient) -> None:
        rotation = await until_rotated(client, options, output)
        theft = await latest_theft(client)
        keys = sorted((key for key in await all_access_keys(client) if key.active), key=lambda key: not key.operator)
        lines = [
            first_line,
            rotated_line(rotation),
            *renewed_lines(rotation),
            "replace these secrets, which were on its disk:",
            *(f"  {secret}" for secret in OUTSIDE_SECRETS),
            *NEXT_STEPS,
        ]
        value = {"NodeId": options.node, "Rotation": rotation, "AccessKeys": keys, "OutsideSecrets": OUTSIDE_SECRETS}
        output.result(value | {"Theft": theft}, lines=lines)

    with_client(options, act)
