"""Fetches and formats the state of the links to other regions."""

from keycluster.cli.common.output import printable
lazy from keycluster import KeyClient, errors
lazy from keycluster.cluster.wire.admin import RegionLink


async def links_at_leader(client: KeyClient) -> tuple[RegionLink, ...]:
    """Lists the links at the leader, which knows whether they are connected, or else at any node."""
    links, status = (await client.list_region_links()).links, await client.node_status()
    if not links or status.leader in (None, status.node_id):
        return status.links
    try:
        return (await client.at(status.leader).list_region_links()).links
    except errors.KmsError, errors.KeyClientError, ValueError:
        return links


def link_line(link: RegionLink) -> str:
    """Formats a link's state and lag."""
    parts = [link.state]
    if link.connected is not None:
        parts.append("connected" if link.connected else "not connected")
    if link.lag_seconds is not None and link.state != "offered":
        parts.append(f"lag {link.lag_seconds:,.0f} s")
    return printable(f"link to {link.peer_region}: {', '.join(parts)}")
