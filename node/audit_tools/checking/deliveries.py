"""Tracks how far each node has delivered its files, to tell a late file from one that somebody has added.

A file is dated by its newest record. So after an outage of the store or of its node, it is overdue until a digest lists
it. But each incarnation of a spool writer delivers in order, so an overdue file can't be late once digests have long
listed newer files of the same incarnation.
"""

from collections import defaultdict
from datetime import datetime, timedelta
from typing import Final

from keycluster.node.audit_tools.checking.record_chains import ChainSegment
from keycluster.node.audit_tools.checking.removal_notes import EARLIEST
from keycluster.node.config import DELIVER_SECONDS_MAX

SIGNED_WITHIN: Final = timedelta(hours=2)
"""Time within which a file must get a digest: at most an hour in the spool, and an hour until the next digest."""
_OUT_OF_ORDER: Final = timedelta(seconds=DELIVER_SECONDS_MAX)
"""The most by which the records that are still in a spool can be older than a file delivered from it."""


class Deliveries:
    """The files of one region's nodes. Add all files before the first call of `may_be_late`."""

    def __init__(self) -> None:
        self.newest: dict[str, datetime] = {}
        """The minute of each node's newest file."""
        self._signed = defaultdict[str, dict[datetime, datetime]](dict)
        """The minute of the newest file that a digest lists, by incarnation and by the digest's end time."""
        self._caught_up: dict[tuple[str, datetime], datetime] = {}

    def add(self, records: ChainSegment, time: datetime, *, signed_at: datetime | None) -> None:
        """Notes a file dated `time`. `signed_at` is the end time of the trusted digest that lists it, if any."""
        self.newest[records.node] = max(time, self.newest.get(records.node, time))
        if signed_at is not None:
            signed = self._signed[records.incarnation]
            signed[signed_at] = max(time, signed.get(signed_at, time))

    def may_be_late(self, records: ChainSegment, time: datetime, *, at: datetime) -> bool:
        """Whether the writer could still have been catching up with a file dated `time` when the trail reached `at`."""
        key = records.incarnation, at
        if key not in self._caught_up:
            self._caught_up[key] = self._caught_up_to(*key)
        return self._caught_up[key] - time <= _OUT_OF_ORDER

    def _caught_up_to(self, incarnation: str, at: datetime) -> datetime:
        """Returns the minute of the incarnation's newest file that had long been signed at `at`.

        A recent digest doesn't count, because a backlog is announced in no particular order. If fast clocks have dated
        a digest, its files tell its age.
        """
        signed = self._signed[incarnation].items()
        return max(
            (time for end, time in signed if at - (time if end > at else end) >= SIGNED_WITHIN), default=EARLIEST
        )
