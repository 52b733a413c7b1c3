"""Brings a region's audit trail up to date, before a command draws conclusions from it."""

from keycluster import KeyClient
from keycluster.cluster.wire.errors import KeyclusterError


async def deliver_records(client: KeyClient) -> list[str]:
    """Makes each node deliver its audit records. Returns the nodes that don't."""
    late = []
    for member in (await client.node_status()).members:
        try:
            is_delivered = member.role is None or (await client.at(member.node_id).deliver_audit_records()).is_delivered
        except (KeyclusterError, ValueError):  # The endpoints file may lack the node.
            is_delivered = False
        if not is_delivered:
            late.append(member.node_id)
    return late
