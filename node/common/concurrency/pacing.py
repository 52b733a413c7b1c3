"""Keeps the scans of keys that run on an event loop to a quarter of its time, all of them together.

With fixed pauses, a node that is short of CPU time would spend most of it on scans, and miss elections and leases.

The share is larger, and has no upper limit, when a pause is cut short by `PAUSE_S_MAX` or `RESPONSE_DELAY_S_MAX`. That
takes a very slow node, on which links' calls would otherwise time out.
"""

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

import trio

PAUSE_FACTOR: Final = 3
PAUSE_S_MAX: Final = 2.0
"""The longest pause for one page. Without it, a freeze during a page would stop all scans for three times as long."""
RESPONSE_DELAY_S_MAX: Final = 2.0
"""The longest delay of a page for another region. It is well below the timeout of a link's calls."""


_paused_until = trio.lowlevel.RunVar[float]("scans are paused until", default=-math.inf)


@contextmanager
def scan_page() -> Iterator[None]:
    """Counts the block's time as a scan's work. The block must not await."""
    began = trio.current_time()
    try:
        yield
    finally:
        took = trio.current_time() - began
        _paused_until.set(max(_paused_until.get(), began) + took + min(PAUSE_FACTOR * took, PAUSE_S_MAX))


async def pause_scan(shortest_s: float = 0.0) -> None:
    """Waits until the pages so far have had their pauses. It doesn't yield to other tasks if there is no wait."""
    if (seconds := max(shortest_s, _paused_until.get() - trio.current_time())) > 0:
        await trio.sleep(seconds)


async def paced_response[T](read_page: Callable[[], T]) -> T:
    """Returns a page of another region's scan, after a pause that slows the scan to this node's pace.

    The part of the pause beyond `RESPONSE_DELAY_S_MAX` is dropped. Otherwise it would add up, and stall local scans.
    """
    before = _paused_until.get()
    try:
        with scan_page():
            page = read_page()
    finally:
        until = min(_paused_until.get(), trio.current_time() + RESPONSE_DELAY_S_MAX)
        _paused_until.set(max(before, until))
    if until > trio.current_time():
        await trio.sleep_until(until)
    return page
