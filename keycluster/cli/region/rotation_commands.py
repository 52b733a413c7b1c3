"""`region domain-key` and `region authority`: rotate the domain key and the CAs. For operators only."""

import argparse
from typing import Final

from keycluster.cli.common.connection import region_command, with_client
from keycluster.cli.common.nouns import add_group, noun
from keycluster.cli.common.output import Output, when
from keycluster.cli.region.rotation_progress import (
    ALL,
    renewed_lines,
    rotated_line,
    until_rotated,
    warn_of_dropped_cross_certificate,
)
lazy from keycluster import KeyClient
lazy from keycluster.cluster.wire.admin import DescribeRotationResponse as Rotation

ROTATE: Final = (
    "Generates a new domain key, and returns once all keys and secrets are re-encrypted under it. Clients are not "
    "affected. The region also rotates it automatically every 90 days, and whenever a node is removed."
)
RENEW: Final = (
    "Renews both CAs for twenty years. The region does this automatically when ten years are left. Clients keep "
    "working with their current CA certificate; `keycluster endpoints update` fetches the new one. Unused join "
    "tokens become invalid."
)


def add_to(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    domain_key = add_group(
        noun(commands, "region"), "domain-key", "manage the domain key, which encrypts all other keys"
    )
    region_command(domain_key, "rotate", "rotate the domain key now", _rotate, description=ROTATE)
    region_command(domain_key, "status", "list the domain key generations in use", _domain_keys)
    authority = add_group(
        noun(commands, "region"), "authority", "manage the region's two certificate authorities (CAs)"
    )
    renew = region_command(authority, "renew", "renew both CAs now", _renew, description=RENEW)
    renew.add_argument(
        "--new-keys",
        action="store_true",
        help="also replace the CAs' keys and all node certificates. Old CA files keep working through eight "
        "replacements, if the client accepts cross-certificates. The scope daily can't make a ninth",
    )
    region_command(authority, "status", "show the CAs' fingerprints and expiry dates", _authorities)


def _rotate(options: argparse.Namespace, output: Output) -> None:
    async def act(client: KeyClient) -> Rotation:
        await client.rotate_domain_key()
        return await until_rotated(client, options, output)

    rotation = with_client(options, act)
    output.result(rotation, lines=[rotated_line(rotation)])


def _renew(options: argparse.Namespace, output: Output) -> None:
    async def act(client: KeyClient) -> Rotation:
        if options.new_keys:
            await warn_of_dropped_cross_certificate(client, output)
        await client.renew_authorities(new_keys=options.new_keys or None)
        return await until_rotated(client, options, output)

    rotation = with_client(options, act)
    output.result(rotation, lines=renewed_lines(rotation))


def _domain_keys(options: argparse.Namespace, output: Output) -> None:
    rotation = with_client(options, lambda client: client.describe_rotation())
    rows = [[str(key.generation), when(key.created), key.state] for key in rotation.domain_keys]
    if rotation.resealed_percent < ALL:
        rows[-1][-1] += f", has {rotation.resealed_percent} % of the secrets"
    if rotation.domain_key_due:
        rows.append(["next", "", f"waits for {', '.join(rotation.waits_for)}" if rotation.waits_for else "due"])
    output.table(["GENERATION", "MADE", "STATE"], rows, value=rotation)


def _authorities(options: argparse.Namespace, output: Output) -> None:
    rotation = with_client(options, lambda client: client.describe_rotation())
    rows = [
        [one.name, when(one.expires), one.fingerprint, ", ".join(one.nodes_behind) or "none"]
        for one in rotation.authorities
    ]
    output.table(["AUTHORITY", "ENDS", "SHA-256", "NODES BEHIND"], rows, value=rotation)
