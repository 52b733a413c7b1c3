"""Uploads file summaries after their log files. Delivery never waits for this.

A summary that can't be stored is dropped. Readers then scan its log file, until the day's merge builds it again.
"""

from collections.abc import Iterable
from typing import Final

import structlog
import trio

from keycluster.cluster.environment import ObjectStore, ObjectStoreFailed, ObjectTaken

WAITING_MAX: Final = 10_000
WAITING_BYTES_MAX: Final = 16 << 20
WARNS_AFTER: Final = 10
"""Consecutive failures. A few are normal at the start of an outage, which delivery reports."""

log = structlog.get_logger(__name__)


class SummaryUploads:
    """A bounded queue of summaries, and the actor that stores them."""

    def __init__(self, store: ObjectStore) -> None:
        """A bucket must not be the instance that delivery uses: hanging uploads would take all its threads."""
        self.trouble: str | None = None
        """A warning for operators while uploads keep failing."""
        self._failures = 0
        self._store = store
        self._send, self._waiting = trio.open_memory_channel[tuple[str, bytes]](WAITING_MAX)
        self._bytes = 0

    def add(self, summaries: Iterable[tuple[str, bytes]]) -> None:
        """Queues names with their content, as far as there is room."""
        for name, content in summaries:
            has_place = self._send.statistics().current_buffer_used < WAITING_MAX
            if has_place and self._bytes + len(content) <= WAITING_BYTES_MAX:
                self._send.send_nowait((name, content))
                self._bytes += len(content)

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        task_status.started()
        while True:
            # No loop variable: it would keep the last summary in memory until the next one arrives.
            await self._upload(*await self._waiting.receive())

    async def _upload(self, name: str, content: bytes) -> None:
        self._bytes -= len(content)
        try:
            await self._store.create(name, content)
        except ObjectTaken:  # A merge was first, with another version of zlib.
            pass
        except ObjectStoreFailed as failure:
            self._failures += 1
            if self._failures == WARNS_AFTER:
                self.trouble = f"{self._store} can't store audit summaries, so searches will be slow: {failure}"
                log.warning(self.trouble)
            return
        self._failures, self.trouble = 0, None
