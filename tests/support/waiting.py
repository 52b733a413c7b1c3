"""Polls a condition for which there is no event, such as the state of another process."""

import inspect
import time

import anyio

SECONDS_MAX = 110
"""Well below pytest's timeout, which says less about the cause."""


def wait_for(condition, *, seconds_max=SECONDS_MAX, explain=lambda: "timed out"):
    """Calls `condition` until it returns something true, and returns that. `explain` gives a failure's message."""
    start = time.monotonic()
    while not (result := condition()):
        waited = time.monotonic() - start
        assert waited < seconds_max, explain()
        time.sleep(min(0.02 + waited / 10, 0.25))  # Some conditions start a process, so long waits poll less often.
    return result


async def until(condition, *, seconds_max=SECONDS_MAX, every=0.001):
    """Lets other tasks run until `condition`, which may be asynchronous, returns something true."""
    start = anyio.current_time()
    with anyio.fail_after(seconds_max):
        while not (await result if inspect.isawaitable(result := condition()) else result):
            waited = anyio.current_time() - start
            await anyio.sleep(max(every, min(waited / 20, 0.02)))  # A poll each millisecond takes much of a core.
