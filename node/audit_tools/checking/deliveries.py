"""Tracks how far each node has delivered its files, to tell a late file from one that somebody has added.

A file is dated by its newest record. So after an outage of the store or of its node, it is overdue until the next
digest. But a node catches up with all of its files, so an overdue file can't be late once digests have long listed
newer files of the same node.
"""

from collections import defaultdict
from datetime import datetime, timedelta
from typing import Final

from keycluster.node.audit_tools.checking.removal_notes import EARLIEST
from keycluster.node.config import DELIVER_SECONDS_MAX

SIGNED_WITHIN: Final = timedelta(hours=2)
"""Time within which a file must get a digest. Digests are written hourly."""
_OUT_OF_ORDER: Final = timedelta(seconds=DELIVER_SECONDS_MAX)
"""How much older than a delivered file the records that are still in the same node's spool can be."""


class Deliveries:
    """The files of one region's nodes. Add all files before the first call of `may_be_late`."""

    def __init__(self) -> None:
        self.newest: dict[str, datetime] = {}
        """The minute of each node's newest file."""
        self._signed = defaultdict[str, dict[datetime, datetime]](dict)
        """The minute of the newest file that a digest lists, by node and by the digest's end time."""
        self._caught_up: dict[tuple[str, datetime], datetime] = {}

    def add(self, node: str, time: datetime, *, signed_at: datetime | None) -> None:
        """Notes a file. `signed_at` is the end time of the trusted digest that lists it, if there is one."""
        self.newest[node] = max(time, self.newest.get(node, time))
        if signed_at is not None:
            signed = self._signed[node]
            signed[signed_at] = max(time, signed.get(signed_at, time))

    def may_be_late(self, node: str, time: datetime, *, at: datetime) -> bool:
        """Whether the node could still have been catching up with a file dated `time` when the trail reached `at`."""
        if (node, at) not in self._caught_up:
            self._caught_up[node, at] = self._caught_up_to(node, at)
        return self._caught_up[node, at] - time <= _OUT_OF_ORDER

    def _caught_up_to(self, node: str, at: datetime) -> datetime:
        # Recent digests may list only the newer part of a backlog, because a node's processes deliver in parallel.
        # A node that has neither signed nor recent files may be invented, so only an outage of all nodes excuses it.
        is_known = node in self._signed or at - self.newest[node] < SIGNED_WITHIN
        witnesses = [self._signed.get(node, {})] if is_known else self._signed.values()
        listed = (time for signed in witnesses for end, time in signed.items() if at - end >= SIGNED_WITHIN)
        return max(listed, default=EARLIEST)
