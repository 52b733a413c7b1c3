"""Pauses between the pages of a background scan that runs on the event loop."""

from typing import Final

import trio

PAUSE_FACTOR: Final = 3


class Pacer:
    """Keeps a scan to a quarter of the event loop's time. Each page's work goes into a `with` block.

    With a fixed pause, a node that is short of CPU time would spend nearly all of it on the scan, and miss elections
    and leases.
    """

    def __init__(self, shortest_pause_s: float) -> None:
        self._shortest_pause_s = shortest_pause_s
        self._began = self._page_s = 0.0

    def __enter__(self) -> None:
        self._began = trio.current_time()

    def __exit__(self, *_: object) -> None:
        self._page_s = trio.current_time() - self._began

    async def pause(self) -> None:
        await trio.sleep(max(self._shortest_pause_s, PAUSE_FACTOR * self._page_s))
