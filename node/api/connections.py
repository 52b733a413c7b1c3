"""The connections of a server: limits on their number, their requests in flight and their time."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, Protocol

import trio

from keycluster.cluster.wire.errors import ThrottlingException
from keycluster.node.api.limits import ServerLimits
from keycluster.node.quota import RESERVE_PART, THROTTLED_TEXT, AccountQuota
from keycluster.node.shared_counters import ALONE, SharedCounters

GLANCE_SECONDS: Final = 2.5
"""How often a connection's deadlines are checked, and so how late they may be."""

NEWCOMERS_MAX: Final = 64
"""How many connections may come beyond a server's limit, to authenticate as an operator's."""

_OPEN: Final = "all connections"


class InFlightCounter:
    """Counts the requests in flight of one connection. With a `quota` they count towards their account's share too, or
    towards the reserve if the client is an operator."""

    __slots__ = ("_account", "_is_over", "_limit", "_operator", "_quota", "_reserved", "count")

    def __init__(self, limit: int, quota: AccountQuota | None = None, account: str = "", operator: str = "") -> None:
        """`operator`: the client's access key id, if it is an operator's."""
        self._limit = limit
        self._quota = quota
        self._account = account
        self._operator = operator
        self._reserved = 0
        self._is_over = False
        self.count = 0

    def enter(self) -> None:
        """Counts one more request. Raises ThrottlingException at the limit. Unless it raises, `leave` must follow."""
        if self.count >= self._limit:
            raise ThrottlingException(THROTTLED_TEXT)
        if self._quota is not None and self._quota.enter(self._account, operator=self._operator) == self._operator:
            self._reserved += 1
        self.count += 1

    def leave(self, count: int = 1) -> None:
        if self._is_over:
            return
        self.count -= count
        if self._quota is None or not count:
            return
        from_reserve = min(count, self._reserved)  # First, since it is the scarcer one.
        if from_reserve:
            self._reserved -= from_reserve
            self._quota.leave(self._operator, from_reserve)
        if count > from_reserve:
            self._quota.leave(self._account, count - from_reserve)

    def end(self) -> None:
        """Ends the count with the connection. Its tasks may finish later, and their `leave` then has no effect."""
        self.leave(self.count)
        self._is_over = True


def host_of(address: str) -> str:
    """The host of a client's address. The port says nothing, because it differs with each connection."""
    return address.rpartition(":")[0].strip("[]")


class ConnectionDeadlines:
    """The deadlines of one connection, for reading and for writing.

    The connection sets them by assignment, and one task checks them. A cancel scope around each receive and each send
    would cost the hot path 5 µs.
    """

    __slots__ = ("_end", "_reading", "_writing")

    def __init__(self) -> None:
        self._end = self._reading = self._writing = float("inf")

    def end_within(self, seconds: float) -> None:
        """Closes the connection then, whatever is read or written."""
        self._end = trio.current_time() + seconds

    def read_within(self, seconds: float) -> None:
        self._reading = trio.current_time() + seconds

    def read_by(self, deadline: float) -> None:
        """For who has just read trio's clock."""
        self._reading = deadline

    def write_within(self, seconds: float) -> None:
        self._writing = trio.current_time() + seconds

    def written(self) -> None:
        self._writing = float("inf")

    async def watch(self, scope: trio.CancelScope) -> None:
        """Cancels `scope` once a deadline has passed. Runs in a task beside the connection's."""
        while (left := min(self._end, self._reading, self._writing) - trio.current_time()) > 0:  # noqa: ASYNC110  # It waits for time.
            await trio.sleep(min(left, GLANCE_SECONDS))
        scope.cancel()


def _nothing() -> None:
    pass


@dataclass(frozen=True, slots=True)
class _Authenticated:
    """A connection whose client has authenticated."""

    holder: str
    """Whose share it counts towards."""
    access_key_id: str
    sources: tuple[bytes, ...]
    withdrawn: Callable[[], None]


