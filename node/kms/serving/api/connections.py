"""Limits on a server's connections: their number, their requests in flight, and their timeouts."""

from collections.abc import Callable
from dataclasses import dataclass
from math import inf
from typing import Final, Protocol

import structlog
import trio

from keycluster.cluster.failures import MACHINE_FAILURES, describe_bug
from keycluster.cluster.wire.errors import ThrottlingException
from keycluster.node.common.concurrency.quota import RESERVE_PART, THROTTLED_TEXT, AccountQuota
from keycluster.node.common.concurrency.shared_counters import ALONE, SharedCounters
from keycluster.node.common.server_limits import ServerLimits

TIMEOUT_SLACK_SECONDS: Final = 0.25
"""A timeout can fire this much late, so that a busy connection needn't move its timer for each request."""

NEWCOMERS_MAX: Final = 64
"""Number of connections accepted beyond a server's limit, so that operators can still authenticate."""

FAILURE_LOG_SECONDS: Final = 1.0
"""The minimum interval between log lines about failed connections, which any client may be able to cause."""

_OPEN: Final = "all connections"
_PROPAGATED: Final[tuple[type[BaseException], ...]] = (
    *MACHINE_FAILURES,
    trio.BrokenResourceError,
    trio.ClosedResourceError,
    trio.Cancelled,
    GeneratorExit,
    KeyboardInterrupt,
    SystemExit,
)
"""The exceptions that aren't a connection's bugs."""

log = structlog.get_logger(__name__)


class InFlightCounter:
    """Counts one connection's requests in flight.

    With a `quota`, they also count against their account's share or, for an operator, against the capacity reserved for
    operators.
    """

    __slots__ = ("_account", "_is_over", "_limit", "_operator", "_quota", "_reserved", "count")

    def __init__(self, limit: int, quota: AccountQuota | None = None, account: str = "", operator: str = "") -> None:
        """`operator` is the client's access key id if the client is an operator, and otherwise empty."""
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
        from_reserve = min(count, self._reserved)  # Release the reserve first, since it is scarcer.
        if from_reserve:
            self._reserved -= from_reserve
            self._quota.leave(self._operator, from_reserve)
        if count > from_reserve:
            self._quota.leave(self._account, count - from_reserve)

    def end(self) -> None:
        """Releases all requests when the connection closes. Later `leave` calls from its tasks have no effect."""
        self.leave(self.count)
        self._is_over = True


def host_of(address: str) -> str:
    """Returns the host of a client's address. The port is dropped because it differs for each connection."""
    return address.rpartition(":")[0].strip("[]")


class ConnectionDeadlines:
    """The read and write deadlines of one connection. The earliest one cancels the connection's scope."""

    __slots__ = ("_cancels_at", "_end", "_reading", "_scope", "_writing")

    def __init__(self, scope: trio.CancelScope) -> None:
        self._scope = scope
        self._cancels_at = self._end = self._reading = self._writing = inf

    def end_within(self, seconds: float) -> None:
        """Closes the connection after `seconds`, regardless of activity."""
        self._end = trio.current_time() + seconds
        self._update()

    def read_within(self, seconds: float) -> None:
        self._reading = trio.current_time() + seconds
        self._update()

    def write_within(self, seconds: float) -> None:
        self._writing = trio.current_time() + seconds
        self._update()

    def written(self) -> None:
        self._writing = inf
        self._update()

    def _update(self) -> None:
        due = min(self._end, self._reading, self._writing)
        if not due <= self._cancels_at <= due + TIMEOUT_SLACK_SECONDS:
            self._scope.deadline = self._cancels_at = due + TIMEOUT_SLACK_SECONDS


def _nothing() -> None:
    pass


@dataclass(frozen=True, slots=True)
class _Authenticated:
    """A connection whose client has authenticated."""

    holder: str
    """The account or operator whose quota the connection counts against."""
    access_key_id: str
    sources: tuple[bytes, ...]
    withdrawn: Callable[[], None]


class Connections:
    """Tracks the connections of one server. Their number is limited, and each account has a share.

    A new connection beyond a limit evicts the oldest unauthenticated one, so clients that authenticate promptly get in
    however many connections are idle. A few connections are accepted beyond the limit, but only operators can keep
    them.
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
        self.failed = 0
        """Number of connections that an unexpected exception has closed."""
        self._logs_failure_at = 0.0

    def note_failure(self, error: BaseException) -> None:
        self.failed += 1
        if trio.current_time() >= self._logs_failure_at:
            self._logs_failure_at = trio.current_time() + FAILURE_LOG_SECONDS
            log.error("connection failed", cause=describe_bug(error), total=self.failed)

    @property
    def unauthenticated(self) -> int:
        return len(self._unauthenticated)

    @property
    def recognised(self) -> int:
        """Number of authenticated connections."""
        return self._quota.count

    def hand_over_turned_away(self) -> int:
        """Returns and resets the number of rejected and evicted connections, for the member process's metrics."""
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
        # Unauthenticated connections in other processes don't block new ones either.
        elif self.count + self._quota.elsewhere >= self._full:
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
        """Charges a connection to `account` once its client has authenticated.

        Raises ThrottlingException if the account already has its share of connections, in which case the connection
        still counts as unauthenticated. `withdrawn` is called when the access key is revoked. `sources` are the hashed
        ids of the users, roles, access keys and token issuers whose revocation also revokes this access key.
        """
        holder = self._quota.enter(account, operator=access_key_id if is_operator else "")
        self._known[scope] = _Authenticated(holder, access_key_id, sources, withdrawn)
        for source in sources:
            self._by_source.setdefault(source, set()).add(scope)
        self._by_access_key.setdefault(access_key_id, set()).add(scope)
        self._unauthenticated.pop(scope, None)

    @property
    def access_keys(self) -> list[str]:
        """The access key ids of all authenticated connections."""
        return list(self._by_access_key)

    def is_in_use(self, access_key_id: str) -> bool:
        return access_key_id in self._by_access_key

    def access_keys_from(self, source: bytes) -> set[str]:
        """Returns the access keys that open connections use, and that must be revoked together with `source`: the
        hashed id of a user, role, access key or token issuer."""
        return {self._known[scope].access_key_id for scope in self._by_source.get(source, ())}

    def withdraw(self, access_key_id: str) -> None:
        """Releases the quota held by this access key's connections, and notifies each of them.

        From then on they count as unauthenticated, so they can be evicted for new connections.
        """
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

    async def run(self) -> None:
        """Serves the connection until the client closes it or breaks the protocol."""
        ...


async def serve_connection(connections: Connections, make: Callable[[trio.Nursery], ServedConnection]) -> None:
    """Serves one connection, unless the server is full. `make` receives the nursery for the connection's tasks.

    When the connection closes for any reason, its tasks are cancelled. A bug in parsing, auditing or encoding closes it
    without a response, since that would have no audit record.
    """
    try:
        await _serve(connections, make)
    except BaseExceptionGroup as group:
        propagated, bugs = group.split(_PROPAGATED)
        if bugs is not None:
            connections.note_failure(bugs)
        if propagated is not None:
            raise propagated from None


async def _serve(connections: Connections, make: Callable[[trio.Nursery], ServedConnection]) -> None:
    async with trio.open_nursery() as nursery:
        scope = nursery.cancel_scope
        if not connections.arrive(scope):
            return
        try:
            await make(nursery).run()
        finally:
            connections.depart(scope)
            if nursery.child_tasks:
                scope.cancel()
