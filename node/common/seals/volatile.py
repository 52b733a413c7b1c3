"""Recognises files that a reboot or a new pod loses."""

import os
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from keycluster.node.common.settings.seals import SealConfig, SealKind


class Mount(NamedTuple):
    kind: str
    """The file system's type, such as `ext4`."""
    source: str


def is_volatile(path: Path, *, data: Path) -> bool:
    """Whether the path, which needn't exist, is in memory while the data directory isn't. Blocking."""
    return _is_in_memory(path) and not _is_in_memory(data)


def volatile_file(seals: SealConfig, config_file: Path, data: Path) -> Path | None:
    """Returns a file in memory, if the seals can't start the node once all such files are lost. Blocking."""
    if is_volatile(config_file, data=data):
        return config_file
    files = [seal.path if seal.kind is SealKind.KEY_FILE else seal.pin_file or seal.endpoints for seal in seals.each]
    return files[0] if all(file and is_volatile(file, data=data) for file in files) else None


def device_of(path: Path) -> int:
    """Returns the device number of the path, or of its nearest parent that exists. Blocking. Raises OSError."""
    path = path.resolve()
    return next(place for place in (path, *path.parents) if place.exists()).stat().st_dev


def mount_of(path: Path) -> Mount | None:
    """Returns the mount that has the path, which needn't exist. Blocking. Raises OSError."""
    device, resolved = device_of(path), path.resolve()
    mounts = [line.split() for line in os.fsdecode(Path("/proc/self/mountinfo").read_bytes()).splitlines()]
    found = [fields for fields in mounts if fields[2] == f"{os.major(device)}:{os.minor(device)}"]
    if not found:  # The table doesn't list the numbers of Btrfs subvolumes.
        found = sorted((one for one in mounts if resolved.is_relative_to(one[4])), key=lambda one: len(one[4]))[-1:]
    return next((Mount(*fields[fields.index("-") + 1 :][:2]) for fields in found), None)


def _is_in_memory(path: Path) -> bool:
    with suppress(OSError):
        mount = mount_of(path)
        return mount is not None and mount.kind in ("tmpfs", "ramfs", "devtmpfs")
    return False
