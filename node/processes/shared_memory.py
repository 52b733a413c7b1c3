"""The memory that the processes of a node share.

All of them read the same clock. So a lease is lent by writing down when it ends, and recalled by writing a zero: nobody
waits for a message, and a server that was paused finds out with its next look.

Each word has one writer and means something by itself. It is written by one aligned store, so there are no locks, and
it doesn't matter in which order words become visible. What another machine must not learn before a word is written
follows it by a system call, and so does a request that is answered by it: system calls order memory.
"""

from typing import Final

from keycluster.node.shared_counters import ROW_COUNTERS, SharedCounters

# The places of words in a server's part. The member writes the first three.
SERVE_UNTIL: Final = 0
"""The instant from which on the server may not serve."""
SETTLED: Final = 1
TIME_OFFSET: Final = 2
"""Cluster time less the clock. 0 while the member doesn't know cluster time."""
ASKED_AT: Final = 3
"""When a caller last wanted something of the server."""
ALIVE_AT: Final = 4
"""When its event loop last looked up."""

_WORDS_BYTES: Final = 64
_PART_BYTES: Final = _WORDS_BYTES + 4 * ROW_COUNTERS


class SharedMemory:
    """Has a part for each request server. They are numbered from 1."""

    def __init__(self, memory: memoryview) -> None:
        self._parts = [memory[start : start + _PART_BYTES] for start in range(0, len(memory), _PART_BYTES)]

    @staticmethod
    def size(processes: int) -> int:
        """In bytes."""
        return processes * _PART_BYTES

    def words(self, number: int) -> memoryview:
        return self._parts[number - 1][:_WORDS_BYTES].cast("q")

    def tally(self, number: int) -> SharedCounters:
        rows = [part[_WORDS_BYTES:].cast("i") for part in self._parts]
        return SharedCounters(rows.pop(number - 1), rows)

    def wipe(self, number: int) -> None:
        """The server's process is gone, and with it all that it held."""
        self._parts[number - 1][:] = bytes(_PART_BYTES)
