"""Installed beside a node, it sets the node's wall clock off by the seconds in a file, for as long as that is there."""

import time
from pathlib import Path

_right = time.time_ns


def _wrong() -> int:
    try:
        return _right() + int(Path("/run/clock-offset").read_text() or 0) * 10**9
    except FileNotFoundError:
        return _right()


time.time_ns = _wrong
