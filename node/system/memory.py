"""How much memory this process may take: the machine's, or less by the limit of its control group."""

import os
from contextlib import suppress
from pathlib import Path
from typing import Final

OWN_GROUPS: Final = Path("/proc/self/cgroup")
GROUPS: Final = Path("/sys/fs/cgroup")


def usable_memory(*, own_groups: Path = OWN_GROUPS, groups: Path = GROUPS) -> int:
    """In bytes. Containers and systemd's `MemoryMax` set such limits, for the group or for one above it."""
    limits = [os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")]
    for path in _limit_files(own_groups, groups):
        with suppress(OSError, ValueError):  # There is no such file, or it says "max".
            limits.append(int(path.read_text()))
    return min(limits)


def _limit_files(own_groups: Path, groups: Path) -> list[Path]:
    """Where version 2 of control groups would have limits, and version 1."""
    try:
        lines = own_groups.read_text().splitlines()
    except OSError:
        return []
    files = []
    for line in lines:
        _, controllers, name = line.split(":", 2)
        group = Path(name.lstrip("/"))
        for level in (group, *group.parents):
            if not controllers:
                files.append(groups / level / "memory.max")
            elif controllers == "memory":
                files.append(groups / "memory" / level / "memory.limit_in_bytes")
    return files
