"""Progress of work that consists of many steps."""

import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

PROGRESS_S: Final = (0.1, 5.0)
"""The interval between two reports of progress, on a terminal and elsewhere."""


class _Progress:
    """Writes to stderr: one line that changes on a terminal, and otherwise a line every few seconds."""

    def __init__(self, *, is_quiet: bool) -> None:
        self._is_quiet, self._is_terminal, self._last = is_quiet, sys.stderr.isatty(), time.monotonic()

    def __call__(self, text: str) -> None:
        if not self._is_quiet and time.monotonic() - self._last >= PROGRESS_S[not self._is_terminal]:
            self._last = time.monotonic()
            print(text, end="\x1b[K\r" if self._is_terminal else "\n", file=sys.stderr, flush=True)

    def clear(self) -> None:
        if self._is_terminal and not self._is_quiet:
            print(end="\x1b[K", file=sys.stderr, flush=True)


@contextmanager
def step_progress(*, is_quiet: bool) -> Iterator[_Progress]:
    progress = _Progress(is_quiet=is_quiet)
    try:
        yield progress
    finally:
        progress.clear()
