"""Brings a region's audit trail up to date, before a command draws conclusions from it."""

from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path

from keycluster import KeyClient
from keycluster.cli.common.output import CommandFailed
from keycluster.cli.common.trail_files import open_sources
from keycluster.cluster.environment import Bucket
from keycluster.cluster.wire.errors import KeyclusterError
from keycluster.trail.reading.files import ALWAYS, Period, list_files


async def deliver_records(client: KeyClient) -> list[str]:
    """Makes each node deliver its audit records. Returns the nodes that don't."""
    late = []
    for member in (await client.node_status()).members:
        try:
            is_delivered = member.role is None or (await client.at(member.node_id).deliver_audit_records()).is_delivered
        except KeyclusterError, ValueError:  # The endpoints file may lack the node.
            is_delivered = False
        if not is_delivered:
            late.append(member.node_id)
    return late


def recent_files(trail: Sequence[Path | Bucket], account: str = "") -> set[str]:
    """Lists the last day's files. A trail that has no further one after a delivery isn't the running region's.

    With `account`, it lists only that account's files.
    """
    with suppress(CommandFailed), open_sources(trail) as sources:  # The delivery may be the region's first.
        period = Period(datetime.now(UTC) - timedelta(days=1), ALWAYS.end)
        return {one.name for one in list_files(sources, account=account, period=period)}
    return set()
