"""Writes every file that commands create, and enforces the overwrite rule.

An existing file is replaced only if it is empty or of the same kind as the new one (file_kinds.py). So a backup
replaces a backup, and a new secret replaces nothing. --force lifts the rule, except for files whose loss would lock
their owner out.

Regular files are written atomically. If the file system supports O_TMPFILE, the file has no name until it is complete,
so even a killed process leaves nothing behind. Otherwise it has a hidden name, which is removed on every catchable
fatal signal. Devices, pipes and /dev/stdout are written to directly.
"""

import io
import itertools
import os
import re
import signal
import sys
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from io import BufferedReader
from pathlib import Path
from types import FrameType
from typing import Any, Final, override

from keycluster.cli.common.arguments import STANDARD_STREAM
from keycluster.cli.common.file_kinds import IRREPLACEABLE, KEY_FILE_BYTES, FileKind, kind_of, kind_of_content
from keycluster.cli.common.output import CommandFailed, reason
from keycluster.cli.common.secret_places import keep_private
from keycluster.client import system

FILE_MODE: Final = 0o600
WRITEBACK_BYTES: Final = 16 << 20
"""A large file goes to disk in parts of this size while it is written, so that little is left for its final sync."""
LINKS_MAX: Final = 40  # As many as the kernel follows.
_DESCRIPTOR: Final = re.compile(r"(?:/proc/(\d+)(?:/task/\d+)?|/dev)/fd/(\d+)")  # Linux, macOS.

Check = Callable[[Path], None]
"""Raises CommandFailed if the existing file must not be replaced."""


class Target(io.FileIO):
    """An output file whose errors include its name, and whose `write` never writes partially."""

    def __init__(self, descriptor: int, shown: Path) -> None:
        super().__init__(descriptor, "wb")
        self._shown = shown
        self._written = self._written_back = 0

    @override
    def write(self, content: Any, /) -> int:
        left = memoryview(content)
        try:
            while left:
                left = left[super().write(left) :]
        except OSError as error:
            raise OSError(error.errno, error.strerror, str(self._shown)) from None
        self._written += len(content)
        if self._written - self._written_back >= WRITEBACK_BYTES:
            system.start_writeback(self.fileno(), self._written_back, self._written - self._written_back)
            self._written_back = self._written
        return len(content)

    @property
    def is_standard_output(self) -> bool:
        """Whether this file is also the process's standard output."""
        try:
            return os.path.samestat(os.fstat(self.fileno()), os.fstat(1))
        except OSError:  # Standard output is closed.
            return False


def open_source(path: Path) -> BufferedReader:
    """Opens a file to read. Raises CommandFailed."""
    if path is STANDARD_STREAM and sys.stdin is None:
        raise CommandFailed("standard input is closed")
    try:
        return open(0, "rb", closefd=False) if path is STANDARD_STREAM else path.open("rb")
    except OSError as error:
        raise CommandFailed(reason(error)) from None


@contextmanager
def written(
    path: Path,
    *,
    replaces: FileKind | None = None,
    force: bool | None = None,
    check: Check | None = None,
    is_public: bool = False,
    is_secret: bool = False,
    reserve: int = 0,
) -> Iterator[Target]:
    """Opens a file to write. A regular file appears, with mode 0600, only if the block doesn't raise.

    `replaces`: the kind of file that is written, and so may be replaced. `FileKind.EMPTY` for output that can't be
    recognised later or holds a new secret. None if only the content will show the kind, as after a decryption.
    `force`: the command's --force, or None if it has no such option.
    `check`: a further condition for replacing a file, which --force doesn't lift.
    `is_public`: the file has no secret, and gets the mode that the umask gives.
    `is_secret`: the content isn't encrypted, so a file that others can read is refused before the block runs.
    `reserve`: disk space to allocate before the block runs, so that a full disk stops the work before it begins.
    Raises CommandFailed or OSError.
    """

    def check_replaceable(target: Path, kind: FileKind | None) -> None:
        if check is not None:
            check(target)
        if kind is not None:
            _check_kind(target, path, kind, force=force)

    def check_again(target: Path) -> None:
        check_replaceable(target, replaces or _kind_by_content(file, target))

    try:
        target, descriptor = _resolved(path)
        if descriptor is not None:
            with Target(os.dup(descriptor), path) as file:
                if is_secret:
                    keep_private(file.fileno(), "the file on standard output" if descriptor == 1 else str(path))
                yield file
        elif target.exists() and not target.is_file():
            with Target(system.open_binary(target, os.O_WRONLY), path) as file:
                yield file
        else:
            if target.exists():
                check_replaceable(target, replaces)
            with _replaced(target, path, check_again) as file:
                if is_secret:  # Some file systems, such as a USB stick's FAT, ignore a new file's mode.
                    keep_private(file.fileno(), str(path))
                if is_public:
                    system.apply_umask(file.fileno())
                if reserve:
                    system.allocate(file.fileno(), reserve)
                yield file
                if reserve:
                    file.truncate()
    except OSError as error:  # The error may name a temporary file, or none.
        raise OSError(error.errno, error.strerror, str(path)) from None


def write_file(
    path: Path, content: bytes, *, replaces: FileKind | None, is_public: bool = False, is_secret: bool = False
) -> None:
    """Writes a complete file through `written`. Raises CommandFailed or OSError."""
    with written(path, replaces=replaces, is_public=is_public, is_secret=is_secret) as file:
        file.write(content)


