"""Decides when a node merges file summaries into day summaries. A helper process does the work.

Nodes don't coordinate. Each has its own delay, and skips a day whose summary exists, so normally one does the work. If
two do, they write the same object. A node with a directory of its own merges its own files.
"""

import zlib
from collections.abc import Awaitable, Callable, Iterable
from typing import Final

import structlog
import trio

from keycluster.cluster.environment import Clock
from keycluster.cluster.types import SECOND
from keycluster.node.kms.audit.summaries.builder import DAY_S

DAY_HOURS: Final = 24
EVERY_S: Final = 300.0
STAGGER_S: Final = 600
"""A node's delay is below this."""
FINISHED_AFTER_S: Final = 900
"""By this time after midnight, the last files of a day have normally been delivered."""
RECENT_DAYS: Final = 7
"""Every day and after a start, a node checks this many days, in case a node stopped before it had merged one."""
RETRY_S: Final = 3_600.0
INTERIM_HOURS: Final = 4
"""The current day is merged this often. Otherwise its hundreds of file summaries would take most of a search's time."""

Merge = Callable[[int, int], Awaitable[str | None]]
"""Merges a day, counted from the epoch, up to an hour of it, for all accounts. Returns the reason if that fails."""

log = structlog.get_logger(__name__)


class MergeSchedule:
    def __init__(self, merge: Merge, *, node: str, clock: Clock) -> None:
        self._merge = merge
        self._clock = clock
        self._delay_s = zlib.crc32(node.encode()) % STAGGER_S
        self._due: set[int] = set()
        self._today = 0
        self._interim = 0, 0
        """The day and hour of the last interim merge."""
        self._fails = False

    def delivered(self, times: Iterable[int]) -> None:
        """Notes the times of delivered log files. A late file makes its day due again, however old that is."""
        self._due.update(time // SECOND // DAY_S for time in times if time)

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        task_status.started()
        await trio.sleep(self._delay_s)
        while True:
            await trio.sleep(RETRY_S if self._fails else EVERY_S)
            await self._merge_due()

    async def _merge_due(self) -> None:
        today, second = divmod(self._clock.wall() // SECOND - FINISHED_AFTER_S - self._delay_s, DAY_S)
        if today != self._today:
            self._today = today
            self._due.update(range(today - RECENT_DAYS, today))
        failure = None
        for day in sorted((day for day in self._due if day < today), reverse=True):
            self._due.remove(day)  # Before the merge, which may list the day just before another file arrives.
            if (reason := await self._merge(day, DAY_HOURS)) is not None:
                failure = reason
                if day >= today - RECENT_DAYS:  # Credentials that can't list would make the set grow for ever.
                    self._due.add(day)
        if failure is not None and not self._fails:
            log.warning("audit summaries can't be merged: `keycluster audit summarise` can do it instead", why=failure)
        self._fails = failure is not None

        # All nodes cut the day at the same hour, so that the later ones find the summary of the first.
        hour = second // 3_600 // INTERIM_HOURS * INTERIM_HOURS
        if hour and (today, hour) != self._interim:
            self._interim = today, hour
            await self._merge(today, hour)  # It isn't retried. A lasting failure is reported when the day ends.
