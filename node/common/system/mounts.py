"""The mount points of the trail's and the archive's directories, as `keycluster setup` has recorded them.

A node starts without these mounts. But it must not write into the empty mount point, on its own disk: it would release
key material as archived that is lost with the machine. All functions block.
"""

import errno
import json
import os
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import msgspec

from keycluster.cluster.environment import Disk

RECORD_NAME: Final = "node.mounts"
"""A JSON object beside the configuration, which maps directories to their mount points."""


def record_mounts(config_file: Path, directories: Iterable[Path], disk: Disk) -> None:
    """Adds the directories' mount points. An entry stays, since its mount may be absent now. Raises OSError."""
    before = _recorded(config_file)
    found = {str(directory): str(mount_point(directory)) for directory in directories}
    after = {directory: mount for directory, mount in found.items() if mount != "/"} | before
    if after != before:
        disk.replace(config_file.with_name(RECORD_NAME), json.dumps(after, indent=2).encode() + b"\n")


def require_mount(config_file: Path, directory: Path) -> None:
    """Raises OSError if the directory's recorded mount is absent, or the record can't be read."""
    mount = _recorded(config_file).get(str(directory))
    if mount is not None and not os.path.ismount(mount):
        raise OSError(errno.ENODEV, f"{mount} isn't mounted")


def mount_point(path: Path) -> Path:
    """Returns the root of the file system that has the path. The bind mounts of systemd's sandbox don't count."""
    path = path.resolve()
    return next(place for place in (path, *path.parents) if os.path.ismount(place))


def _recorded(config_file: Path) -> dict[str, str]:
    file = config_file.with_name(RECORD_NAME)
    try:
        return msgspec.json.decode(file.read_bytes(), type=dict[str, str])
    except FileNotFoundError:
        return {}
    except OSError, ValueError, msgspec.MsgspecError:
        raise OSError(errno.EINVAL, f"{file} is unreadable: delete it, and run `keycluster setup`") from None
