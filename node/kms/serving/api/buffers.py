"""Limits the memory that a server uses to buffer incomplete frames and requests."""

from collections.abc import Callable

from keycluster.cluster.wire.errors import ThrottlingException
from keycluster.node.common.concurrency.quota import THROTTLED_TEXT, AccountQuota
from keycluster.node.common.concurrency.shared_counters import ALONE, SharedCounters
from keycluster.node.common.server_limits import ServerLimits


class BufferBudget:
    """Tracks the bytes buffered for all connections of one server.

    Each account has a share. Unauthenticated connections together have a separate limit.
    """

    def __init__(self, limits: ServerLimits, tally: SharedCounters = ALONE) -> None:
        self.known = AccountQuota(limits.buffer_bytes_max, tally)
        self.unauthenticated_count = 0
        self._unauthenticated_max = limits.unauthenticated_buffer_bytes_max
        self._unauthenticated: dict[ConnectionBuffer, None] = {}  # Only buffers that aren't empty.

    @property
    def count(self) -> int:
        return self.known.count + self.unauthenticated_count

    def unauthenticated_hold(self, buffer: ConnectionBuffer, growth: int) -> None:
        """Records that an unauthenticated connection's `buffer` changed by `growth` bytes, which may be negative.

        Beyond the limit, connections are closed until the total fits, largest buffer first. Raises ThrottlingException
        if `buffer` itself is the largest.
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
        """`end` is a callback that closes the connection."""
        self._all = buffer_budget
        self._end = end
        self._account: str | None = None
        self.count = 0

    def hold(self, count: int) -> None:
        """Records that the connection now buffers `count` bytes.

        Raises ThrottlingException if that exceeds a limit, in which case the connection must be closed.
        """
        if not (growth := count - self.count):
            return
        if self._account is None:
            self.count = count
            self._all.unauthenticated_hold(self, growth)
            return
        if growth > 0:
            self._all.known.enter(self._account, growth)
        else:
            self._all.known.leave(self._account, -growth)
        self.count = count

    def recognise(self, account: str) -> None:
        """Charges the buffer to the account once the client has authenticated. Raises ThrottlingException, and charges
        nothing, if that exceeds a limit."""
        held = self.count
        self.hold(0)
        self._account = account
        self.hold(held)

    def end(self) -> None:
        """Closes this connection to free its buffer for others."""
        self.count = 0
        self._end()
