"""Lets a wrong PIN be tried only once, because tokens lock after a few failed logins. All methods block."""

import fcntl
import os
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from keycluster.cluster.environment import Disk
from keycluster.node.common.seals.programs import PinRejected
from keycluster.node.common.seals.sealing import SealError, SealUnavailable

RECORDS: Final = "*pin-rejected*"
TURN_S_MAX: Final = 10.0
TURN_POLL_S: Final = 0.02


class PinGuard:
    """Tracks the logins to one token with one PIN file. Rewriting the file allows a new attempt.

    A rejection is stored in the file `record`, so that restarts and test commands don't repeat the attempt either.
    All records in its directory count, so a member's seal and device share one attempt.
    """

    def __init__(self, token: str, pin_file: Path, record: Path, disk: Disk) -> None:
        self._token = token
        self._pin_file = pin_file
        self._record = record
        self._disk = disk
        self._attempted = b""
        self._rejected: bytes | None = None
        """A copy of the record, in case the disk can't store it."""
        self._in_doubt: bytes | None = None
        self._cause = ""
        self._lock: int | None = None

    def is_rejected(self) -> bool:
        """Raises `SealError` if the PIN file is missing."""
        return self._version() in (self._rejected, *map(self._disk.read, self._record.parent.glob(RECORDS)))

    def begin(self) -> bool:
        """Begins an attempt, and returns whether an earlier one with this PIN was interrupted. Raises `SealError`.

        Call `end` afterwards, also if this raises.
        """
        self._wait_for_turn()
        self._attempted = self._version()
        if self.is_rejected():
            raise self._refusal()
        return self._attempted == self._in_doubt

    def _wait_for_turn(self) -> None:
        """Locks the PIN file. Otherwise logins at the same moment would each begin before the other's rejection."""
        deadline = time.monotonic() + TURN_S_MAX
        with suppress(OSError):  # `_version` reports a missing file. NFS locks only files that are open for writing.
            if self._pin_file.is_file():
                self._lock = os.open(self._pin_file, os.O_RDONLY)
                while not _try_lock(self._lock):
                    if time.monotonic() > deadline:
                        raise SealUnavailable(f"another login to token {self._token!r} hasn't finished")
                    time.sleep(TURN_POLL_S)

    def end(self) -> None:
        """Lets the next attempt begin. Doesn't block."""
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None

    def require_recordable(self) -> None:
        """Raises `SealError` if a rejection couldn't be stored, so that every new process would repeat the attempt.

        Seals don't require this: a node must unseal on a full disk, and a new node has no data directory yet.
        """
        probe = self._record.with_name(f"pin-probe.{os.getpid()}")
        try:
            self._disk.replace(probe, self._attempted)
            self._disk.remove(probe)
        except OSError as error:
            raise SealError(
                f"the PIN isn't tried, because a rejection can't be recorded in {probe.parent} ({error.strerror}): "
                "create this directory, or make it writable"
            ) from None

    def accepted(self) -> None:
        self._in_doubt = None

    def interrupted(self) -> None:
        """Notes that the attempt had no result, so the token may have counted a wrong PIN."""
        self._in_doubt = self._attempted

    def rejected(self, cause: str) -> SealError:
        """Records the rejection, and returns the error to raise. `cause` is the module's error."""
        self._rejected, self._cause = self._attempted, f" ({cause})"
        try:
            self._disk.replace(self._record, self._attempted)
        except OSError:
            return SealError(f"token {self._token!r} rejected the PIN in {self._pin_file}{self._cause}")
        return self._refusal()

    def _refusal(self) -> PinRejected:
        return PinRejected(
            f"token {self._token!r} rejected the PIN{self._cause}, which isn't tried again until {self._pin_file} is "
            "rewritten. If the PIN is right, as during a TPM's lockout, touch that file once the token works"
        )

    def _version(self) -> bytes:
        """Identifies the PIN file's content without revealing anything about it. A hash could be brute-forced."""
        try:
            found = os.stat(self._pin_file)
        except OSError as error:
            raise SealError(f"{self._pin_file}: the PIN file can't be read: {error.strerror}") from None
        return f"{self._token} {found.st_ino} {found.st_mtime_ns}\n".encode()


def _try_lock(descriptor: int) -> bool:
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True
