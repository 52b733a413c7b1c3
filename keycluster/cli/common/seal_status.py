"""The lines of `keycluster status` about seals. `nodes` are the entries of its JSON output."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any


def untested_lines(nodes: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    for node in nodes:
        for seal in node["seals"]:
            if seal["state"] == "untested":
                yield f"seal {seal['name']} of {node['id']} is untested: {seal['reason']}"
