"""Finds out who owns a path, and who may write to it. All functions block."""

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from pwd import getpwnam, getpwuid
from typing import Final

LINKS_MAX: Final = 40
"""The kernel follows no more in one path."""
SERVICE_USERS: Final = ("keycluster", "keycluster-hsm")


def can_be_made(path: Path) -> bool:
    """Whether this user may write to the directory, or create the path with its missing parents."""
    there = next(parent for parent in (path, *path.parents) if parent.exists())
    return there.is_dir() and os.access(there, os.W_OK | os.X_OK)


def user_name(uid: int) -> str:
    try:
        return getpwuid(uid).pw_name
    except KeyError:
        return f"user {uid}"


def path_entries(path: Path) -> Iterator[os.stat_result]:
    """Yields the status of each existing directory, link and file that opening the path would pass, in order."""
    reached, remaining, links = Path("/"), list(path.absolute().parts), 0
    while remaining and links <= LINKS_MAX:
        entry = reached / remaining.pop(0)
        try:
            yield entry.lstat()
            if entry.is_symlink():
                remaining[:0] = entry.readlink().parts
                links += 1
            else:
                reached = entry
        except OSError:
            return


def service_user_ids() -> set[int]:
    """Returns the ids of the users that run this machine's nodes and HSM nodes."""
    ids = set()
    for name in SERVICE_USERS:
        with suppress(KeyError):
            ids.add(getpwnam(name).pw_uid)
    return ids - {0}
