"""Which stores are scrubbed, and the warning about a scrub that stays blocked."""

from functools import partial
from pathlib import Path

from keycluster.cluster.types import SECOND, Instant, WallTime
from keycluster.node.kms.upkeep.consensus.scrubber import BLOCKED_MINUTES_MAX, Scrubber


class Stores:
    """Two stores that record their scrubs, and a clock that the test sets."""

    def __init__(self, *blocked: str) -> None:
        self.blocked = set(blocked)
        self.attempts: list[str] = []
        self.seconds = 0
        self.scrubber = Scrubber({Path("/data", name): partial(self.scrub, name) for name in ("log", "state")}, self)

    async def scrub(self, name: str) -> bool:
        self.attempts.append(name)
        return name not in self.blocked

    def now(self) -> Instant:
        return Instant(self.seconds * SECOND)

    def wall(self) -> WallTime:
        return WallTime(self.now())

    def cpu_seconds(self) -> float:
        return 0.0


async def test_a_blocked_store_does_not_delay_the_other() -> None:
    """Only the blocked store is tried again."""
    stores = Stores("log")
    assert not await stores.scrubber.run_pending()
    stores.blocked.clear()
    assert await stores.scrubber.run_pending()
    assert await stores.scrubber.run_pending()
    assert stores.attempts == ["log", "state", "log"]


async def test_a_scrub_that_stays_blocked_causes_a_warning_until_it_succeeds() -> None:
    """The time counts from the first failure, even if more scrubs are scheduled."""
    stores = Stores("state")
    await stores.scrubber.run_pending()
    stores.seconds = BLOCKED_MINUTES_MAX * 60
    stores.scrubber.schedule()
    await stores.scrubber.run_pending()
    assert stores.scrubber.warning() is None
    stores.seconds += 1
    assert "erasing deleted data in /data/state" in stores.scrubber.warning()
    stores.blocked.clear()
    await stores.scrubber.run_pending()
    assert stores.scrubber.warning() is None
