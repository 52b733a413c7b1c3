"""A member's own leases, and when they let it serve (L1, L3).

The holder counts a lease from when it *sent* the request. The leader counts from when it grants the lease, which is
after the request *arrived*. So the lease always expires at the holder first. The holder also shortens it by the maximum
drift of both clocks.
"""

from typing import Final

import msgspec

from keycluster.cluster.types import Instant, LogIndex, NodeId, Term

# Limit on outstanding requests. One is sent every L/4 and to each new leader, and is useless after L.
ASKS_MAX: Final = 16
PPM: Final = 1_000_000


def serve_ns(lease_ns: int, drift_ppm: int) -> int:
    """Returns the time for which a holder may use a lease of `lease_ns`: `lease_ns` · (1-r)/(1+r), rounded down.

    r is the maximum clock drift. The worst case is a leader whose clock is fast by r and a holder whose clock is slow
    by r.
    """
    return lease_ns * (PPM - drift_ppm) // (PPM + drift_ppm)


class PendingLease(msgspec.Struct, frozen=True, gc=False):
    """An outstanding lease request. The lease counts from `asked_at`, which is never sent, so no peer can alter it."""

    leader: NodeId
    term: Term
    asked_at: Instant


class HeldLease(msgspec.Struct, frozen=True, gc=False):
    until: Instant
    commit: LogIndex  # The member may serve under this lease only once it has applied this index.


class LeaseHolder:
    """Tracks this member's lease requests and leases. A lease may outlive its leader (see the package's docstring)."""

    def __init__(self, *, lease_ns: int, drift_ppm: int) -> None:
        self._serve_ns = serve_ns(lease_ns, drift_ppm)
        self._asks: dict[bytes, PendingLease] = {}  # Outstanding requests by nonce, oldest first.
        self._serve_until: Instant | None = None  # The latest expiry of a lease whose commit index is applied.
        self._waiting: list[HeldLease] = []  # Leases whose commit index this member hasn't applied yet.

    def asks(self, nonce: bytes, *, leader: NodeId, term: Term, now: Instant) -> None:
        """Records a request that is about to be sent. `now` must be read before sending."""
        self._asks = {n: a for n, a in self._asks.items() if a.asked_at + self._serve_ns > now}
        while len(self._asks) >= ASKS_MAX:
            del self._asks[next(iter(self._asks))]
        self._asks[nonce] = PendingLease(leader, term, now)

    def take(self, nonce: bytes, *, sender: NodeId, term: Term, current_term: Term, commit: LogIndex) -> bool:
        """Accepts the lease that a response grants.

        Returns False if the response matches no outstanding request of the current term, because it is late, duplicated
        or from another sender.
        """
        ask = self._asks.get(nonce)
        if ask is None or ask.leader != sender or not ask.term == term == current_term:
            return False
        del self._asks[nonce]
        self._waiting.append(HeldLease(Instant(ask.asked_at + self._serve_ns), commit))
        return True

    def applied_to(self, applied: LogIndex) -> None:
        """Records this member's applied index, which makes leases with a commit index up to `applied` usable.

        An older lease stays usable while a newer one still waits. The leader counts this member without a break, so in
        between it acknowledges nothing that this member hasn't applied.
        """
        for lease in self._waiting:
            if lease.commit <= applied and (self._serve_until is None or lease.until > self._serve_until):
                self._serve_until = lease.until
        self._waiting = [lease for lease in self._waiting if lease.commit > applied]

    def may_serve(self, now: Instant) -> bool:
        """Whether this member may serve at `now` (L3).

        Read `now` after the request arrived. With a clock value from before a pause, only False is reliable.
        """
        return self._serve_until is not None and now < self._serve_until

    @property
    def serve_until(self) -> Instant | None:
        """The expiry of the usable lease, possibly in the past. None if there was none since the start or `drop`."""
        return self._serve_until

    def drop(self) -> None:
        """Drops all leases, because this member has become leader (L4).

        Outstanding requests are dropped too, so that a late response can't bring a lease back: the next leader won't
        count this member as a holder (L6).
        """
        self._asks.clear()
        self._waiting.clear()
        self._serve_until = None
