"""Tells the service manager that started a node when it serves and when it stops.

This is systemd's protocol for services of `Type=notify`: datagrams to the socket that NOTIFY_SOCKET names. Others speak
it too. Without the variable nothing is told.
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
"""How long `systemctl start` waits for a node to serve. After a power cut the region's other machines may take longer,
and this machine's start must not wait for them."""


async def report(serves: Callable[[], bool], stop: trio.Event) -> None:
    """To be called when the node is up. Says that it is ready once it serves, and at `stop` that it stops."""
    address = os.environ.get(VARIABLE)
    if not address:
        return
    with trio.move_on_after(SERVES_WITHIN_SECONDS):
        while not serves() and not stop.is_set():
            await trio.sleep(LOOK_EVERY_SECONDS)
    if not stop.is_set():
        state = "serves" if serves() else "runs, and doesn't serve yet: its log says why"
        await _tell(address, f"READY=1\nSTATUS={state}")
        await stop.wait()
    await _tell(address, "STOPPING=1\nSTATUS=stops")


async def _tell(address: str, state: str) -> None:
    """A service manager that doesn't listen is no reason for the node to stop."""
    name = f"\0{address[1:]}" if address.startswith("@") else address  # Linux's abstract sockets.
    with suppress(OSError), trio.socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
        with trio.move_on_after(TELL_SECONDS):
            await sender.sendto(state.encode(), name)
