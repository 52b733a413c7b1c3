"""Formats a link to another region, for `status` and `region link list`."""

from typing import TYPE_CHECKING

from keycluster.cli.common.output import printable

if TYPE_CHECKING:
    from keycluster.cluster.wire.admin import RegionLink


def link_line(link: "RegionLink") -> str:
    """Formats a link's state and lag."""
    parts = [link.state]
    if link.connected is not None:
        parts.append("connected" if link.connected else "not connected")
    if link.lag_seconds is not None and link.state != "offered":
        parts.append(f"lag {link.lag_seconds:,.0f} s")
    return printable(f"link to {link.peer_region}: {', '.join(parts)}")
