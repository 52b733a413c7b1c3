"""Warns operators about removals that were accepted but are delayed."""

from collections.abc import Set

import structlog

from keycluster.cluster.types import SECOND, Instant, NodeId

CAUGHT_UP_NS = SECOND
"""A member has caught up if its disk has everything that was committed this long ago. It then delays the next commit by
little more than this.

An entry count would be a worse measure: in a region with few writes, a member with a hung disk lacks only a few
entries.
"""
REMOVAL_LATE_NS = 5 * SECOND  # Longer than it takes for leases to expire and leadership to be transferred.


log = structlog.get_logger(__name__)


class LateRemovals:
    """Tracks accepted removals. Operators must know if one is delayed, especially if the node was stolen."""

    def __init__(self) -> None:
        self._since: dict[NodeId, Instant] = {}
        self.is_news = False
        """Whether a removal was requested less than `CAUGHT_UP_NS` ago, too recently to tell which members have its
        entry on disk and which have a hung disk."""
        self.warning: str | None = None

    def look(self, leaving: Set[NodeId], *, unready: Set[NodeId], now: Instant) -> None:
        """Updates the warning about delayed removals. The leader calls this repeatedly.

        `leaving` holds the nodes that are to be removed and are still members. `unready` holds the nodes that the
        region needs once those are gone, but that are unresponsive or far behind.
        """
        self._since = {node: self._since.get(node, now) for node in sorted(leaving)}
        self.is_news = any(now - since < CAUGHT_UP_NS for since in self._since.values())
        late = [node for node, since in self._since.items() if now - since >= REMOVAL_LATE_NS]
        warning = None
        if late:
            answers = f"for {', '.join(sorted(unready))} to respond and catch up, or " if unready else ""
            warning = (
                f"removal is delayed for {', '.join(late)}: waiting {answers}for replacement voters "
                "(keycluster node create-token, keycluster node join). "
                "With too few responsive voters the region would stop"
            )
        if warning is not None and warning != self.warning:
            log.warning("removals delayed", nodes=late, unready=sorted(unready))
        self.warning = warning