class Connections:
    """The connections of one server. Their number is limited, and each account has a share.

    A new connection beyond a limit closes the oldest unauthenticated one. So clients that authenticate quickly get in,
    however many connections are idle. A few may come beyond the limit, where only operators can stay.
    """

    def __init__(self, limits: ServerLimits, tally: SharedCounters = ALONE) -> None:
        self._limits = limits
        self._tally = tally
        self._unauthenticated: dict[trio.CancelScope, None] = {}  # In order of arrival.
        self._known: dict[trio.CancelScope, _Authenticated] = {}
        self._by_access_key: dict[str, set[trio.CancelScope]] = {}
        self._by_source: dict[bytes, set[trio.CancelScope]] = {}
        self._quota = AccountQuota(limits.connections_max, tally)
        self._full = limits.connections_max + min(NEWCOMERS_MAX, max(1, limits.connections_max // RESERVE_PART))
        self.count = 0
        self.evicted = 0
        self.refused = 0

    @property
    def unauthenticated(self) -> int:
        return len(self._unauthenticated)

    @property
    def recognised(self) -> int:
        """How many count as some account's."""
        return self._quota.count

    def hand_over_turned_away(self) -> int:
        """How many were refused or evicted, for the member's process to count. They are forgotten here."""
        count, self.refused, self.evicted = self.refused + self.evicted, 0, 0
        return count

    def arrive(self, scope: trio.CancelScope) -> bool:
        """Counts a new connection. Returns False if the server is full; otherwise `depart` must follow."""
        if len(self._unauthenticated) >= self._limits.unauthenticated_max or (
            self.count + self._tally.elsewhere(_OPEN) >= self._full and self._unauthenticated
        ):
            oldest = next(iter(self._unauthenticated))
            del self._unauthenticated[oldest]
            oldest.cancel()
            self.evicted += 1
        elif self.count + self._quota.elsewhere >= self._full:  # Idle ones in other processes keep nobody out either.
            self.refused += 1
            return False
        self.count += 1
        self._tally.add(_OPEN, 1)
        self._unauthenticated[scope] = None
        return True

    def recognise(
        self,
        scope: trio.CancelScope,
        account: str,
        *,
        access_key_id: str = "",
        is_operator: bool = False,
        withdrawn: Callable[[], None] = _nothing,
        sources: tuple[bytes, ...] = (),
    ) -> None:
        """Counts a connection as `account`'s, once its client has authenticated.

        Raises ThrottlingException if the account has its share of connections already. The connection then stays among
        the unauthenticated ones. `withdrawn` is called when the access key is withdrawn. `sources` are the hashed
        ids that the access key depends on (`Credential.sources`).
        """
        holder = self._quota.enter(account, operator=access_key_id if is_operator else "")
        self._known[scope] = _Authenticated(holder, access_key_id, sources, withdrawn)
        for source in sources:
            self._by_source.setdefault(source, set()).add(scope)
        self._by_access_key.setdefault(access_key_id, set()).add(scope)
        self._unauthenticated.pop(scope, None)

    @property
    def access_keys(self) -> list[str]:
        """Those that clients have authenticated with."""
        return list(self._by_access_key)

    def access_keys_from(self, source: bytes) -> set[str]:
        """The access keys of open connections that depend on `source`."""
        return {self._known[scope].access_key_id for scope in self._by_source.get(source, ())}

    def withdraw(self, access_key_id: str) -> None:
        """Takes all that connections of this access key hold, and tells each of them. From now on they count as
        unauthenticated, so they are the first to make room."""
        for scope in list(self._by_access_key.get(access_key_id, ())):
            known = self._known[scope]
            self._forget(scope)
            self._unauthenticated[scope] = None
            known.withdrawn()

    def depart(self, scope: trio.CancelScope) -> None:
        self._unauthenticated.pop(scope, None)
        self._forget(scope)
        self.count -= 1
        self._tally.add(_OPEN, -1)

    def _forget(self, scope: trio.CancelScope) -> None:
        known = self._known.pop(scope, None)
        if known is None:
            return
        self._quota.leave(known.holder)
        for source in known.sources:
            self._by_source[source].remove(scope)
            if not self._by_source[source]:
                del self._by_source[source]
        self._by_access_key[known.access_key_id].remove(scope)
        if not self._by_access_key[known.access_key_id]:
            del self._by_access_key[known.access_key_id]


class ServedConnection(Protocol):
    """A server's side of one connection."""

    deadlines: ConnectionDeadlines

    async def run(self) -> None:
        """Serves the connection until the client closes it or breaks the protocol."""
        ...


async def serve_connection(connections: Connections, make: Callable[[trio.Nursery], ServedConnection]) -> None:
    """Serves one connection, unless the server is full. `make` gets the nursery for the connection's tasks.

    When the connection ends, for whatever reason, its tasks are cancelled.
    """
    async with trio.open_nursery() as nursery:
        scope = nursery.cancel_scope
        if not connections.arrive(scope):
            return
        try:
            connection = make(nursery)
            nursery.start_soon(connection.deadlines.watch, scope)
            await connection.run()
        finally:
            connections.depart(scope)
            scope.cancel()
