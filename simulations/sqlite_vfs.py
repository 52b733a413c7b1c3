"""SQLite on the simulated disk: an apsw VFS over `CrashDisk`.

Randomness and time come from the disk's seed. SQLite's random generator, which also draws WAL salts, is global to the
process, so each new disk reseeds it. Only a database's shared memory and locks come from SQLite's own VFS, on an empty
file in a memory-backed directory. Each crash starts a new directory, so a crashed node's connections can't affect the
restarted node. Their remaining writes are discarded.
"""

import errno
import random
from collections.abc import Buffer, Callable
from pathlib import Path
from typing import Protocol, override

import apsw

from keycluster.simulations.memory_file import SECTOR_BYTES, MemoryFile


class VfsDisk(Protocol):
    """The part of `CrashDisk` that SQLite uses."""

    epoch: int

    @property
    def is_gone(self) -> bool: ...
    def exists(self, path: Path) -> bool: ...
    def open_file(self, path: Path) -> MemoryFile: ...
    def nameless_file(self) -> MemoryFile: ...
    def write_file(self, file: MemoryFile, offset: int, content: bytes) -> None: ...
    def truncate_file(self, file: MemoryFile, size: int) -> None: ...
    def sync_file(self, file: MemoryFile) -> None: ...
    def remove_file(self, path: Path, *, synced: bool) -> None: ...
    def anchor(self, path: Path) -> Path: ...
    def random_bytes(self, number: int) -> bytes: ...
    def time_ms(self) -> int: ...


class CrashVfs(apsw.VFS):
    """Gives SQLite access to the simulated disk's files, and inherits only the support for shared memory. Each boot of
    the machine gets its own instance."""

    def __init__(self, disk: VfsDisk, name: str) -> None:
        self._disk = disk
        self._epoch = disk.epoch
        self.name = name
        super().__init__(name, base="")

    @override
    def xOpen(self, name: str | apsw.URIFilename | None, flags: list[int]) -> apsw.VFSFile:
        path = None if name is None else Path(name.filename() if isinstance(name, apsw.URIFilename) else name)
        if self._epoch != self._disk.epoch:
            raise apsw.CantOpenError("this machine has crashed")
        try:
            if path is not None and not flags[0] & apsw.SQLITE_OPEN_CREATE and not self._disk.exists(path):
                raise apsw.CantOpenError(f"no file {path}")
            file = self._disk.nameless_file() if path is None else self._disk.open_file(path)
        except OSError as error:
            raise _sqlite_error(error) from error
        flags[1] = flags[0]
        if path is not None and flags[0] & apsw.SQLITE_OPEN_MAIN_DB:
            return _DatabaseFile(self._disk, file, path, flags)
        return _PlainFile(self._disk, file)  # type: ignore[return-value]  # Implements all methods that SQLite needs.

    @override
    def xDelete(self, filename: str, syncdir: bool) -> None:
        if self._epoch != self._disk.epoch or self._disk.is_gone:
            return  # A dead node's connection is cleaning up, but the WAL now belongs to its successor.
        try:
            self._disk.remove_file(Path(filename), synced=syncdir)
        except OSError as error:
            raise _sqlite_error(error) from error

    @override
    def xAccess(self, pathname: str, flags: int) -> bool:
        return self._disk.exists(Path(pathname))

    @override
    def xFullPathname(self, name: str) -> str:
        return name

    @override
    def xRandomness(self, numbytes: int) -> bytes:
        return self._disk.random_bytes(numbytes)

    @override
    def xCurrentTimeInt64(self) -> int:
        return self._disk.time_ms()

    @override
    def xSleep(self, microseconds: int) -> int:
        return microseconds


class _Seed(apsw.VFS):
    """A temporary default VFS that supplies the seed for SQLite's random generator, and otherwise acts like SQLite's
    own."""

    def __init__(self, chance: random.Random) -> None:
        self._chance = chance
        super().__init__("keycluster-seed", base="", makedefault=True)

    @override
    def xRandomness(self, numbytes: int) -> bytes:
        return self._chance.randbytes(numbytes)


def seed_sqlite(chance: random.Random) -> None:
    apsw.Connection(":memory:").close()  # A process's first connection draws some random bytes.
    vfs = _Seed(chance)
    apsw.randomness(0)  # Discards the generator's state.
    apsw.randomness(1)  # Reseeds it from the default VFS.
    vfs.unregister()


