"""Waits for a rotation of domain keys or CAs, and describes its result."""

import argparse
import sys
from collections.abc import Callable
from typing import Final

lazy import anyio

from keycluster.cli.common.output import CommandFailed, Output, when
from keycluster.cli.common.progress import percent_progress
lazy from keycluster import KeyClient
lazy from keycluster.cluster.wire.admin import DescribeRotationResponse as Rotation

ALL: Final = 100
ASK_AGAIN_S: Final = 0.25


async def warn_of_dropped_cross_certificate(client: KeyClient, output: Output) -> None:
    """Call it before replacing the CAs' keys."""
    if output.json:  # Standard error then holds only the error object.
        return
    if any(one.replacements_left == 0 for one in (await client.describe_rotation()).authorities):
        print(
            "warning: new CA keys drop the oldest cross-certificate. Clients with a CA file of that age can't connect "
            "until they get a new one",
            file=sys.stderr,
        )


async def until_rotated(client: KeyClient, options: argparse.Namespace, output: Output) -> Rotation:
    """Waits until all rotations and resealing are done. Raises CommandFailed if progress stalls for the timeout."""
    with percent_progress("rotating", output) as show:
        return await _follow(client, options.timeout, show)


async def _follow(client: KeyClient, patience_s: float, show: Callable[[int], None]) -> Rotation:
    before, deadline = None, 0.0
    while True:
        rotation = await client.describe_rotation()
        if not rotation.domain_key_due and not rotation.authorities_due and rotation.resealed_percent == ALL:
            return rotation
        show(0 if rotation.domain_key_due else rotation.resealed_percent)
        if rotation != before:
            before, deadline = rotation, anyio.current_time() + patience_s
        elif anyio.current_time() > deadline:
            raise CommandFailed(
                "the rotation isn't finished; it continues in the background",
                hint="`keycluster status` shows whether it is blocked",
            )
        await anyio.sleep(ASK_AGAIN_S)


def rotated_line(rotation: Rotation) -> str:
    return f"all keys and secrets are under domain key {rotation.domain_keys[-1].generation}"


def renewed_lines(rotation: Rotation) -> list[str]:
    (client,) = (authority for authority in rotation.authorities if authority.name == "client")
    return [
        f"the CAs are renewed until {when(client.expires)}",
        f"clients get the new certificate with `keycluster endpoints update`; its fingerprint is {client.fingerprint}",
    ]
