"""Checks a directory before anything in it is touched, since a user may name a running region or the wrong path.

Torture accepts an empty directory, or a `keycluster dev` directory that isn't in use.
"""

import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

SETTINGS: Final = "dev.json"
"""The file that marks a `dev` directory. `dev` writes it before any file that a user would miss."""
LOCK: Final = "lock"
"""The file that `dev` and torture each lock (flock) while they run, so that only one of them uses the region."""
DEV_LOG: Final = "torture-dev.log"
LEFT_BY_A_REFUSAL: Final = frozenset({LOCK, DEV_LOG})
"""Files left by a `dev` that refused to start. A directory with nothing else counts as empty."""


class RegionUnfit(Exception):
    """The region in this directory can't be used. The message says why."""


def prepare(folder: Path) -> None:
    """Creates the directory if necessary. Raises `RegionUnfit` if it is neither empty nor a `dev` directory."""
    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        names = {path.name for path in folder.iterdir()}
    except FileExistsError:
        raise RegionUnfit(f"{folder} is not a folder") from None
    except OSError as error:
        raise RegionUnfit(f"{folder}: {error.strerror}") from None
    if SETTINGS not in names and not names <= LEFT_BY_A_REFUSAL:
        raise RegionUnfit(f"{folder} holds other things than a region of `keycluster dev`: choose another folder")


@contextmanager
def locked(folder: Path) -> Iterator[None]:
    """Locks the directory. The lock is released however this process exits. Raises `RegionUnfit` if another process
    holds it."""
    try:
        descriptor = os.open(folder / LOCK, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    except OSError as error:
        raise RegionUnfit(f"{folder / LOCK}: {error.strerror}") from None
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise RegionUnfit(f"{folder} is in use by another `keycluster dev` or `keycluster test torture`") from None
        yield
    finally:
        os.close(descriptor)
