"""The clock for timeouts inside applications, whose tests may freeze Python's clocks.

freezegun replaces `time.monotonic`, and every module attribute that refers to it. A deadline on that clock would never
come, although a socket's own timeout still does.
"""

import time
from collections.abc import Callable
from functools import partial
from typing import Final

monotonic: Final[Callable[[], float]] = (
    partial(time.clock_gettime, time.CLOCK_MONOTONIC) if hasattr(time, "clock_gettime") else partial(time.monotonic)
)
"""Like `time.monotonic`. On Windows it keeps running only if this module was imported before the freeze."""
