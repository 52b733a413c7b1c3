"""Node lists: each node's statement, in the directory that it delivers to, of the nodes that its region has had.

    keycluster/nodes/REGION_NODE.json

An idle node leaves no log files, so files alone can't show that a node's directory is absent. A reader that finds a
node named, but not that node's own list, knows that it lacks the node's records (`reading/recorded_gaps.py`). That also
reveals a directory that has the same path on every machine, but isn't shared.
"""

from typing import Final

import msgspec
from msgspec import Struct

NODE_LISTS: Final = "keycluster/nodes/"


class ListedNode(Struct, frozen=True, omit_defaults=True):
    """Times are Unix seconds."""

    admitted: int
    removed: int | None = None
    """The time at which the writer of the list noticed the removal."""


def decode_node_list(content: bytes) -> dict[str, ListedNode]:
    """Returns an empty list for any other content."""
    try:
        return msgspec.json.decode(content, type=dict[str, ListedNode])
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        return {}
