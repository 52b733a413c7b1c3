"""Limits the bytes that a server buffers of incomplete frames and requests."""

from collections.abc import Callable

from keycluster.cluster.wire.errors import ThrottlingException
from keycluster.node.api.limits import ServerLimits
from keycluster.node.quota import THROTTLED_TEXT, AccountQuota
from keycluster.node.shared_counters import ALONE, SharedCounters


class BufferBudget:
    """The bytes buffered for all connections of one server.

    Each account has a share. Connections whose account isn't known yet have a limit of their own, for all together.
    """

    def __init__(self, limits: ServerLimits, tally: SharedCounters = ALONE) -> None:
        self.known = AccountQuota(limits.buffer_bytes_max, tally)
        self.unauthenticated_count = 0
        self._unauthenticated_max = limits.unauthenticated_buffer_bytes_max
        self._unauthenticated: dict[ConnectionBuffer, None] = {}  # Without empty ones.

    @property
    def count(self) -> int:
        return self.known.count + self.unauthenticated_count

    def unauthenticated_hold(self, buffer: "ConnectionBuffer", growth: int) -> None:
        """Counts that an unauthenticated connection's `buffer` has grown by `growth` bytes, or has shrunk.

        Beyond the limit, connections are closed until there is room, those with the largest buffers first. Raises
        ThrottlingException if `buffer` itself is the largest.
        """
        self.unauthenticated_count += growth
        if buffer.count:
            self._unauthenticated[buffer] = None
        else:
            self._unauthenticated.pop(buffer, None)
        while growth > 0 and self.unauthenticated_count > self._unauthenticated_max:
            largest = max(self._unauthenticated, key=lambda unauthenticated: unauthenticated.count)
            if largest is buffer:
                raise ThrottlingException(THROTTLED_TEXT)
            del self._unauthenticated[largest]
            self.unauthenticated_count -= largest.count
            largest.end()


class ConnectionBuffer:
    """One connection's part of a server's `BufferBudget`."""

    __slots__ = ("_account", "_all", "_end", "count")

    def __init__(self, buffer_budget: BufferBudget, end: Callable[[], None]) -> None:
        """`end` ends the connection."""
        self._all = buffer_budget
        self._end = end
        self._account: str | None = None
        self.count = 0

    def hold(self, count: int) -> None:
        """Counts that the connection buffers `count` bytes now.

        Raises ThrottlingException if that is too much, and then the connection must end.
        """
        growth = count - self.count
        if self._account is None:
            self.count = count
            self._all.unauthenticated_hold(self, growth)
            return
        if growth > 0:
            self._all.known.enter(self._account, growth)
        elif growth < 0:
            self._all.known.leave(self._account, -growth)
        self.count = count

    def recognise(self, account: str) -> None:
        """Counts the connection's bytes as the account's from now on. Raises like `hold`, and then counts none."""
        held = self.count
        self.hold(0)
        self._account = account
        self.hold(held)

    def end(self) -> None:
        """Closes this connection to free its buffer for others."""
        self.count = 0
        self._end()
