"""Recognises files that a reboot or a new pod loses."""

import os
from contextlib import suppress
from pathlib import Path

from keycluster.node.seal_config import SealConfig, SealKind


def is_volatile(path: Path, *, data: Path) -> bool:
    """Whether the path, which needn't exist, is in memory while the data directory isn't. Blocking."""
    return _is_in_memory(path) and not _is_in_memory(data)


def volatile_file(seals: SealConfig, config_file: Path, data: Path) -> Path | None:
    """Returns a file in memory, if the seals can't start the node once all such files are lost. Blocking."""
    if is_volatile(config_file, data=data):
        return config_file
    files = [seal.path if seal.kind is SealKind.KEY_FILE else seal.pin_file or seal.endpoints for seal in seals.each]
    return files[0] if all(file and is_volatile(file, data=data) for file in files) else None


def _is_in_memory(path: Path) -> bool:
    with suppress(OSError):
        path = path.resolve()
        device = next(place for place in (path, *path.parents) if place.exists()).stat().st_dev
        for mount in map(bytes.split, Path("/proc/self/mountinfo").read_bytes().splitlines()):
            if mount[2] == b"%d:%d" % (os.major(device), os.minor(device)):
                return mount[mount.index(b"-") + 1] in (b"tmpfs", b"ramfs", b"devtmpfs")
    return False
