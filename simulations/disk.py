"""A simulated `Disk` that loses unsynced writes in a crash. SQLite runs on it through a VFS (`sqlite_vfs.py`).

Files live in memory. Each has the content that readers see, its *durable* content, and the writes since its last sync.
For each file, `crash` uses the seed to decide which of those writes reached the disk: none, all, a prefix, or any
subset of their 512-byte sectors. A new file may be missing, and a removed one may be back. A sector is written
atomically, and a write never damages bytes outside its range. SQLite calls this powersafe overwrite and assumes it of
real disks too.

Other faults can be switched on: syncs that do nothing (`syncs_lie`), a full disk (`bytes_max`), bit rot (`flip`),
stalls (`stall`, `resume`), a crash in the middle of an operation (`crash_after`), and device errors (`fails`,
`syncs_fail_next`).

A failed sync behaves as on Linux. The unsynced writes may or may not have reached the disk, but they count as written,
so the next sync succeeds without writing them. Readers then see either those writes, as on ext4, or the durable
content.

A process gets the disk from `mount`. After a crash, all further operations of that process fail.
"""

import errno
import random
import shutil
import tempfile
import weakref
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from typing import NoReturn

import trio

from keycluster.cluster.environment import FolderInUse, Inodes
from keycluster.simulations.memory_file import MemoryFile, Truncate, Write, cut, put, sectors
from keycluster.simulations.sqlite_vfs import CrashVfs, seed_sqlite

_JULIAN_START_MS = 213_000_000_000_000  # A fixed date: SQLite needs a time, but no code of ours depends on it.
# One bit is flipped per this many bytes, since most of a small database is zeros that are never read.
ROTTEN_BYTES = 1_024
ROOMY_BYTES = 1 << 40  # The free space that is reported if `bytes_max` isn't set.
_numbers = count(1)


class DiskGone(OSError):
    """The disk's machine has crashed. All operations fail until it is restarted."""


@dataclass(slots=True)
class DiskCounts:
    """Counters of a disk's operations and faults."""

    works: int = 0  # Calls of `run`.
    crashes: int = 0
    writes_lost: int = 0  # No sector of the write reached the disk.
    writes_torn: int = 0  # Only some sectors of the write reached the disk.
    full: int = 0
    failed: int = 0  # Writes and syncs that failed with a device error.
    stalls: int = 0

    @property
    def refused(self) -> int:
        return self.full + self.failed


