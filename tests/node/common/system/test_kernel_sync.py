"""Syncs by the kernel, without threads."""

import errno
import os
import struct
from pathlib import Path

import pytest
import trio

from keycluster.node.common.system import environment
from keycluster.node.common.system.environment import RealDisk
from keycluster.node.common.system.kernel_sync import KernelSync, open_kernel_sync

pytestmark = [
    pytest.mark.needs_host,
    pytest.mark.skipif(open_kernel_sync() is None, reason="this system has no io_submit"),
]


async def test_what_the_kernel_does_not_take_a_thread_does(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """No request for a pipe is taken. For files it looks the same where a file system or a sandbox refuses them."""
    sync = KernelSync()
    reader, writer = os.pipe()
    assert not await sync.sync(writer)
    os.close(reader)
    os.close(writer)
    assert not sync.is_busy
    disk, synced = RealDisk(), []
    await disk.run_append(tmp_path / "file", 0, b"first")
    monkeypatch.setattr(KernelSync, "_call", refuse)
    monkeypatch.setattr(os, "fdatasync", synced.append)
    await disk.run_append(tmp_path / "file", 5, b" second")
    await disk.run_append(tmp_path / "file", 12, b" third")
    assert len(synced) == 2
    assert (tmp_path / "file").read_bytes() == b"first second third"


def refuse(*_arguments: object) -> None:
    raise OSError(errno.EPERM, os.strerror(errno.EPERM))


async def test_an_error_of_the_disk_is_raised(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    disk = RealDisk()
    await disk.run_append(tmp_path / "file", 0, b"first")
    failed = struct.pack("<QQqq", 0, 0, -errno.EIO, 0)
    real = KernelSync._call

    def call(self, *arguments):
        real(self, *arguments)
        if arguments[0] is self._get_events:
            self._result.raw = failed

    monkeypatch.setattr(KernelSync, "_call", call)
    with pytest.raises(OSError, match=os.strerror(errno.EIO)):
        await disk.run_append(tmp_path / "file", 5, b" second")


async def test_appends_need_no_thread(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """But for the first one in a file, and for a minute after a write that took long."""
    threads = 0

    class CountingDisk(RealDisk):
        async def run(self, work):
            nonlocal threads
            threads += 1
            return await super().run(work)

    disk, offset = CountingDisk(), 0
    for path in (tmp_path / "1", tmp_path / "2"):
        offset = 0
        for number in range(20):
            await disk.run_append(path, offset, bytes([number]) * 100)
            offset += 100
        assert path.read_bytes() == b"".join(bytes([number]) * 100 for number in range(20))
    assert threads == 2
    monkeypatch.setattr(environment, "WRITE_S_MAX", 0.0)
    await disk.run_append(path, offset, b"slow")
    await disk.run_append(path, offset + 4, b"next")
    assert threads == 3
    path.unlink()
    with pytest.raises(FileNotFoundError):
        await disk.run_append(path, offset + 8, b"gone")


async def test_cancelling_waits_for_the_sync(tmp_path: Path) -> None:
    disk = RealDisk()
    await disk.run_append(tmp_path / "file", 0, b"first")
    with trio.CancelScope() as scope:
        scope.cancel()
        await disk.run_append(tmp_path / "file", 5, b" second")
    await disk.run_append(tmp_path / "file", 12, b" third")
    assert (tmp_path / "file").read_bytes() == b"first second third"
