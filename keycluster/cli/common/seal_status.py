"""The lines of `keycluster status` about seals. `nodes` are the entries of its JSON output."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any


def restart_warning(nodes: Sequence[Mapping[str, Any]]) -> str | None:
    """Returns a warning if a voter has no working seal, and the other voters that respond are no quorum."""
    voters = [node for node in nodes if node["role"] == "voter" and node["member"]]
    locked_out = [node["id"] for node in voters if {seal["state"] for seal in node["seals"]} == {"failed"}]
    others = sum(node["reachable"] for node in voters) - len(locked_out)
    if not locked_out or 2 * others > len(voters):
        return None
    return (
        f"THE REGION COULD NOT RESTART: no seal works on {', '.join(locked_out)}. Stop no node; repair the seals, or "
        "run `keycluster seal change` on those machines"
    )


def untested_lines(nodes: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    for node in nodes:
        if node["reachable"] and not node["seals"]:
            yield f"seals of {node['id']} are untested: older release"
        for seal in node["seals"]:
            if seal["state"] == "untested":
                yield f"seal {seal['name']} of {node['id']} is untested: {seal['reason']}"
