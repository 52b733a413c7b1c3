"""Scrubs a node's stores: empties their WALs, where deleted rows and compacted log entries would otherwise remain."""

from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import Final

from keycluster.cluster.environment import Clock
from keycluster.cluster.types import SECOND, Instant

BLOCKED_MINUTES_MAX: Final = 10
"""If a scrub stays blocked for longer than this, the node warns. Snapshots and backups block scrubs only briefly."""


class Scrubber:
    """Tracks which stores need a scrub, and for how long a reader has blocked each."""

    def __init__(self, scrubs: Mapping[Path, Callable[[], Awaitable[bool]]], clock: Clock) -> None:
        """`scrubs` maps each store's directory to the function that scrubs it and returns whether that succeeded."""
        self._scrubs = scrubs
        self._clock = clock
        self._pending = set(scrubs)  # Start-up recovery may have reset the log or applied entries.
        self._blocked_since: dict[Path, Instant] = {}
        self._is_scrubbing = False

    def is_done(self) -> bool:
        """Whether every scrub that was scheduled has succeeded."""
        return not self._pending and not self._is_scrubbing

    def schedule(self) -> None:
        """Marks all stores as needing a scrub."""
        self._pending.update(self._scrubs)

    async def run_pending(self) -> bool:
        """Scrubs each store that needs it. Returns False if one was blocked: call it again later."""
        for directory, scrub in self._scrubs.items():
            if directory not in self._pending:
                continue
            self._pending.remove(directory)  # Before the scrub, during which another may be scheduled.
            self._is_scrubbing = True
            is_scrubbed = await scrub()
            self._is_scrubbing = False
            if is_scrubbed:
                self._blocked_since.pop(directory, None)
            else:
                self._pending.add(directory)
                self._blocked_since.setdefault(directory, self._clock.now())
        return not self._blocked_since

    def warning(self) -> str | None:
        """Returns a warning if a store's scrub has been blocked for too long, or None."""
        for directory, since in self._blocked_since.items():
            if self._clock.now() - since > BLOCKED_MINUTES_MAX * 60 * SECOND:
                return (
                    f"a reader has kept this node from erasing deleted data in {directory} for over "
                    f"{BLOCKED_MINUTES_MAX} minutes: stop any other program that has the database open"
                )
        return None