class CrashDisk:
    """The simulated disk of one machine; see the module's docstring.

    It must be closed, because it otherwise holds its registered VFSes and a temporary directory until the process
    exits.
    """

    def __init__(self, seed: int) -> None:
        self.counts = DiskCounts()
        self.on_gone: Callable[[], None] = _nothing
        """Called from within the operation that triggers the crash set by `crash_after`."""
        self.on_rot: Callable[[], object] = _nothing
        """Called when the write selected by `rots_next` is corrupted."""
        self.syncs_lie = False
        self.bytes_max: int | None = None
        self.fails = False  # Whether every write and sync fails.
        self.syncs_fail_next = 0
        self.on_failure: Callable[[Path | None], None] = _no_matter
        """Called with the file's path, from within the operation, when a write or sync fails with a device error."""
        self.rots_next: str | None = None  # A file name. The next write to that file is stored with a few bits flipped.
        self.delay_s = 0.0  # The simulated time that `run` takes, in addition to stalls.
        self.operations = 0  # Writes, syncs, truncations, removals and renames so far.
        self.epoch = 0
        self._random = random.Random(seed)
        self._files: dict[Path, MemoryFile] = {}
        self._durable_names: dict[Path, MemoryFile] = {}
        self._folders: set[Path] = set()
        self._locks: set[Path] = set()
        self._crash_at: int | None = None
        self._gone = False
        self._resumed: trio.Event | None = None
        # Only a private subdirectory is used, for empty files and SQLite's shared memory.
        memory = Path("/dev/shm")  # noqa: S108
        self._scratch = Path(tempfile.mkdtemp(prefix="keycluster-disk-", dir=memory if memory.is_dir() else None))
        self._remove_scratch = weakref.finalize(self, shutil.rmtree, self._scratch, ignore_errors=True)
        self._anchors: dict[Path, Path] = {}
        self._vfses: list[CrashVfs] = []
        self._start()
        seed_sqlite(self._random)

    # The `Disk` interface.

    @property
    def vfs(self) -> str | None:
        return self._vfses[-1].name

    async def run[T](self, work: Callable[[], T]) -> T:
        """Runs the work inline, so that only the scheduler determines the order of events.

        Like work in a thread, it isn't abandoned once started: a cancelled caller still waits for a slow disk. Raises
        `DiskGone` if the machine crashes first.
        """
        await trio.lowlevel.checkpoint_if_cancelled()
        epoch = self.epoch
        self.counts.works += 1
        with trio.CancelScope(shield=True):
            await trio.sleep(self.delay_s)
            while self._resumed is not None and self.epoch == epoch:
                self.counts.stalls += 1
                await self._resumed.wait()
        if self.epoch != epoch:
            raise DiskGone("the machine crashed meanwhile")
        return work()

    def read(self, path: Path) -> bytes | None:
        file = self._existing(path)
        return None if file is None else bytes(file.content)

    def replace(self, path: Path, content: bytes) -> None:
        unfinished = path.with_name(path.name + ".new")
        self.write_at(unfinished, 0, content)
        self.rename(unfinished, path)

    def create(self, path: Path, content: bytes) -> None:
        if path.parent not in self._folders:
            raise FileNotFoundError(errno.ENOENT, "No such file or directory", str(path))
        if self._existing(path) is not None:
            raise FileExistsError(errno.EEXIST, "File exists", str(path))
        self.replace(path, content)

    def write_at(self, path: Path, offset: int, content: bytes) -> None:
        file = self.open_file(path)
        if offset == 0 and file.content:
            self.truncate_file(file, 0)
        self.write_file(file, offset, content)
        if path.name == self.rots_next and content:
            self.rots_next = None
            self.on_rot()
            for start in range(0, len(content), ROTTEN_BYTES):
                place = start + self._random.randrange(min(ROTTEN_BYTES, len(content) - start))
                self.flip(path, offset + place, 1 << self._random.randrange(8))

    def append(self, path: Path, offset: int, content: bytes, *, synced: bool = True) -> None:
        if offset and self._existing(path) is None:
            raise FileNotFoundError(path)
        self.write_at(path, offset, content)
        if synced:
            self.sync_file(self.open_file(path))

    async def run_append(self, path: Path, offset: int, content: bytes, *, synced: bool = True) -> None:
        await self.run(lambda: self.append(path, offset, content, synced=synced))

    def read_at(self, path: Path, offset: int, count: int) -> bytes:
        file = self._existing(path)
        if file is None:
            raise FileNotFoundError(path)
        return bytes(file.content[offset : offset + count])

    def size(self, path: Path) -> int:
        file = self._existing(path)
        return 0 if file is None else len(file.content)

    def sync(self, path: Path) -> None:
        file = self._existing(path)
        if file is None:
            raise FileNotFoundError(path)
        self.sync_file(file)

    def evict(self, path: Path) -> None:
        """Drops the writes that a failed sync has left only in the cache. A file with unsynced writes stays cached."""
        file = self._existing(path)
        if file is not None and not file.unsynced:
            file.content[:] = file.durable

    def hold_wal(self, database: Path) -> _KeptWal:
        return _KeptWal()

    def free(self, folder: Path) -> int:
        return ROOMY_BYTES if self.bytes_max is None else max(0, self.bytes_max - self.bytes_used())

    def capacity(self, folder: Path) -> int:
        return ROOMY_BYTES if self.bytes_max is None else self.bytes_max

    def inodes(self, folder: Path) -> Inodes:
        return Inodes(0, 0)

    def device(self, folder: Path) -> int:
        return 0

    def rename(self, old: Path, new: Path) -> None:
        self.sync(old)
        self._step()
        self._files[new] = self._files.pop(old)
        if not self.syncs_lie:
            self._sync_folder(new.parent)
            self._sync_folder(old.parent)

    def remove(self, path: Path) -> None:
        self.remove_file(path, synced=True)

    def make_folder(self, path: Path) -> None:
        self._folders.update((path, *path.parents))

    def remove_folder(self, path: Path) -> None:
        if not self.list(path):
            self._folders.discard(path)

    def list(self, path: Path) -> list[str]:
        inside = [*self._files, *self._folders]
        return sorted({name.name for name in inside if name.parent == path and name != path})

    def lock(self, path: Path) -> Callable[[], None]:
        if path in self._locks:
            raise FolderInUse(f"{path.parent} is in use")
        self._locks.add(path)
        epoch = self.epoch

        def unlock() -> None:
            if epoch == self.epoch:
                self._locks.discard(path)

        return unlock

    def mount(self) -> MountedDisk:
        """Returns a handle for one process, valid until the next crash or `unmount`."""
        return MountedDisk(self)

    def unmount(self) -> None:
        """Simulates killing the process: its open files become invalid, but its writes are kept."""
        self._locks.clear()
        self._crash_at = None
        self._gone = False
        self.epoch += 1
        self.resume()
        self._start()

    # Faults.

    def crash(self) -> None:
        """Crashes and restarts the machine. The seed decides whether unsynced writes are kept, torn or lost. Open files
        become invalid."""
        self.counts.crashes += 1
        names = set(self._durable_names) | set(self._files)
        survivors = {path: file for path in sorted(names) if (file := self._survivor(path)) is not None}
        self._files = survivors
        self._durable_names = dict(survivors)
        self.unmount()

    @property
    def is_well(self) -> bool:
        """Whether the disk accepts all writes and syncs."""
        return self.bytes_max is None and not self.fails and not self.syncs_fail_next

    def crash_after(self, operations: int) -> None:
        """Lets the next `operations` operations succeed, then fails all until `crash` is called. The operation that
        triggers the crash may or may not take effect."""
        self._crash_at = self.operations + operations

    def spare(self) -> None:
        """Cancels `crash_after` if it hasn't triggered yet."""
        self._crash_at = None

    @property
    def is_gone(self) -> bool:
        """Whether the crash set by `crash_after` has triggered."""
        return self._gone

    def flip(self, path: Path, offset: int, mask: int = 0xFF) -> None:
        """Bit rot: changes one stored byte."""
        file = self._files[path]
        file.content[offset] ^= mask
        if offset < len(file.durable):
            file.durable[offset] ^= mask

    def stall(self) -> None:
        """Makes `run` wait until `resume`."""
        if self._resumed is None:
            self._resumed = trio.Event()

    @property
    def is_stalled(self) -> bool:
        return self._resumed is not None

    def resume(self) -> None:
        if self._resumed is not None:
            self._resumed.set()
            self._resumed = None

    def bytes_used(self) -> int:
        """Returns the total size of all files."""
        return sum(len(file.content) for file in self._files.values())

    def files(self) -> dict[Path, bytes]:
        """Returns the content that readers would see now, by path."""
        return {path: bytes(file.content) for path, file in sorted(self._files.items())}

    def put(self, path: Path, content: bytes) -> None:
        """Installs a file as already durable, such as a copy from another machine or from an earlier time."""
        file = MemoryFile(bytearray(content), bytearray(content))
        self._files[path] = file
        self._durable_names[path] = file

    def fill(self, files: Mapping[Path, bytes]) -> None:
        """Replaces all files with these. The disk must not be mounted."""
        self._files.clear()
        self._durable_names.clear()
        for path, content in files.items():
            self.put(path, content)

    def close(self) -> None:
        for vfs in self._vfses:
            vfs.unregister()
        self._remove_scratch()

    # Operations shared by the VFS and the `Disk` interface.

    def open_file(self, path: Path) -> MemoryFile:
        """Opens the file, creating it if necessary."""
        self._check()
        return self._files.setdefault(path, MemoryFile())

    def nameless_file(self) -> MemoryFile:
        """A temporary file, which no longer exists after a crash."""
        return MemoryFile()

    def exists(self, path: Path) -> bool:
        return path in self._files

    def write_file(self, file: MemoryFile, offset: int, content: bytes) -> None:
        self._step()
        self._fail_if_broken(file)
        grows = offset + len(content) - len(file.content)
        if self.bytes_max is not None and grows > 0 and self.bytes_used() + grows > self.bytes_max:
            self.counts.full += 1
            raise OSError(errno.ENOSPC, "No space left on device")
        file.write(offset, bytes(content))

    def truncate_file(self, file: MemoryFile, size: int) -> None:
        self._step()
        self._fail_if_broken(file)
        file.truncate(size)

    def sync_file(self, file: MemoryFile) -> None:
        """Syncs the file. For a new file this also syncs its directory, as SQLite and the `Disk` interface both do."""
        try:
            self._step()
        except DiskGone:
            if self._random.random() < 0.5:  # The sync completed, although it reported an error.
                self._sync(file)
            raise
        if self.fails or self.syncs_fail_next:
            self.syncs_fail_next = max(0, self.syncs_fail_next - 1)
            self._lose_unsynced(file)
            self._fail(file)
        if not self.syncs_lie:
            self._sync(file)

    def remove_file(self, path: Path, *, synced: bool) -> None:
        self._check()
        if path in self._files:
            self._step()
            self._fail_if_broken(self._files[path])
            del self._files[path]
        if synced and not self.syncs_lie:
            self._sync_folder(path.parent)

    def anchor(self, path: Path) -> Path:
        """Returns the empty real file on which SQLite's own VFS keeps this database's locks and shared memory."""
        return self._anchors.setdefault(path, self._folder / f"{len(self._anchors)}.db")

    def random_bytes(self, number: int) -> bytes:
        return self._random.randbytes(number)

    def time_ms(self) -> int:
        return _JULIAN_START_MS + self.operations

    def _fail_if_broken(self, file: MemoryFile) -> None:
        if self.fails:
            self._fail(file)

    def _fail(self, file: MemoryFile) -> NoReturn:
        self.counts.failed += 1
        self.on_failure(next((path for path, present in self._files.items() if present is file), None))
        raise OSError(errno.EIO, "Input/output error")

    def _lose_unsynced(self, file: MemoryFile) -> None:
        """Simulates a failed sync as Linux handles it; see the module's docstring."""
        file.durable = self._torn(file)
        file.unsynced.clear()
        if self._random.random() < 0.5:
            file.content[:] = file.durable

    def _sync(self, file: MemoryFile) -> None:
        file.sync()
        for path, present in list(self._files.items()):
            if present is file and self._durable_names.get(path) is not file:
                self._sync_folder(path.parent)

    def _sync_folder(self, folder: Path) -> None:
        """Makes a directory's new entries and removals durable. File contents aren't synced."""
        changed = {path for path, _ in self._durable_names.items() ^ self._files.items()}
        for path in (path for path in changed if path.parent == folder):
            if path in self._files:
                self._durable_names[path] = self._files[path]
            else:
                del self._durable_names[path]

    def _existing(self, path: Path) -> MemoryFile | None:
        self._check()
        return self._files.get(path)

    def _check(self) -> None:
        if self._gone:
            raise DiskGone("the disk is gone")

    def _step(self) -> None:
        self._check()
        self.operations += 1
        if self._crash_at is not None and self.operations > self._crash_at:
            self._gone = True
            self.on_gone()
            raise DiskGone("the disk is gone")

    def _start(self) -> None:
        self._anchors.clear()
        self._folder = self._scratch / str(self.epoch)
        self._folder.mkdir()
        self._vfses.append(CrashVfs(self, f"keycluster-crash-{next(_numbers)}"))

    def _survivor(self, path: Path) -> MemoryFile | None:
        """Returns the file that survives a crash under this name, if any."""
        durable, present = self._durable_names.get(path), self._files.get(path)
        if present is None:  # The file was removed, but the removal wasn't synced.
            if self._random.random() < 0.5:
                return None
        elif durable is not present and self._random.random() < 0.5:  # The new directory entry wasn't synced.
            present = durable
        file = present or durable
        if file is None:
            return None
        content = self._torn(file)
        return MemoryFile(bytearray(content), content)

    def _torn(self, file: MemoryFile) -> bytearray:
        content = bytearray(file.durable)
        writes = file.unsynced
        way = self._random.choice(("nothing", "all", "beginning", "any"))
        kept = {"nothing": 0, "beginning": self._random.randint(0, len(writes))}.get(way, len(writes))
        for write in writes[:kept]:
            self._arrive(content, write, torn=way == "any")
        if kept and way == "beginning":  # The write that was in flight.
            for write in writes[kept : kept + 1]:
                self._arrive(content, write, torn=True)
        self.counts.writes_lost += len(writes[kept:])
        return content

    def _arrive(self, content: bytearray, write: Write | Truncate, *, torn: bool) -> None:
        if isinstance(write, Truncate):
            if not torn or self._random.random() < 0.5:
                cut(content, write.size)
            return
        parts = list(sectors(write))
        arrived = [part for part in parts if not torn or self._random.random() < 0.5]
        self.counts.writes_lost += not arrived
        self.counts.writes_torn += 0 < len(arrived) < len(parts)
        for part in arrived:
            put(content, part.offset, part.content)


