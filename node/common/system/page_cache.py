"""Drops a file from the kernel's page cache, so that the next reads come from the disk.

For an open database, the node runs this module as a helper process: closing any descriptor of a file releases all of
the process's POSIX locks on it, including SQLite's.
"""

import os
import sys

from keycluster.node.common.system.operating_system import IS_LINUX


def evict(path: bytes) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        if IS_LINUX:
            os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
    finally:
        os.close(descriptor)


def answer(path: bytes) -> bytes:
    evict(path)
    return b""


if __name__ == "__main__":
    answer(sys.stdin.buffer.read())
