"""Derives the spool's limit from its disk, and forecasts when the limit is reached (safety rule 1).

    audit/largest    the account with the most undelivered records, and their size

That file keeps the account's charge across a restart. Otherwise the account would get a second share, and fill the
spool for all others.
"""

from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import msgspec
import structlog
import trio

from keycluster.cluster.environment import Disk
from keycluster.node.common.concurrency.actors import next_look
from keycluster.node.kms.audit.spool import SEGMENT_BYTES_MAX
from keycluster.node.kms.audit.spool_capacity import SpoolCapacity
from keycluster.node.kms.upkeep.consensus.store_executor import LOW_BYTES

DISK_SHARE: Final = 2
"""By default the spool takes at most 1/`DISK_SHARE` of its file system."""
STORE_COPIES: Final = 3
"""The spool leaves room for this many copies of the log and the state: one for a snapshot, and two for a rewrite."""
WORKING_BYTES: Final = 8 * SEGMENT_BYTES_MAX
"""A disk that is short for another reason still allows this much. A busy node needs it between two deliveries."""
LOOK_EVERY_S: Final = 2.0
MEASURE_EVERY_S: Final = 60.0
"""The interval while the spool is too small for the limit to matter."""
FORECAST_FROM_S: Final = 600.0
"""The forecast assumes the growth of this period."""
LARGEST_NAME: Final = "largest"

log = structlog.get_logger(__name__)


class _Sample(NamedTuple):
    time: float
    total: int
    largest: int


def spool_limit(*, configured: int | None, capacity: int, free: int, spooled: int, stores: int) -> int:
    """`capacity` and `free` describe the file system. `stores` is the size of the log and the state."""
    available = spooled + free - LOW_BYTES - STORE_COPIES * stores
    return min(configured or capacity // DISK_SHARE, max(available, WORKING_BYTES))


class SpoolLimit:
    """The actor that keeps the limit of a node's `SpoolCapacity` current. It starts after the spool."""

    def __init__(
        self,
        room: SpoolCapacity,
        *,
        configured: int | None,
        folder: Path,
        disk: Disk,
        store_bytes: Callable[[], Awaitable[int]],
        is_delivering: Callable[[], bool],
    ) -> None:
        self._room = room
        self._configured = configured
        self._folder = folder
        self._disk = disk
        self._store_bytes = store_bytes
        self._is_delivering = is_delivering
        self._samples = deque[_Sample](maxlen=int(FORECAST_FROM_S / LOOK_EVERY_S))
        self._measure_at = 0.0
        self._saved: tuple[str, int] | None = None
        self._logged: str | None = None

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        task_status.started()
        while True:
            with suppress(OSError):  # The spool reports a failing disk.
                await self._measure()  # First, because the charge is saved only if it is large for the limit.
                await self._keep_largest()
            self._samples.append(_Sample(trio.current_time(), self._room.total, self._room.largest()[1]))
            if (refusing := self.refusing()) != self._logged:
                self._logged = refusing
                log.warning(refusing or "the audit spool has space again")
            await trio.sleep_until(next_look(LOOK_EVERY_S))

    def refusing(self) -> str | None:
        """Says whose calls are refused for lack of space, if any are."""
        if self._room.is_full:
            return "the audit spool is full: no account can use its keys at this node"
        account, size = self._room.largest()
        if size > self._room.account_max:
            return f"account {account} has filled its share of the audit spool: it can't use keys at this node"
        return None

    def seconds_left(self) -> float | None:
        """The time until the first call is refused, or None if the spool is being delivered or doesn't grow."""
        room = self._room
        if self.refusing():
            return 0
        if len(self._samples) < 2 or (self._is_delivering() and room.total <= WORKING_BYTES):
            return None
        first, last = self._samples[0], self._samples[-1]
        growing = (
            (room.data_max - last.total, last.total - first.total),
            (room.account_max - last.largest, last.largest - first.largest),
        )
        return min(
            (max(left, 0) / grown * (last.time - first.time) for left, grown in growing if grown > 0), default=None
        )

    async def _measure(self) -> None:
        room, disk, folder = self._room, self._disk, self._folder
        if room.total < SEGMENT_BYTES_MAX and trio.current_time() < self._measure_at:
            return
        self._measure_at = trio.current_time() + MEASURE_EVERY_S
        stores = await self._store_bytes()
        capacity, free = await disk.run(lambda: (disk.capacity(folder), disk.free(folder)))
        room.set_limit(
            spool_limit(configured=self._configured, capacity=capacity, free=free, spooled=room.total, stores=stores)
        )

    async def _keep_largest(self) -> None:
        """Restores the largest account's charge at the start. Then saves it whenever it has changed by a hundredth of a
        share, which is never while deliveries keep the spool small."""
        disk, path = self._disk, self._folder / LARGEST_NAME
        if self._saved is None:
            content, self._saved = await disk.run(partial(disk.read, path)), ("", 0)
            with suppress(msgspec.DecodeError):
                self._saved = msgspec.json.decode(content or b"", type=tuple[str, int])
            self._room.attribute(*self._saved)
        account, size = self._room.largest()
        step = self._room.account_max // 100
        largest = (account, size) if size > step else ("", 0)
        if largest[0] != self._saved[0] or abs(largest[1] - self._saved[1]) > step:
            await disk.run(partial(disk.replace, path, msgspec.json.encode(largest)))
            self._saved = largest
