"""Keeps the garbage collector away from imported modules."""

import gc
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def collector_paused() -> Iterator[None]:
    """Wraps large imports, which create many objects and almost no garbage. Scanning them takes a sixth of a start.

    No object that exists at the end of the block is ever scanned, not even at exit. So don't use it in a loop.
    """
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()
