"""The production implementations of `cluster/environment.py`: this machine's clocks, random bytes and files.

The others are in `network.py`, `helpers.py` and `children.py`. Invariant: code that also runs in a simulation uses
clocks, random bytes, files and sockets only through these. Some modules that do their work before a node runs are
exceptions: `config.py` reads the configuration, `identity/seal_*.py` read passphrases and run seals' programs, and
`hardening.py` and `resources.py` query the kernel about the process.
"""

import errno
import os
import random
import shutil
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import cast, override
lazy import fcntl  # Windows lacks it, and `keycluster backup create` imports this module there.

import outcome
import trio
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.mlkem import MLKEM768PrivateKey, MLKEM768PublicKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.hpke import (
    AEAD,
    KDF,
    KEM,
    MLKEM768X25519PrivateKey,
    MLKEM768X25519PublicKey,
    Suite,
)

from keycluster.cluster.crypto import key_pairs
from keycluster.cluster.environment import (
    Bucket,
    Environment,
    FolderInUse,
    Inodes,
    ObjectStoreUnfit,
    Renewable,
    WrapError,
    WrapKeyPair,
    bucket_variables,
    present,
)
from keycluster.cluster.types import Instant, WallTime
from keycluster.host.files import read_file
from keycluster.node.common.system import page_cache
from keycluster.node.common.system.held_wal import RealHeldWal
from keycluster.node.common.system.helpers import RealHelpers
from keycluster.node.common.system.kernel_sync import open_kernel_sync
from keycluster.node.common.system.operating_system import IS_LINUX, sync_data, sync_file
lazy from keycluster.node.common.object_stores.bucket import S3Bucket
lazy from keycluster.node.common.system.helper_process import open_helper
lazy from keycluster.node.common.system.network import RealNetwork, dial_https

DISK_THREADS_MAX = 8
"""The limit on concurrent blocking disk calls: for the log, the state and a snapshot, and some for small files. It
applies to disk calls only, so a disk that hangs takes no thread from other work."""

WRITE_S_MAX = 0.005
"""The time above which an unsynced write on the event loop counts as slow. Such a write only copies to memory, and
normally takes microseconds. If it is slow, either another program had the CPU, or the kernel is throttling writers
because the disk can't keep up."""
THREADS_S_MIN, THREADS_S_MAX = 1.0, 60.0
"""After a slow write, writes go to worker threads for this long. The period doubles if it soon happens again."""

FILE_MODE = 0o600
FOLDER_MODE = 0o700

WRAP_SUITE = Suite(KEM.X25519, KDF.HKDF_SHA256, AEAD.AES_256_GCM)
"""RFC 9180, base mode: DHKEM(X25519, HKDF-SHA256) 0x0020, HKDF-SHA256 0x0001, AES-256-GCM 0x0002. A wrap is the
encapsulated key (32 bytes) ‖ ciphertext ‖ tag (16 bytes); the key schedule binds `info`, the AAD is empty."""

HYBRID_SUITE = Suite(KEM.MLKEM768_X25519, KDF.HKDF_SHA256, AEAD.AES_256_GCM)
"""Like `WRAP_SUITE`, but with the hybrid KEM MLKEM768-X25519 (0x647a), whose encapsulated key has 1,120 bytes. A hybrid
private key is the ML-KEM seed (64 bytes) ‖ the X25519 key (32), a public one the ML-KEM key (1,184) ‖ the X25519 key
(32)."""
X25519_KEY_BYTES = 32


class RealClock:
    """Reads the wall clock and a clock that counts suspend: CLOCK_BOOTTIME on Linux, CLOCK_MONOTONIC on macOS."""

    def now(self) -> Instant:
        return Instant(time.clock_gettime_ns(time.CLOCK_BOOTTIME if IS_LINUX else time.CLOCK_MONOTONIC))

    def wall(self) -> WallTime:
        return WallTime(time.time_ns())

    def cpu_seconds(self) -> float:
        return time.thread_time()