def write_new_files(directory: Path, files: Mapping[str, bytes], *, is_secret: bool = True) -> None:
    """Writes all of these files (0600) or none, and replaces nothing. Creates the directory (0700) if it is missing.

    Raises CommandFailed or OSError.
    """
    is_new = not directory.is_dir()
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    done: list[Path] = []
    try:
        for name, content in files.items():
            write_file(directory / name, content, replaces=FileKind.EMPTY, is_secret=is_secret)
            done.append(directory / name)
        system.sync_directory(directory.parent)
    except BaseException:
        with suppress(OSError):
            for path in done:
                path.unlink()
            if is_new:
                directory.rmdir()
        raise


def _check_kind(target: Path, shown: Path, kind: FileKind, *, force: bool | None) -> None:
    """The overwrite rule. Raises CommandFailed unless a file of this kind may replace the target."""
    found = kind_of(target)
    if found in (FileKind.EMPTY, kind) or (force and found not in IRREPLACEABLE):
        return
    if found is not FileKind.OTHER:
        message = f"{shown} exists and is {found.value}"
    elif kind is FileKind.EMPTY:
        message = f"{shown} exists"
    else:
        message = f"{shown} exists and isn't {kind.value}"
    may_force = force is not None and found not in IRREPLACEABLE
    raise CommandFailed(message, hint="choose another name" + (", or replace it with --force" if may_force else ""))


def _kind_by_content(file: Target, target: Path) -> FileKind:
    """The kind of a new file whose writer doesn't know it, for comparison with the target that it would replace."""
    found = kind_of(target)
    if found is FileKind.OTHER:  # The user's own data, which can't be told from an earlier output.
        return found
    with open(file.fileno(), "rb", closefd=False) as new:
        new.seek(0)
        if found is FileKind.SEAL_KEY and new.read(KEY_FILE_BYTES + 1) == target.read_bytes():
            return found
        new.seek(0)
        return kind_of_content(new)


def _resolved(path: Path) -> tuple[Path, int | None]:
    """Resolves all symlinks. Also returns the descriptor of this process that the path names, if any.

    Such a descriptor has an offset and may be in append mode. Reopening the file by name would lose both.
    """
    if path is STANDARD_STREAM:
        if sys.stdout is None:  # Its descriptor may be another file's by now.
            raise CommandFailed("standard output is closed")
        return path, 1
    here = os.path.abspath(path)
    for _ in range(LINKS_MAX):
        here = os.path.join(os.path.realpath(os.path.dirname(here)), os.path.basename(here))
        opened = _DESCRIPTOR.fullmatch(here)
        if opened is not None and opened[1] in (None, str(os.getpid())):
            return path, int(opened[2])
        if not os.path.islink(here):
            break
        here = os.path.join(os.path.dirname(here), os.readlink(here))
    return Path(here), None


@contextmanager
def _replaced(target: Path, shown: Path, check: Check) -> Iterator[Target]:
    system.check_directory(target.parent)
    unnamed = system.open_unnamed(target.parent, FILE_MODE)
    if unnamed is None:
        with _named(target, shown, check) as file:
            yield file
    else:
        with Target(unnamed, shown) as file:
            yield file
            os.fsync(file.fileno())
            _give_name(unnamed, target, check)
    system.sync_directory(target.parent)


def _give_name(unnamed: int, target: Path, check: Check) -> None:
    try:
        system.link_unnamed(unnamed, target)
    except FileExistsError:
        check(target)  # Check again: the target may have been created in the meantime.
        # No system call replaces a file with an unnamed one, so link it under a temporary name first.
        with system.signals_blocked():
            hidden = target.parent / _hidden_name(target.parent)
            system.link_unnamed(unnamed, hidden)
            os.replace(hidden, target)


def _hidden_name(folder: Path) -> str:
    """Returns an unused temporary name. It omits the target's name, which may already have the maximum length."""
    names = (f".keycluster-{os.getpid()}-{number}" for number in itertools.count())
    return next(name for name in names if not os.path.lexists(folder / name))


@contextmanager
def _named(target: Path, shown: Path, check: Check) -> Iterator[Target]:
    hidden = target.parent / _hidden_name(target.parent)
    with (
        _removed_at_signals(hidden),
        Target(system.open_binary(hidden, os.O_RDWR | os.O_CREAT | os.O_EXCL, FILE_MODE), shown) as file,
    ):
        try:
            with file:  # Windows neither renames nor removes an open file.
                yield file
                os.fsync(file.fileno())
                if target.exists():
                    check(target)  # Check again: the target may have been created in the meantime.
            os.replace(hidden, target)
        except BaseException:
            hidden.unlink(missing_ok=True)
            raise


@contextmanager
def _removed_at_signals(path: Path) -> Iterator[None]:
    """Removes the file before a signal terminates this process. Only the main thread can install the handlers."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return

    def end(number: int, frame: FrameType | None) -> None:
        with suppress(OSError):  # Windows doesn't remove an open file.
            path.unlink()
        signal.signal(number, signal.SIG_DFL)
        signal.raise_signal(number)

    caught = [number for number in system.fatal_signals() if signal.getsignal(number) is signal.SIG_DFL]
    for number in caught:
        signal.signal(number, end)
    try:
        yield
    finally:
        for number in caught:
            signal.signal(number, signal.SIG_DFL)
