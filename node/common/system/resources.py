"""The memory and cores available to this process: the machine's, or less if its control group sets limits."""

import math
import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from keycluster.node.common.system.operating_system import allowed_cores

OWN_GROUPS: Final = Path("/proc/self/cgroup")
GROUPS: Final = Path("/sys/fs/cgroup")


def usable_memory(*, own_groups: Path = OWN_GROUPS, groups: Path = GROUPS) -> int:
    """Returns the usable memory in bytes. Containers and systemd's `MemoryMax` limit it, at any cgroup level."""
    limits = [os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")]
    for folder in _folders("memory", own_groups, groups):
        for name in ("memory.max", "memory.limit_in_bytes"):
            with suppress(OSError, ValueError):  # There is no such file, or it says "max".
                limits.append(int((folder / name).read_text()))
    return min(limits)


def usable_cores(*, own_groups: Path = OWN_GROUPS, groups: Path = GROUPS) -> int:
    """Returns the number of usable cores. A CPU quota from a container or systemd's `CPUQuota` is rounded up."""
    limits = [allowed_cores()]
    for folder in _folders("cpu", own_groups, groups):
        for names in (["cpu.max"], ["cpu.cfs_quota_us", "cpu.cfs_period_us"]):
            with suppress(OSError, ValueError):
                quota, period = (int(word) for name in names for word in (folder / name).read_text().split())
                if quota > 0:
                    limits.append(math.ceil(quota / period))
    return min(limits)


def _folders(controller: str, own_groups: Path, groups: Path) -> list[Path]:
    """Returns the cgroup v2 and v1 directories that may hold limits for this process, including ancestors."""
    try:
        lines = own_groups.read_text().splitlines()
    except OSError:
        return []
    folders = []
    for line in lines:
        _, controllers, name = line.split(":", 2)
        group = Path(name.lstrip("/"))
        for level in (group, *group.parents):
            if not controllers:
                folders.append(groups / level)
            elif controller in controllers.split(","):
                folders.append(groups / controllers / level)
    return folders
