"""Times a question, and watches the memory of the processes that answer it."""

import re
import time
from contextlib import suppress
from pathlib import Path

import psutil
import trio

COMMAND_S_MAX = 900


async def time_and_memory(question) -> tuple[float, float]:
    """Returns the seconds, and the peak MiB of the largest process: the command, the node or its helper."""
    peak, began = 0, time.monotonic()

    async def watch() -> None:
        nonlocal peak
        while True:
            for child in psutil.Process().children(recursive=True):
                with suppress(psutil.Error, OSError):
                    if child.name() != "minio":
                        status = Path(f"/proc/{child.pid}/status").read_text()
                        peak = max([peak, *map(int, re.findall(r"VmHWM:\s*(\d+)", status))])
            await trio.sleep(0.25)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(watch)
        with trio.fail_after(COMMAND_S_MAX):
            await question()
        nursery.cancel_scope.cancel()
    return time.monotonic() - began, peak / 1_024
