"""The daily work on the databases of a KMS node or an HSM node (decisions/damage.md).

Each is verified, so that damage is found before the data is needed (security.md, 5). After a deletion it is also
rewritten, so that no copy of the deleted rows remains (security.md, 3). A rewrite pauses the node's writes, so each
member has its own time of day.
"""

import os
from collections.abc import Callable, Collection, Generator, Iterator, Sequence
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Final, Protocol

import structlog
import trio

from keycluster.cluster.environment import Environment, HelperFailed
from keycluster.cluster.store.database import PAGE_BYTES, Database
from keycluster.cluster.store.errors import DiskFull
from keycluster.cluster.types import SECOND, NodeId
from keycluster.node.common.concurrency.pacing import pause_scan, scan_page
from keycluster.node.common.system import page_cache

HOUR_NS: Final = 3_600 * SECOND
DAY_NS: Final = 24 * HOUR_NS
SLOT_NS: Final = 600 * SECOND
"""The length of a member's time slot. It only has to exceed the interval between calls of `begin_if_due`."""

SLICE_S: Final = 0.0005
"""The time for which a verification holds the event loop. It adds to the latency of requests."""
PAUSE_S_MIN: Final = 0.001
URGENT_SLICE_S: Final = 0.02
URGENT_WAL_BYTES: Final = 256 << 20
URGENT_AFTER_S: Final = 300.0
"""A verification keeps SQLite from emptying the WAL. Beyond this time or that size, it continues without pauses."""
EVICTION_S_MAX: Final = 30.0
RESTORE_AGAIN_S: Final = 5.0

log = structlog.get_logger(__name__)


class VerifiableStore(Protocol):
    database: Database

    def verification(self) -> Generator[None]:
        """Verifies the store in steps, of which only the first blocks. Raises `StoreDamaged`."""
        ...


class StoreUpkeep:
    """Schedules, runs and reports the verifications and rewrites of a node's stores."""

    def __init__(self, node: NodeId, stores: Sequence[VerifiableStore], environment: Environment) -> None:
        """The stores have just been opened, which verifies them."""
        self._node = node
        self._stores = stores
        self._clock = environment.clock
        self._disk = environment.disk
        self._helpers = environment.helpers
        self._began_at: int = self._clock.now()
        self._without_space: set[Path] = set()
        self.verified_at = self._clock.wall()
        """The start of the last verification that read all stores from the disk, and passed."""

    @property
    def verification_age_s(self) -> float:
        return max(0, self._clock.wall() - self.verified_at) / SECOND

    def begin_if_due(self, members: Collection[NodeId]) -> bool:
        """Returns whether the caller must do the daily work now. The members' slots are spread evenly over the day.

        The work is also due a day after the last time, because a clock jump or a new member may move the slot. If a
        rewrite lacked space, it is due hourly.
        """
        ranked, elapsed = sorted({self._node, *members}), self._clock.now() - self._began_at
        is_in_slot = (self._clock.wall() - DAY_NS * ranked.index(self._node) // len(ranked)) % DAY_NS < SLOT_NS
        if elapsed < (HOUR_NS if is_in_slot or self._without_space else DAY_NS):
            return False
        self._began_at += elapsed
        return True

    def make_due(self) -> None:
        """Makes the daily work due now, for simulations and benchmarks."""
        self._began_at -= DAY_NS

    async def restore_wals(self) -> None:
        """Puts back deleted write-ahead logs. A write does that too, but an idle node makes none.

        On a full disk it waits for space, which the node reports as lacking.
        """
        for store in self._stores:
            while store.database.wal.is_lost():
                with suppress(DiskFull):
                    await self._disk.run(store.database.restore_wal)
                    break
                await trio.sleep(RESTORE_AGAIN_S)

    async def verify(self) -> None:
        """Verifies all stores, in a quarter of the event loop's time (`pacing.py`). Raises `StoreDamaged`."""
        began_at, began = self._clock.wall(), trio.current_time()
        reads_disk = True
        for store in self._stores:
            reads_disk &= await self._evict(store.database.path)
            await self.restore_wals()  # Or `DiskFull` would stop the node, which has the log's only copy open.
            with closing(store.verification()) as steps:
                # This step reads the whole file, so the later ones don't make the event loop wait for the disk.
                await self._disk.run(partial(next, steps, None))
                await _run_paced(steps, store.database)
        if reads_disk:
            self.verified_at = began_at
            log.info("stores verified", seconds=round(trio.current_time() - began, 2))

    async def _evict(self, path: Path) -> bool:
        """Drops the file from the kernel's cache, whose intact copy would hide damage. Returns whether it could."""
        try:
            with trio.fail_after(EVICTION_S_MAX):
                await self._helpers.run_apart(page_cache.__name__, os.fsencode(path))
        except (HelperFailed, trio.TooSlowError) as error:
            reason = str(error) or "timeout"
            log.warning("the verification may read the kernel's cache, not the disk", path=str(path), reason=reason)
            return False
        return True

    async def has_mark(self, database: Database, mark: int) -> bool:
        return await self._disk.run(partial(database.has_mark, mark))

    async def needs_rewrite(self, database: Database, mark: int) -> bool:
        """Whether the file lacks the mark of a rewrite (`Database.rewrite`), and the disk has space for one."""
        self._without_space.discard(database.path)
        if await self.has_mark(database, mark):
            return False
        if await self._disk.run(database.fits_rewrite):
            return True
        self._lacks_space(database.path)
        return False

    async def rewrite(self, path: Path, rewrite: Callable[[], None]) -> None:
        """Runs the blocking function that rewrites the database at `path`. A lack of space only causes a warning."""
        began = trio.current_time()
        try:
            await self._disk.run(rewrite)
        except DiskFull:  # Something else has used up the space in the meantime.
            self._lacks_space(path)
        else:
            log.info("store rewritten", path=str(path), seconds=round(trio.current_time() - began, 2))

    def _lacks_space(self, path: Path) -> None:
        self._without_space.add(path)
        log.warning("too little free space to erase deleted data", path=str(path))

    def warning(self) -> str | None:
        if self._without_space:
            return (
                f"deleted keys may remain in {min(self._without_space)}, because rewriting it needs free space of "
                "twice its size and 512 MiB: free some space, and the node tries again within an hour"
            )
        for store in self._stores:
            if store.database.was_repaired:
                return (
                    f"{store.database.path} had damaged pages when this node started, and was rebuilt from its intact "
                    'rows: check the disk (see "Damaged store" in the runbook)'
                )
        return None


async def _run_paced(steps: Iterator[None], database: Database) -> None:
    urgent_at = trio.current_time() + URGENT_AFTER_S
    while trio.current_time() < urgent_at and database.wal_pages * PAGE_BYTES < URGENT_WAL_BYTES:
        with scan_page():
            if not _advance(steps, SLICE_S):
                return
        await pause_scan(PAUSE_S_MIN)
    while _advance(steps, URGENT_SLICE_S):
        await trio.lowlevel.checkpoint()


def _advance(steps: Iterator[None], seconds: float) -> bool:
    """Runs steps for about this long. Returns False once there are no more."""
    until = trio.current_time() + seconds
    return any(trio.current_time() >= until for _ in steps)
