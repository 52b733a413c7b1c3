"""Keeps the last known address of each host name in the data directory, so that a node can restart without DNS.

The file is a cache. It needn't be authenticated: a wrong address fails the handshake, like a wrong DNS response.
"""

from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from keycluster.cluster.environment import Disk
from keycluster.host.dialling.resolver import RESOLVER

FILE_NAME: Final = "addresses.json"


def keep_addresses(data: Path, disk: Disk) -> None:
    """Loads the addresses, and saves them whenever they change. Lock the directory before any lookup. Blocking."""
    RESOLVER.restore(_read(data), partial(disk.replace, data / FILE_NAME))


def load_addresses(data: Path) -> None:
    """Loads the addresses that the node's main process has saved. Blocking."""
    RESOLVER.restore(_read(data))


def _read(data: Path) -> bytes:
    with suppress(OSError):
        return (data / FILE_NAME).read_bytes()
    return b""
