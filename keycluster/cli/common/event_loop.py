"""Runs the client's calls on asyncio. Importing trio would add a third to a short command's CPU time.

Code that runs here uses anyio, as the client does. Ctrl-C behaves as it does on trio.
"""

import asyncio
import signal
import threading
from collections.abc import Awaitable, Callable
from contextlib import suppress

import anyio


def run_on_asyncio[T](run: Callable[[], Awaitable[T]]) -> T:
    """Runs an async function on a new event loop. After Ctrl-C it lets `run` clean up, and raises KeyboardInterrupt."""
    is_interruptible = (
        threading.current_thread() is threading.main_thread()
        and signal.getsignal(signal.SIGINT) is signal.default_int_handler
    )
    results = asyncio.run(_until_interrupted(run, catch_interrupts=is_interruptible))
    if not results:
        raise KeyboardInterrupt
    return results[0]


async def _until_interrupted[T](run: Callable[[], Awaitable[T]], *, catch_interrupts: bool) -> list[T]:
    """Returns the result in a list, or an empty list after Ctrl-C.

    asyncio's own handler wouldn't interrupt a blocking read of standard input. And its cancellation ignores anyio's
    shields, so a file could be closed while a worker thread still uses it.
    """
    if not catch_interrupts:
        return [await run()]
    loop, main = asyncio.get_running_loop(), asyncio.current_task()
    is_interrupted = False

    def interrupt(*_: object) -> None:
        nonlocal is_interrupted
        is_interrupted = True
        if asyncio.current_task(loop) is main:
            raise KeyboardInterrupt
        loop.call_soon_threadsafe(scope.cancel)

    with suppress(KeyboardInterrupt), anyio.CancelScope() as scope:
        before = signal.signal(signal.SIGINT, interrupt)
        try:
            result = await run()
        finally:
            signal.signal(signal.SIGINT, before)
        if not is_interrupted:
            return [result]
    return []