class MountedDisk:
    """One process's handle to the disk, implementing `Disk`.

    After the machine crashes, every operation raises `DiskGone`, since the files then belong to another process. Only
    reads that SQLite has already started continue (`sqlite_vfs.py`).
    """

    def __init__(self, disk: CrashDisk) -> None:
        self._disk = disk
        self._epoch = disk.epoch
        self.vfs = disk.vfs

    async def run[T](self, work: Callable[[], T]) -> T:
        return await self._live.run(work)

    def read(self, path: Path) -> bytes | None:
        return self._live.read(path)

    def replace(self, path: Path, content: bytes) -> None:
        self._live.replace(path, content)

    def create(self, path: Path, content: bytes) -> None:
        self._live.create(path, content)

    def write_at(self, path: Path, offset: int, content: bytes) -> None:
        self._live.write_at(path, offset, content)

    def append(self, path: Path, offset: int, content: bytes, *, synced: bool = True) -> None:
        self._live.append(path, offset, content, synced=synced)

    async def run_append(self, path: Path, offset: int, content: bytes, *, synced: bool = True) -> None:
        await self.run(lambda: self.append(path, offset, content, synced=synced))

    def read_at(self, path: Path, offset: int, count: int) -> bytes:
        return self._live.read_at(path, offset, count)

    def size(self, path: Path) -> int:
        return self._live.size(path)

    def sync(self, path: Path) -> None:
        self._live.sync(path)

    def evict(self, path: Path) -> None:
        self._live.evict(path)

    def hold_wal(self, database: Path) -> _KeptWal:
        return self._live.hold_wal(database)

    def free(self, folder: Path) -> int:
        return self._live.free(folder)

    def capacity(self, folder: Path) -> int:
        return self._live.capacity(folder)

    def inodes(self, folder: Path) -> Inodes:
        return self._live.inodes(folder)

    def device(self, folder: Path) -> int:
        return self._live.device(folder)

    def rename(self, old: Path, new: Path) -> None:
        self._live.rename(old, new)

    def remove(self, path: Path) -> None:
        self._live.remove(path)

    def make_folder(self, path: Path) -> None:
        self._live.make_folder(path)

    def remove_folder(self, path: Path) -> None:
        self._live.remove_folder(path)

    def list(self, path: Path) -> list[str]:
        return self._live.list(path)

    def lock(self, path: Path) -> Callable[[], None]:
        return self._live.lock(path)

    @property
    def _live(self) -> CrashDisk:
        if self._disk.epoch != self._epoch:
            raise DiskGone("this machine has crashed")
        return self._disk


def _nothing() -> None:
    pass


def _no_matter(_path: Path | None) -> None:
    pass


class _KeptWal:
    """No simulated fault deletes the write-ahead log of a running node."""

    def is_lost(self) -> bool:
        return False

    def close(self) -> None:
        pass

    restore = follow = close
