"""Finds out where a path is stored: on which of this machine's disks, or elsewhere. All functions block."""

import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from keycluster.node.common.seals.command_files import plain_files
from keycluster.node.common.seals.volatile import device_of, mount_of
from keycluster.node.common.settings.seals import SealConfig, SealKind

BLOCK_DEVICES: Final = Path("/sys/dev/block")
_NETWORK_FILE_SYSTEMS: Final = frozenset(
    {
        "9p",
        "afs",
        "beegfs",
        "ceph",
        "cifs",
        "fuse",
        "gfs2",
        "gpfs",
        "lustre",
        "nfs",
        "nfs4",
        "ocfs2",
        "smb3",
        "virtiofs",
    }
)
_LOCAL_FUSE: Final = "fuse.fuse-overlayfs"


def is_on_machine(path: Path) -> bool:
    """Whether the path, which needn't exist, is on no network file system. Raises OSError."""
    mount = mount_of(path)
    return mount is None or mount.kind == _LOCAL_FUSE or mount.kind.partition(".")[0] not in _NETWORK_FILE_SYSTEMS


def share_disk(one: Path, other: Path) -> bool:
    """Whether the paths are on one file system, or in partitions or volumes of one disk. Raises OSError."""
    return not _disks(one).isdisjoint(_disks(other))


def key_files_on_data_disk(seals: SealConfig, data: Path) -> tuple[str, ...]:
    """Returns the files with which the thief of a node's data disk could unseal it. Raises OSError."""
    return tuple(str(path) for seal in seals.each for path in files_on_data_disk(seal, data) if path.exists())


def files_on_data_disk(seal: SealConfig, data: Path) -> list[Path]:
    """Returns the files that hold, or will hold, the seal's secret, if all are on the data disk. Raises OSError."""
    files = []
    if seal.kind is SealKind.COMMAND:
        files = plain_files(seal)
    elif seal.kind is SealKind.KEY_FILE and seal.path is not None:
        files = [seal.path]
    return files if all(not path.is_fifo() and share_disk(path, data) for path in files) else []


def _disks(path: Path) -> set[str]:
    devices = {device_of(path)}
    if (mount := mount_of(path)) is not None and mount.source.startswith("/dev/"):
        with suppress(OSError):  # Each Btrfs subvolume has its own device number, but the same source.
            devices.add(os.stat(mount.source).st_rdev)
    numbers = {f"{os.major(device)}:{os.minor(device)}" for device in devices}
    return numbers.union(*(whole_disks(BLOCK_DEVICES / number) for number in numbers))


def whole_disks(device: Path) -> set[str]:
    """Returns the names of the disks below a block device's directory in sysfs, or none if it is no block device."""
    if not device.exists():
        return set()
    device = device.resolve()
    if (device / "partition").exists():
        return whole_disks(device.parent)
    return set().union(*map(whole_disks, (device / "slaves").glob("*"))) or {device.name}