class _Operations:
    """Reads and writes of one open file. After a crash, writes are silently discarded.

    They don't fail, since no caller is left to handle an error. The garbage collector closes a dead node's connections
    at an arbitrary time, so they must not even draw a random number. After `crash_after` triggers and before `crash`,
    writes and syncs fail but reads continue. Reads acknowledge nothing, and apsw can't handle an error everywhere that
    SQLite reads (such as at the end of a copy).
    """

    def __init__(self, disk: VfsDisk, file: MemoryFile) -> None:
        self._disk = disk
        self._file = file
        self._epoch = disk.epoch

    def read(self, amount: int, offset: int) -> bytes:
        return bytes(self._file.content[offset : offset + amount])

    def write(self, content: bytes, offset: int) -> None:
        if self._epoch == self._disk.epoch:
            self._try(lambda: self._disk.write_file(self._file, offset, content))

    def truncate(self, size: int) -> None:
        if self._epoch == self._disk.epoch:
            self._try(lambda: self._disk.truncate_file(self._file, size))

    def sync(self) -> None:
        if self._epoch == self._disk.epoch:
            self._try(lambda: self._disk.sync_file(self._file))

    def size(self) -> int:
        return len(self._file.content)

    def _try(self, operation: Callable[[], None]) -> None:
        try:
            operation()
        except OSError as error:
            raise _sqlite_error(error) from error


class _PlainFile:
    """A WAL, a journal or a temporary file."""

    def __init__(self, disk: VfsDisk, file: MemoryFile) -> None:
        self._operations = _Operations(disk, file)

    def xRead(self, amount: int, offset: int) -> bytes:  # noqa: N802
        return self._operations.read(amount, offset)

    def xWrite(self, data: bytes, offset: int) -> None:  # noqa: N802
        self._operations.write(data, offset)

    def xTruncate(self, newsize: int) -> None:  # noqa: N802
        self._operations.truncate(newsize)

    def xSync(self, flags: int) -> None:  # noqa: N802
        self._operations.sync()

    def xFileSize(self) -> int:  # noqa: N802
        return self._operations.size()

    def xClose(self) -> None:  # noqa: N802
        """Does nothing: temporary files have no name, so there is nothing to remove."""

    def xLock(self, level: int) -> None:  # noqa: N802
        """Does nothing: no other connection has the file open."""

    def xUnlock(self, level: int) -> None:  # noqa: N802
        """See `xLock`."""

    def xCheckReservedLock(self) -> bool:  # noqa: N802
        return False

    def xFileControl(self, op: int, pointer: int) -> bool:  # noqa: N802
        return False

    def xSectorSize(self) -> int:  # noqa: N802
        return SECTOR_BYTES

    def xDeviceCharacteristics(self) -> int:  # noqa: N802
        return apsw.SQLITE_IOCAP_POWERSAFE_OVERWRITE


class _DatabaseFile(apsw.VFSFile):
    """A database file. Its content is on the simulated disk. Its locks and shared memory are SQLite's own, on the empty
    anchor file."""

    def __init__(self, disk: VfsDisk, file: MemoryFile, path: Path, flags: list[int]) -> None:
        self._operations = _Operations(disk, file)
        anchored = [apsw.SQLITE_OPEN_MAIN_DB | apsw.SQLITE_OPEN_READWRITE | apsw.SQLITE_OPEN_CREATE, 0]
        super().__init__("", str(disk.anchor(path)), anchored)

    @override
    def xRead(self, amount: int, offset: int) -> bytes:
        return self._operations.read(amount, offset)

    @override
    def xWrite(self, data: Buffer, offset: int) -> None:
        self._operations.write(bytes(data), offset)

    @override
    def xTruncate(self, newsize: int) -> None:
        self._operations.truncate(newsize)

    @override
    def xSync(self, flags: int) -> None:
        self._operations.sync()

    @override
    def xFileSize(self) -> int:
        return self._operations.size()

    @override
    def xFileControl(self, op: int, pointer: int) -> bool:
        return False

    @override
    def xSectorSize(self) -> int:
        return SECTOR_BYTES

    @override
    def xDeviceCharacteristics(self) -> int:
        return apsw.SQLITE_IOCAP_POWERSAFE_OVERWRITE


def _sqlite_error(error: OSError) -> apsw.Error:
    return apsw.FullError(str(error)) if error.errno == errno.ENOSPC else apsw.IOError(str(error))
