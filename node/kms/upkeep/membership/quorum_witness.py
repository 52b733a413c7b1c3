"""Records that this node saw its region lose the quorum, as evidence for `region recover` (safety rule 6).

A serving node has every acknowledged write (rule L5). If it then sees the quorum go, no later write exists. A node that
was stopped first knows nothing: the others may have disabled a key, which a recovery on that node would enable again.

The file `quorum-lost` has the wall time at which the node last saw that the quorum was still missing. The node can't
know whether the quorum returns while it is stopped, so that evidence expires. Nor can it tell its own partition from
the others' loss.
"""

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import trio

from keycluster.cluster.environment import Clock, Disk
from keycluster.cluster.store.errors import StoreError
from keycluster.cluster.types import SECOND, Instant
from keycluster.node.common.concurrency.actors import next_look
from keycluster.node.kms.upkeep.data_directory import QUORUM_LOST_NAME

LOOK_EVERY_S: Final = 1.0
SERVED_WITHIN_NS: Final = 60 * SECOND
"""Connections to machines that have lost power time out within this period."""
RENEW_EVERY_NS: Final = 60 * SECOND
VALID_NS: Final = 3_600 * SECOND


def saw_quorum_go(data: Path, disk: Disk, clock: Clock) -> bool:
    """Whether the node served until the quorum was lost, and has run almost ever since. Blocking."""
    noted = disk.read(data / QUORUM_LOST_NAME) or b""
    return noted.isdigit() and abs(clock.wall() - int(noted)) <= VALID_NS


class QuorumWitness:
    """The actor that keeps the file `quorum-lost`."""

    def __init__(
        self, data: Path, disk: Disk, clock: Clock, *, has_lease: Callable[[], bool], has_quorum: Callable[[], bool]
    ) -> None:
        self._data = data
        self._disk = disk
        self._clock = clock
        self._has_lease = has_lease
        self._has_quorum = has_quorum
        self._served_at: Instant | None = None
        self._is_witness: bool | None = None
        """None until the file has been read."""
        self._renew_at = 0
        self._lock = trio.Lock()

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        task_status.started()
        while True:
            await self.look()
            await trio.sleep_until(next_look(LOOK_EVERY_S))

    async def look(self) -> None:
        """Also call this when the node stops, because an operator may stop it within a second of the loss."""
        async with self._lock:
            with suppress(OSError, StoreError):  # The next look tries again.
                await self._look()

    async def _look(self) -> None:
        disk, path, now = self._disk, self._data / QUORUM_LOST_NAME, self._clock.now()
        if self._is_witness is None:
            self._is_witness = await disk.run(partial(saw_quorum_go, self._data, disk, self._clock))
        if self._has_lease():
            self._served_at = now
        if self._has_quorum():
            if self._is_witness:
                await disk.run(partial(disk.remove, path))
                self._is_witness, self._renew_at = False, 0
        elif now >= self._renew_at and (self._is_witness or self._has_just_served(now)):
            await disk.run(partial(disk.replace, path, str(self._clock.wall()).encode()))
            self._is_witness, self._renew_at = True, now + RENEW_EVERY_NS

    def _has_just_served(self, now: Instant) -> bool:
        return self._served_at is not None and now - self._served_at <= SERVED_WITHIN_NS
