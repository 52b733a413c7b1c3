"""Measures CPU time, memory and file descriptors of a node's processes, for the `process_*` metrics.

Under the systemd unit a process sees neither /proc/stat (ProcSubset) nor its children, which aren't dumpable
(ProtectProc). So each process reads only /proc/self, and request servers publish their values in shared memory.
"""

import os
import resource
import time
from collections.abc import Iterable
from functools import cache
from pathlib import Path
from typing import Final

import trio

from keycluster.cluster.environment import ProcessUsage

SELF: Final = Path("/proc/self")
SHARED_BYTES: Final = 8 * len(ProcessUsage._fields)
PUBLISH_EVERY_S: Final = 2.0
START_TIME_FIELD: Final = 19  # In /proc/self/stat, counted from the field after the command's name (proc(5)).


def own_usage() -> ProcessUsage:
    """Measures this process's resource usage. Blocking: before Linux 6.2 it has to list all file descriptors."""
    virtual, resident = (int(pages) * resource.getpagesize() for pages in (SELF / "statm").read_text().split()[:2])
    open_fds = (SELF / "fd").stat().st_size or sum(1 for _ in (SELF / "fd").iterdir())
    return ProcessUsage(time.process_time(), resident, virtual, open_fds, resource.getrlimit(resource.RLIMIT_NOFILE)[0])


def exited_children_usage() -> ProcessUsage:
    """Returns the CPU time of reaped children, so that the node's total doesn't fall when a request server restarts."""
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    return ProcessUsage(cpu_s=used.ru_utime + used.ru_stime)


def total(usages: Iterable[ProcessUsage]) -> ProcessUsage:
    return ProcessUsage(*map(sum, zip(*usages, strict=True)))


@cache
def start_time() -> float:
    """When this process started, in Unix seconds."""
    ticks = int((SELF / "stat").read_bytes().rpartition(b")")[2].split()[START_TIME_FIELD])
    return time.time() - time.clock_gettime(time.CLOCK_BOOTTIME) + ticks / os.sysconf("SC_CLK_TCK")


class SharedUsage:
    """One child's usage, in memory that it shares with its parent. Each value is one aligned 8-byte word."""

    def __init__(self, memory: memoryview) -> None:
        self._values = memory.cast("d")

    def read(self) -> ProcessUsage:
        return ProcessUsage(*self._values)

    async def publish(self) -> None:
        """Periodically writes this process's usage to the shared memory. Runs in the child until it is cancelled."""
        while True:
            try:
                usage = await trio.to_thread.run_sync(own_usage)
            except OSError:  # Out of file descriptors, which is no reason to stop serving.
                pass
            else:
                for place, value in enumerate(usage):
                    self._values[place] = value
            await trio.sleep(PUBLISH_EVERY_S)