class RealEntropy:
    """Random bytes from the kernel, and HPKE.

    Every call goes to the kernel, so that a cloned or forked process can't repeat another one's random bytes.
    """

    def random_bytes(self, count: int) -> bytes:
        return os.urandom(count)

    def jitter(self) -> random.Random:
        return random.Random(os.urandom(16))  # noqa: S311 (by contract never for anything secret)

    def new_wrap_key_pair(self, *, hybrid: bool = False) -> WrapKeyPair:
        key = X25519PrivateKey.generate()
        private, public = key.private_bytes_raw(), key.public_key().public_bytes_raw()
        if hybrid:
            lattice = MLKEM768PrivateKey.generate()
            private = lattice.private_bytes_raw() + private
            public = lattice.public_key().public_bytes_raw() + public
        return WrapKeyPair(private=private, public=public)

    new_private_key = staticmethod(key_pairs.new_private_key)
    sign = staticmethod(key_pairs.sign)
    encrypt = staticmethod(key_pairs.encrypt)
    encapsulate = staticmethod(key_pairs.encapsulate)

    def wrap(self, plaintext: bytes, *, to: bytes, info: bytes) -> bytes:
        lattice, curve = to[:-X25519_KEY_BYTES], to[-X25519_KEY_BYTES:]
        try:
            key = X25519PublicKey.from_public_bytes(curve)
            if not lattice:
                return WRAP_SUITE.encrypt(plaintext, key, info)
            hybrid = MLKEM768X25519PublicKey(MLKEM768PublicKey.from_public_bytes(lattice), key)
            return HYBRID_SUITE.encrypt(plaintext, hybrid, info)
        except ValueError:  # Wrong length, or a point of small order.
            raise WrapError("this is no public key to wrap to") from None

    def unwrap(self, wrapped: bytes, *, key_pair: WrapKeyPair, info: bytes) -> bytes:
        lattice, curve = key_pair.private[:-X25519_KEY_BYTES], key_pair.private[-X25519_KEY_BYTES:]
        key = X25519PrivateKey.from_private_bytes(curve)
        try:
            if not lattice:
                return WRAP_SUITE.decrypt(wrapped, key, info)
            hybrid = MLKEM768X25519PrivateKey(MLKEM768PrivateKey.from_seed_bytes(lattice), key)
            return HYBRID_SUITE.decrypt(wrapped, hybrid, info)
        except InvalidTag, ValueError:
            raise WrapError("the wrapped key does not open") from None


class _OpenFile:
    """The cached descriptor of the file that was last appended to. It is closed when another file replaces it."""

    def __init__(self, path: Path, descriptor: int) -> None:
        self.path = path
        self.descriptor = descriptor

    def __del__(self) -> None:
        os.close(self.descriptor)


