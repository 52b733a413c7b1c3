"""Notices a disk that is slow, but never stalls long enough for its node to give up leadership."""

from collections import deque
from statistics import median_low
from typing import Final

import trio

SLOW_S: Final = 0.2
SAMPLES_MAX: Final = 15
SAMPLES_MIN: Final = 5
"""With fewer samples, one short stall would look like a slow disk."""
WINDOW_S: Final = 600.0
"""Older samples don't count, so that an idle region's warning ends after the disk's repair."""


class SyncTimes:
    """The durations of the latest synced writes to the Raft log."""

    def __init__(self) -> None:
        self._samples: deque[tuple[float, float]] = deque(maxlen=SAMPLES_MAX)  # Each write's start and end.

    def record(self, *, began: float) -> None:
        """Adds a write that has just ended. `began` is on trio's clock."""
        self._samples.append((began, trio.current_time()))

    @property
    def median_s(self) -> float:
        """0 if there was no write within `WINDOW_S`."""
        return median_low(self._recent() or [0.0])

    def warning(self) -> str | None:
        """The text has no measurement, because every change of a warning is logged."""
        if len(self._recent()) < SAMPLES_MIN or self.median_s < SLOW_S:
            return None
        return (
            f"the disk is slow, or the machine overloaded: most syncs take over {SLOW_S * 1_000:.0f} ms, which delays "
            "every write in the region"
        )

    def _recent(self) -> list[float]:
        return [ended - began for began, ended in self._samples if trio.current_time() - ended < WINDOW_S]
