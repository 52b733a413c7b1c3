"""Notifications to a service manager."""

import socket
from collections.abc import Iterator
from pathlib import Path

import pytest
import trio

from keycluster.node.common.daemon import service_manager


@pytest.fixture(params=["a path", "an abstract name"])
def manager(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[socket.socket]:
    """The socket that a service manager reads."""
    name = str(tmp_path / "notify") if request.param == "a path" else f"@{tmp_path}/notify"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as receiver:
        receiver.bind(f"\0{name[1:]}" if name.startswith("@") else name)
        receiver.settimeout(5)
        monkeypatch.setenv("NOTIFY_SOCKET", name)
        yield receiver


async def test_ready_once_it_serves_and_stopping_at_the_end(
    manager: socket.socket, autojump_clock: trio.testing.MockClock
) -> None:
    """It isn't ready earlier, so anything that waits for the service can use it."""
    serves_at, stop = trio.current_time() + 30, trio.Event()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(service_manager.report, lambda: trio.current_time() >= serves_at, stop)
        await trio.sleep(29)
        manager.setblocking(False)
        with pytest.raises(BlockingIOError):
            manager.recv(100)
        await trio.sleep(2)
        assert manager.recv(100) == b"READY=1\nSTATUS=serves"
        stop.set()
    assert manager.recv(100) == b"STOPPING=1\nSTATUS=stops"


async def test_machine_that_starts_does_not_wait_for_others(
    manager: socket.socket, autojump_clock: trio.testing.MockClock
) -> None:
    """A node that finds no majority for a minute counts as started, and reports its status."""
    stop = trio.Event()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(service_manager.report, lambda: False, stop)
        await trio.sleep(service_manager.SERVES_WITHIN_SECONDS + 1)
        assert manager.recv(200).startswith(b"READY=1\nSTATUS=runs, and doesn't serve yet")
        stop.set()


async def test_nobody_to_tell(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """A missing or dead service manager doesn't block the node."""
    stop = trio.Event()
    stop.set()
    monkeypatch.delenv("NOTIFY_SOCKET", raising=False)
    await service_manager.report(lambda: True, stop)
    monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "none"))
    await service_manager.report(lambda: True, stop)
