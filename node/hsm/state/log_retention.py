"""Deletes an HSM node's oldest log files, by the rule of a region's trail (`node/common/storage/retention_rule.py`).

The log is the only record of the use of applications' and KMIP clients' keys. Files go strictly in order, so the rest
of the hash chain stays whole.
"""

from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime
from functools import partial
from itertools import takewhile
from typing import Final

import msgspec
import structlog
import trio

from keycluster.cluster.environment import Clock
from keycluster.cluster.wire.hsm_officer import Health, ReadHealth
from keycluster.node.common.storage.retention_rule import (
    DATED,
    EarlyRemoval,
    RetentionRule,
    Space,
    moment_of,
    trimmed_size,
)
from keycluster.node.hsm.state.log import HsmLog
from keycluster.node.hsm.state.log_files import file_name, read_frames
from keycluster.node.hsm.state.peer_connections import PeerConnections
from keycluster.node.hsm.state.replicated_state import ReplicatedState

EVERY_S: Final = 60.0
NOTE_NAME: Final = "early-removal.json"
"""The file, beside the log's, that keeps the warning across restarts."""

log = structlog.get_logger(__name__)


class LogRetention:
    """The background task that deletes log files. It is safe to restart."""

    def __init__(
        self, rule: RetentionRule, hsm_log: HsmLog, state: ReplicatedState, others: PeerConnections, *, clock: Clock
    ) -> None:
        self._rule = rule
        self._disk = rule.disk
        self._log = hsm_log
        self._state = state
        self._others = others
        self._clock = clock
        self._last_cut: EarlyRemoval | None = None
        self._sizes: dict[int, int] = {}
        """The sizes of the closed files, by number."""
        self._times: dict[int, datetime] = {}
        """The time of the newest entry in each closed file that has been read."""

    def warning(self) -> str:
        return self._rule.warning(self._last_cut, moment_of(self._clock.wall()), setting="log_days") or ""

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        with suppress(OSError, msgspec.MsgspecError):
            note = await self._disk.run(partial(self._disk.read, self._rule.folder / NOTE_NAME))
            self._last_cut = msgspec.json.decode(note or b"", type=EarlyRemoval)
        task_status.started()
        while True:
            await trio.sleep(EVERY_S)
            try:
                await self._sweep()
            except OSError as error:
                log.warning("old log files can't be removed", reason=error.strerror)

    async def _sweep(self) -> None:
        # The file with the last frame stays. After a restart, the chain continues from it.
        size = await self._disk.run(partial(self._measure, self._log.head_file))
        expired = await self._expired(moment_of(self._clock.wall()))
        if expired:
            # A second clock must agree, or one that jumps ahead would delete the whole history.
            agreed = await self._expired(moment_of(await self._latest_other_time()), among=expired)
            size -= await self._delete(agreed, reason="log_days")
        if self._sizes and size.exceeds(limit := await self._disk.run(partial(self._rule.limit, size))):
            await self._trim(size, Space(trimmed_size(limit.bytes), trimmed_size(limit.inodes)))

    def _measure(self, head_file: int) -> Space:
        """Updates `_sizes`, and returns the size of the whole log."""
        sizes = {
            number: self._sizes.get(number) or self._disk.size(self._rule.folder / file_name(number))
            for number in self._log.numbers()
        }
        self._sizes = {number: size for number, size in sizes.items() if number < head_file}
        return Space(sum(sizes.values()), len(sizes))

    async def _expired(self, now: datetime, *, among: Sequence[int] | None = None) -> list[int]:
        """Returns the oldest files, as far as they have expired. One without an age goes only with a later one."""
        numbers = sorted(self._sizes if among is None else among)
        last_day, end = self._rule.last_expired_day(now.date()), 0
        for number in numbers:
            day = (await self._time_of(number)).date()
            if day >= DATED:
                if day > last_day:
                    break
                end = number
        return list(takewhile(lambda number: number <= end, numbers))

    async def _latest_other_time(self) -> int:
        healths = await self._others.ask(ReadHealth(), Health, only=self._state.others())
        return max((each.time for each in healths.values()), default=0)

    async def _trim(self, size: Space, limit: Space) -> None:
        numbers = []
        for number in sorted(self._sizes):
            if size.exceeds(limit):
                numbers.append(number)
                size -= Space(self._sizes[number], 1)
        if self._rule.keep_bytes is not None:
            await self._delete(numbers, reason="log_bytes")
            return
        for number in reversed(numbers):
            if (newest := await self._time_of(number)).date() >= DATED:
                break
        await self._delete(numbers, reason="the disk is short of space")
        self._last_cut = EarlyRemoval(moment_of(self._clock.wall()), newest)
        # After the deletion, because the disk may have been full.
        note = msgspec.json.encode(self._last_cut)
        await self._disk.run(partial(self._disk.replace, self._rule.folder / NOTE_NAME, note))

    async def _delete(self, numbers: Sequence[int], *, reason: str) -> Space:
        """Returns the space that the files took."""
        freed = Space()
        if numbers:
            log.info("removing old log files", first=file_name(numbers[0]), last=file_name(numbers[-1]), reason=reason)
        for number in numbers:
            await self._disk.run(partial(self._disk.remove, self._rule.folder / file_name(number)))
            freed += Space(self._sizes.pop(number), 1)
            self._times.pop(number, None)
        return freed

    async def _time_of(self, number: int) -> datetime:
        def read() -> int:
            frames = read_frames(self._disk.read(self._rule.folder / file_name(number)) or b"")
            return max((entry.at for frame in frames for entry in frame.entries), default=0)

        if number not in self._times:
            self._times[number] = moment_of(await self._disk.run(read))
        return self._times[number]