class RealDisk:
    """The node's files (mode 0600) and directories (0700). All writes except `write_at` are durable on return."""

    def __init__(self, *, abandons: bool = False) -> None:
        """With `abandons`, a cancelled call doesn't wait for its thread.

        Use that only for files that are created whole and never modified, where work that continues in the background
        is harmless.
        """
        self._limiter = trio.CapacityLimiter(DISK_THREADS_MAX)
        self._abandons = abandons
        self._appended: _OpenFile | None = None
        self._kernel_sync = open_kernel_sync()
        self._threads_until = 0.0
        self._threads_s = THREADS_S_MIN

    @property
    def vfs(self) -> str | None:
        return None

    async def run[T](self, work: Callable[[], T]) -> T:
        # Like `trio.to_thread`, but without renaming the thread twice per call and without an event loop iteration
        # before it starts. That saves 0.1 ms of 0.25 ms of CPU time, and every response waits for the disk.
        await trio.lowlevel.checkpoint_if_cancelled()
        holder = object()
        try:
            self._limiter.acquire_on_behalf_of_nowait(holder)
        except trio.WouldBlock:
            await self._limiter.acquire_on_behalf_of(holder)
        loop, task = trio.lowlevel.current_trio_token(), trio.lowlevel.current_task()
        is_abandoned = False

        def abandon(_raise_cancel: object) -> trio.lowlevel.Abort:
            nonlocal is_abandoned
            # Usually the call isn't abandoned: the write would continue in its thread, and could race the next one.
            is_abandoned = self._abandons
            return trio.lowlevel.Abort.SUCCEEDED if is_abandoned else trio.lowlevel.Abort.FAILED

        def end(result: outcome.Outcome[T]) -> None:
            self._limiter.release_on_behalf_of(holder)
            if not is_abandoned:
                trio.lowlevel.reschedule(task, result)

        def deliver(result: outcome.Outcome[T]) -> None:
            with suppress(trio.RunFinishedError):  # Only abandoned work can outlive the event loop.
                loop.run_sync_soon(end, result)

        try:
            trio.lowlevel.start_thread_soon(work, deliver)
        except RuntimeError:  # The process can't start any more threads.
            self._limiter.release_on_behalf_of(holder)
            raise
        return cast("T", await trio.lowlevel.wait_task_rescheduled(abandon))

    def statistics(self) -> trio.CapacityLimiterStatistics:
        """Returns the number of busy threads and of calls that are waiting for one."""
        return self._limiter.statistics()

    def read(self, path: Path) -> bytes | None:
        try:
            # Stored files have any size, but a configured path may name a pipe or a device, which needn't end.
            return path.read_bytes() if path.is_file() else read_file(path)
        except FileNotFoundError:
            return None

    def replace(self, path: Path, content: bytes) -> None:
        unfinished = path.with_name(path.name + ".new")
        unfinished.unlink(missing_ok=True)
        descriptor = os.open(unfinished, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, FILE_MODE)
        try:
            _write_all(descriptor, content)
            sync_file(descriptor)
        finally:
            os.close(descriptor)
        unfinished.rename(path)
        _sync_folder(path.parent)

    def create(self, path: Path, content: bytes) -> None:
        # The temporary file gets a unique name, because another process may be creating the same file. A hard link,
        # unlike a rename, never replaces an existing file.
        unfinished = path.with_name(f"{path.name}.{os.urandom(8).hex()}.new")
        descriptor = os.open(unfinished, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, FILE_MODE)
        try:
            try:
                _write_all(descriptor, content)
                sync_file(descriptor)
            finally:
                os.close(descriptor)
            path.hardlink_to(unfinished)
        finally:
            unfinished.unlink()
        _sync_folder(path.parent)

    def write_at(self, path: Path, offset: int, content: bytes) -> None:
        truncate = os.O_TRUNC if offset == 0 else 0
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC | truncate, FILE_MODE)
        try:
            os.lseek(descriptor, offset, os.SEEK_SET)
            _write_all(descriptor, content)
        finally:
            os.close(descriptor)

    def append(self, path: Path, offset: int, content: bytes, *, synced: bool = True) -> None:
        # Minimise system calls: after each one, this thread has to wait for the event loop to release the GIL.
        is_new, file = offset == 0, self._appended
        if is_new or file is None or file.path != path:
            flags = os.O_WRONLY | os.O_CLOEXEC | (os.O_CREAT | os.O_TRUNC if is_new else 0)
            file = self._appended = _OpenFile(path, os.open(path, flags, FILE_MODE))
        # Not fstat: once a file's times have been read, Linux updates them at the next write, and the sync writes the
        # inode too.
        elif not os.access(path, os.F_OK):
            self._appended = None
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(path))
        left = memoryview(content)
        while left:
            left = left[os.pwrite(file.descriptor, left, offset + len(content) - len(left)) :]
        if synced:
            sync_data(file.descriptor)
        if is_new and synced:
            _sync_folder(path.parent)

    async def run_append(self, path: Path, offset: int, content: bytes, *, synced: bool = True) -> None:
        file, kernel_sync = self._appended, self._kernel_sync
        if (
            kernel_sync is None
            or kernel_sync.is_busy
            or not synced
            or file is None
            or file.path != path
            or offset == 0
            or time.monotonic() < self._threads_until
        ):
            await self.run(lambda: self.append(path, offset, content, synced=synced))
            return
        began = time.monotonic()
        self.append(path, offset, content, synced=False)
        if time.monotonic() - began > WRITE_S_MAX:
            is_soon = began < self._threads_until + self._threads_s
            self._threads_s = min(2 * self._threads_s, THREADS_S_MAX) if is_soon else THREADS_S_MIN
            self._threads_until = began + self._threads_s
        if not await kernel_sync.sync(file.descriptor):
            self._kernel_sync = None
            await self.run(lambda: sync_data(file.descriptor))

    def read_at(self, path: Path, offset: int, count: int) -> bytes:
        with path.open("rb") as file:
            file.seek(offset)
            return file.read(count)

    def size(self, path: Path) -> int:
        try:
            return path.stat().st_size
        except FileNotFoundError:
            return 0

    def sync(self, path: Path) -> None:
        _sync_content(path)
        _sync_folder(path.parent)

    def evict(self, path: Path) -> None:
        page_cache.evict(os.fsencode(path))

    def hold_wal(self, database: Path) -> RealHeldWal:
        return RealHeldWal(database, self.rename)

    def free(self, folder: Path) -> int:
        return shutil.disk_usage(folder).free

    def capacity(self, folder: Path) -> int:
        return shutil.disk_usage(folder).total

    def inodes(self, folder: Path) -> Inodes:
        found = os.statvfs(folder)
        return Inodes(found.f_favail, found.f_files)

    def device(self, folder: Path) -> int:
        return folder.stat().st_dev

    def rename(self, old: Path, new: Path) -> None:
        _sync_content(old)
        old.rename(new)
        _sync_folder(new.parent)
        if old.parent != new.parent:
            _sync_folder(old.parent)

    def remove(self, path: Path) -> None:
        path.unlink(missing_ok=True)
        with suppress(FileNotFoundError):  # The directory may not exist either.
            # Always sync: a process that removed the file may have been killed before it did.
            _sync_folder(path.parent)

    def make_folder(self, path: Path) -> None:
        missing = [folder for folder in (path, *path.parents) if not folder.exists()]
        present = missing[-1].parent if missing else path
        # A process that created this directory, or a file in it, may have been killed before it synced the name.
        for folder in (present.parent, present):
            with suppress(PermissionError):  # Then this user can't have created anything there.
                _sync_folder(folder)
        for folder in reversed(missing):
            folder.mkdir(mode=FOLDER_MODE, exist_ok=True)
            _sync_folder(folder.parent)

    def remove_folder(self, path: Path) -> None:
        try:
            path.rmdir()
        except FileNotFoundError:
            pass
        except OSError as error:
            if error.errno != errno.ENOTEMPTY:
                raise

    def list(self, path: Path) -> list[str]:
        try:
            return sorted(os.listdir(path))
        except FileNotFoundError:
            return []

    def lock(self, path: Path) -> Callable[[], None]:
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, FILE_MODE)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(descriptor)
            raise FolderInUse(f"{path.parent} is in use by another keycluster process") from None

        def unlock() -> None:
            # Closing is not enough: a child that another thread has just forked holds the descriptor, and with it the
            # lock, until its exec.
            fcntl.flock(descriptor, fcntl.LOCK_UN)
            os.close(descriptor)

        return unlock


