"""The line of `status` and `hsm status` about the nodes' last verification of their stores."""

from collections.abc import Mapping

from keycluster.cli.common.output import when


def verified_line(verified: Mapping[str, float | None]) -> str:
    """`verified` has the time of each node's last pass, or None if the node is down or hasn't reported one."""
    return "stores last verified: " + ", ".join(
        f"{node} {'unknown' if time is None else when(time)}" for node, time in verified.items()
    )
