"""Reports the memory of a server process from inside. `probed.py` has Python load it at start-up.

A thread serves a Unix socket. Each connection names a function of `COMMANDS`, and gets its result as JSON.
"""

import ctypes
import gc
import json
import os
import socket
import sys
import threading
import tracemalloc
from pathlib import Path

import msgspec

from tests.support.memory import small_caches
from tests.support.memory.cache_sizes import cache_sizes

DESCRIPTORS = "open files"
MALLOC = "malloc"
OWN_FILES = (__file__, str(Path(__file__).with_name("probed.py")), tracemalloc.__file__)
OTHER_KEYS = msgspec.msgpack.encode({str(number): None for number in range(10_000)})


class _MallocInfo(ctypes.Structure):
    _fields_ = [
        (name, ctypes.c_size_t)
        for name in ("arena", "ordblks", "smblks", "hblks", "hblkhd", "usmblks", "fsmblks", "used", "free", "keepcost")
    ]


_mallinfo = ctypes.CDLL(None).mallinfo2
_mallinfo.restype = _MallocInfo


def start() -> None:
    gc.freeze()  # Shortens the collections of `allocations`.
    tracemalloc.start()


def allocations() -> dict[str, int]:
    """Returns the live bytes that each line has allocated since `start`, those of malloc, and the open files."""
    # The interpreter's attribute cache keeps up to 4,096 of the strings that `getattr` was called with.
    (getattr(sys, "_clear_internal_caches", None) or sys._clear_type_cache)()
    # msgspec caches 512 decoded dictionary keys. A request server's reports have a new one for each spool segment,
    # which would look like a leak until the cache is full, so other keys displace them.
    msgspec.msgpack.decode(OTHER_KEYS)
    gc.collect()
    heap = _mallinfo()
    found = {
        MALLOC: heap.used + heap.hblkhd - tracemalloc.get_tracemalloc_memory(),
        DESCRIPTORS: len(list(Path("/proc/self/fd").iterdir())),
    }
    for line in tracemalloc.take_snapshot().statistics("lineno"):
        if line.traceback[0].filename not in OWN_FILES:
            found[str(line.traceback)] = line.size
    gc.collect()  # Empties the free lists. A leak that reused the snapshot's tuples would count as the probe's own.
    return found


COMMANDS = {
    "start": start,
    "stop": tracemalloc.stop,
    "allocations": allocations,
    "caches": lambda: {"free in malloc": _mallinfo().free, **cache_sizes()},
}


def _serve(listener: socket.socket) -> None:
    while True:
        with listener.accept()[0] as connection:
            connection.sendall(json.dumps(COMMANDS[connection.recv(64).decode()]()).encode())


def install(directory: str, *, has_small_caches: bool) -> None:
    if has_small_caches:
        small_caches.install()
    words = sys.orig_argv[sys.orig_argv.index("-m") + 1 :]
    name = words[1]
    listener = socket.create_server(f"{directory}/{name}.{os.getpid()}.sock", family=socket.AF_UNIX)
    threading.Thread(target=_serve, args=(listener,), daemon=True).start()