class MountedDisk(RealDisk):
    """The disk of a store's directory. `run` first calls `require_mount`, which raises OSError if it is absent."""

    def __init__(self, require_mount: Callable[[], None]) -> None:
        super().__init__(abandons=True)
        self._require_mount = require_mount

    @override
    async def run[T](self, work: Callable[[], T]) -> T:
        def if_mounted() -> T:
            self._require_mount()
            return work()

        return await super().run(if_mounted)


def real_environment(variables: Renewable[Mapping[str, str]] = os.environ) -> Environment:
    """Creates the production environment. Call it once per node or command. `variables` are for buckets.

    It triggers its lazy imports now, because pip may replace the files under a running node. They fail on Windows.
    """
    return Environment(
        clock=RealClock(),
        entropy=RealEntropy(),
        disk=RealDisk(),
        network=RealNetwork(),
        helpers=RealHelpers(),
        audit_disk=RealDisk(),
        objects_disk=RealDisk(abandons=True),
        archive_disk=RealDisk(abandons=True),
        open_bucket=lambda bucket: open_bucket(bucket, variables),
        bucket_variables=lambda: bucket_variables(present(variables)),
        dial_https=dial_https,
        open_helper=partial(open_helper, variables=variables),
    )


def open_bucket(bucket: Bucket, variables: Renewable[Mapping[str, str]] = os.environ, **options: float) -> S3Bucket:
    """Opens a bucket without connecting, and imports the S3 client only now. Raises `ObjectStoreUnfit`."""
    try:
        from keycluster.node.common.object_stores.bucket import S3Bucket  # noqa: PLC0415
    except ImportError:
        raise ObjectStoreUnfit(
            f"{bucket} needs the package obstore: in Keycluster's source directory, run pip install '.[s3]'"
        ) from None
    return S3Bucket(bucket, variables, **options)


def _write_all(descriptor: int, content: bytes) -> None:
    left = memoryview(content)
    while left:
        left = left[os.write(descriptor, left) :]


def _sync_content(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        sync_file(descriptor)
    finally:
        os.close(descriptor)


def _sync_folder(folder: Path) -> None:
    """Makes new names and renames in the directory durable."""
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        sync_file(descriptor)
    finally:
        os.close(descriptor)
