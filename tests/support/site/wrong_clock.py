"""Installed beside a node, offsets its wall clock by the seconds given in a file, for as long as the file exists."""

import time
from pathlib import Path

_right = time.time_ns


def _wrong() -> int:
    try:
        return _right() + int(Path("/run/clock-offset").read_text() or 0) * 10**9
    except FileNotFoundError:
        return _right()


time.time_ns = _wrong
