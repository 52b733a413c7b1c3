"""Notifies the service manager when a node is ready and when it is stopping.

This is systemd's protocol for `Type=notify` services, which other managers support too: datagrams to the socket that
NOTIFY_SOCKET names. Without that variable nothing is sent.

Source: sd_notify(3).
"""

import os
import socket
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import trio

VARIABLE: Final = "NOTIFY_SOCKET"
TELL_SECONDS: Final = 5.0
LOOK_EVERY_SECONDS: Final = 0.1
SERVES_WITHIN_SECONDS: Final = 60.0
"""The longest that `systemctl start` waits for a node to serve. After a power cut the region's other machines may take
longer, and this machine's boot must not wait for them."""


async def report(serves: Callable[[], bool], stop: trio.Event) -> None:
    """Reports readiness once the running node serves, and shutdown once `stop` is set."""
    address = os.environ.get(VARIABLE)
    if not address:
        return
    with trio.move_on_after(SERVES_WITHIN_SECONDS):
        while not serves() and not stop.is_set():  # noqa: ASYNC110  # `serves` has no event.
            await trio.sleep(LOOK_EVERY_SECONDS)
    if not stop.is_set():
        state = "serves" if serves() else "runs, and doesn't serve yet: its log says why"
        await _tell(address, f"READY=1\nSTATUS={state}")
        await stop.wait()
    await _tell(address, "STOPPING=1\nSTATUS=stops")


def report_status(status: str) -> None:
    """Sets the line that `systemctl status` shows, before the event loop has started. Never blocks."""
    if address := os.environ.get(VARIABLE):
        with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
            sender.sendto(f"STATUS={status}".encode(errors="replace"), socket.MSG_DONTWAIT, _socket_name(address))


async def _tell(address: str, state: str) -> None:
    """Sends a notification. Errors are ignored: an unresponsive service manager must not stop the node."""
    with suppress(OSError), trio.socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
        with trio.move_on_after(TELL_SECONDS):
            await sender.sendto(state.encode(), _socket_name(address))


def _socket_name(address: str) -> str:
    return f"\0{address[1:]}" if address.startswith("@") else address  # Linux's abstract sockets.
