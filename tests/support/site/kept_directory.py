"""Directories that keep a slow build from one run of the tests to the next."""

import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path


@contextmanager
def kept_directory(variable: str, default: Path) -> Iterator[Path]:
    """Yields the directory that the environment variable names, or else `default`, under an exclusive lock.

    All of pytest's workers share a named directory. Without the lock, two would find it empty and build into it.
    """
    directory = Path(os.environ.get(variable) or default)
    directory.mkdir(parents=True, exist_ok=True)
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield directory
    finally:
        os.close(descriptor)
