"""Polls until a condition holds."""

import time
from collections.abc import Callable

from tests.support.region.machines import WAIT_S_MAX


def wait_for(what: Callable[[], bool]) -> None:
    deadline = time.monotonic() + WAIT_S_MAX
    while not what():
        assert time.monotonic() < deadline
        time.sleep(0.1)
