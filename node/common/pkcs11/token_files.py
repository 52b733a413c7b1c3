"""Protects SoftHSM2's token files from corruption when a process is killed.

SoftHSM rewrites a token's file in place at every login. A process killed at that moment leaves the file empty, which
loses the token and all its keys; a process that reads it at that moment finds no token. So logins are serialised by a
file lock, and the file is backed up before each one. A process that finds the file empty restores the backup.
"""

import fcntl
import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from keycluster.node.common.pkcs11.structures import LABEL_BYTES

CONFIGURATION: Final = "SOFTHSM2_CONF"
"""The environment variable that locates SoftHSM's configuration. If unset, the module isn't a SoftHSM that we manage.
"""
FOLDER_SETTING: Final = "directories.tokendir"
TOKEN_FILE: Final = "token.object"  # noqa: S105
COPY: Final = "token.copy"
"""File name of the backup. SoftHSM ignores files that don't end in `.object`."""
LOCK: Final = "log-in.lock"
FILE_MODE: Final = 0o600


class TokenFiles:
    """Locks and backs up the files of the SoftHSM token with this label. Does nothing for other modules."""

    def __init__(self, label: str, variables: Mapping[str, str] = os.environ) -> None:
        # Padded as in the file, so that it doesn't match a longer label.
        self._label = label.encode().ljust(LABEL_BYTES)
        self._folder = _token_folder(variables)
        self._depth = 0

    @contextmanager
    def turn(self) -> Iterator[None]:
        """Holds the file lock that serialises logins to SoftHSM, for the duration of the block. Reentrant.

        A login rewrites the token's file, and leaves it empty if the process is killed. So before the block runs, the
        file is backed up, or restored from its backup if it is empty.
        """
        if self._folder is None:
            yield
            return
        lock = os.open(self._folder / LOCK, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, FILE_MODE)
        self._depth += 1
        try:
            if self._depth == 1:
                fcntl.flock(lock, fcntl.LOCK_EX)  # The kernel releases the lock if this process is killed.
            for token in self._folder.glob(f"*/{TOKEN_FILE}"):
                self._keep_whole(token)
            yield
        finally:
            self._depth -= 1
            os.close(lock)

    def forget(self) -> None:
        """Deletes the backup copies of SoftHSM's token file.

        Call this before erasing the token. Otherwise a backup copy could bring the erased token back.
        """
        for copy in [] if self._folder is None else self._folder.glob(f"*/{COPY}"):
            if self._label in copy.read_bytes():
                copy.unlink()

    def _keep_whole(self, token: Path) -> None:
        copy = token.with_name(COPY)
        content, kept = token.read_bytes(), copy.read_bytes() if copy.exists() else b""
        if content.strip(b"\0"):
            if self._label in content and content != kept:
                _replace(copy, content)
        elif self._label in kept:
            _replace(token, kept)


def _token_folder(variables: Mapping[str, str]) -> Path | None:
    configuration = variables.get(CONFIGURATION)
    if not configuration:
        return None
    try:
        lines = Path(configuration).read_text(encoding="utf-8").splitlines()
    except OSError, UnicodeDecodeError:
        return None
    settings = (line.partition("=") for line in lines)
    folder = next((value.strip() for name, _, value in settings if name.strip() == FOLDER_SETTING), "")
    return Path(folder) if folder and Path(folder).is_dir() else None


def _replace(path: Path, content: bytes) -> None:
    new = path.with_name(f"{path.name}.new")
    with new.open("wb") as file:
        os.fchmod(file.fileno(), FILE_MODE)
        file.write(content)
        file.flush()
        os.fsync(file.fileno())
    new.replace(path)
    folder = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(folder)
    finally:
        os.close(folder)
