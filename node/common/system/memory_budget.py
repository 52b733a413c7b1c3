"""Divides a node's memory among its processes.

At a container's limit the kernel kills all of them, so the shares must add up to no more than that. Serving and audit
delivery come first: their caches and inputs are bounded, and a hard limit would only make them fail. The processes that
read the trail for tenants get the rest, and the kernel holds each to its share.
"""

from dataclasses import dataclass
from typing import Final

from keycluster.cluster.environment import LookupLimits

SERVER_BYTES: Final = 192 << 20
"""A process that serves requests: 80 MiB, and the caches whose size is fixed."""
PACKING_BYTES: Final = 80 << 20
"""The process that packs a full spool segment."""
JOB_BYTES: Final = 12 << 20
"""A short-lived process that checks a private key or sums rows."""
SEAL_BYTES: Final = 48 << 20
"""The process that tests a seal, measured with boto3. Seals take turns."""
MEMORY_PER_JOB: Final = 512 << 20
JOBS_MAX: Final = 16
REPORT_CACHE_PART: Final = 64
READER_BYTES_MIN: Final = 72 << 20
"""A reader gets this much even beyond the budget. It suffices for the file of a full spool segment."""
BUCKET_READER_BYTES_MIN: Final = 96 << 20
"""The same with an S3 client, which also holds a compressed file twice."""
READER_BYTES_AMPLE: Final = 512 << 20
"""Reports run concurrently only if each reader still gets this much."""


@dataclass(frozen=True, slots=True)
class MemoryBudget:
    reserved_bytes: int
    """The share of everything but searches and reports."""
    lookup: LookupLimits

    @property
    def total_bytes(self) -> int:
        """The sum of all shares. It exceeds the node's memory if that is too small for its settings."""
        lookup = self.lookup
        return self.reserved_bytes + lookup.cache_bytes + (1 + lookup.reports) * lookup.process_bytes


def divide_memory(
    memory: int, *, processes: int, cache_bytes: int, has_seal_helper: bool = False, has_bucket: bool = False
) -> MemoryBudget:
    """Returns the shares of a node with these settings in `[serve]`."""
    reserved = processes * SERVER_BYTES + cache_bytes + PACKING_BYTES + jobs_max(memory) * JOB_BYTES * processes
    reserved += SEAL_BYTES if has_seal_helper else 0
    largest = LookupLimits()
    report_cache = min(memory // REPORT_CACHE_PART, largest.cache_bytes)
    left = memory - reserved - report_cache
    reports = largest.reports if left >= (1 + largest.reports) * READER_BYTES_AMPLE else 1
    least = BUCKET_READER_BYTES_MIN if has_bucket else READER_BYTES_MIN
    reader = max(least, min(left // (1 + reports), largest.process_bytes))
    return MemoryBudget(reserved, LookupLimits(process_bytes=reader, reports=reports, cache_bytes=report_cache))


def jobs_max(memory: int) -> int:
    """Returns the number of short-lived helper processes that each serving process may run concurrently."""
    return max(1, min(memory // MEMORY_PER_JOB, JOBS_MAX))
