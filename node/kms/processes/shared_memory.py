"""Memory shared by the processes of a node.

All processes read the same clock. The member therefore lends its lease by writing the expiry time, and recalls it by
writing zero. No process waits for a message, and a paused server finds out at its next check.

Each word has a single writer, is meaningful on its own, and is written with one aligned store. So there are no locks,
and the order in which words become visible doesn't matter. Where order does matter, a system call acts as the memory
barrier: one lies between writing a word and any message to another machine that depends on it, and between that write
and any request served on the strength of it.
"""

from typing import Final

from keycluster.node.common.concurrency.shared_counters import ROW_COUNTERS, SharedCounters

# Indexes of the words in a server's part. The member writes the first four.
SERVE_UNTIL: Final = 0
"""Expiry time of the server's lease."""
SETTLED: Final = 1
TIME_OFFSET: Final = 2
"""Cluster time minus the local clock, or 0 while the member doesn't know cluster time."""
LAST_EXPIRY: Final = 3
"""The last value of `SERVE_UNTIL` other than 0."""
ASKED_AT: Final = 4
"""Time of the server's last client request."""
ALIVE_AT: Final = 5
"""Time of the last heartbeat from the server's event loop."""
UNREACHED: Final = 6
"""The member writes this too: the part of the region with which it can't exchange call counts, in thousandths."""

_WORDS_BYTES: Final = 64
_PART_BYTES: Final = _WORDS_BYTES + 4 * ROW_COUNTERS


class SharedMemory:
    """The node's shared memory, divided into one part per request server. Servers are numbered from 1."""

    def __init__(self, memory: memoryview) -> None:
        self._parts = [memory[start : start + _PART_BYTES] for start in range(0, len(memory), _PART_BYTES)]

    @staticmethod
    def size(processes: int) -> int:
        """Returns the number of bytes needed for this many processes."""
        return processes * _PART_BYTES

    def words(self, number: int) -> memoryview:
        return self._parts[number - 1][:_WORDS_BYTES].cast("q")

    def tally(self, number: int) -> SharedCounters:
        rows = [part[_WORDS_BYTES:].cast("i") for part in self._parts]
        return SharedCounters(rows.pop(number - 1), rows)

    def wipe(self, number: int) -> None:
        """Zeroes the part of a server whose process has exited, which releases its share of all quotas."""
        self._parts[number - 1][:] = bytes(_PART_BYTES)
