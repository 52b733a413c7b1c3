"""The interfaces between the links that connect regions and the code that replicates keys over those links."""

from collections.abc import Awaitable, Callable
from typing import Protocol

from keycluster.cluster.types import ClusterTime
from keycluster.node.kms.upkeep.links.channel import LinkChannel
from keycluster.node.kms.upkeep.links.keys import OpenLink

Responder = Callable[[OpenLink, bytes], Awaitable[bytes]]
"""Responds to a linked region's payload, on any node that holds a lease. A KmsError is passed to the sender.

The response is sent once the state that it may depend on is settled (rule L10).
"""


class Replicator(Protocol):
    """The interface for replicating this region's state to linked regions.

    Its coroutines run on the Raft leader, and may be cancelled at any time. A coroutine is restarted when its link's
    stored record changes, and with backoff after raising `LinkDown` or a KmsError.
    """

    async def replicate(self, channel: LinkChannel) -> None:
        """Sends this region's writes to a linked region, and compares the two regions' state, until cancelled."""
        ...

    async def catch_up(self, channel: LinkChannel) -> None:
        """Fetches from a linked region the writes that this region has missed. Normal replication starts afterwards."""
        ...

    def oldest_unacknowledged(self, region: str) -> ClusterTime | None:
        """Returns the time of the oldest write that `region` hasn't acknowledged, or None if there is none."""
        ...
