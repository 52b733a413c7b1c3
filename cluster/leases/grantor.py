"""The leader's record of leases: which members may hold one, and which index is settled (L2, L5, L6).

Each leadership has its own `LeaseGrantor`. It tracks two things per member: until when the member must be counted as a
lease holder, and its applied index. The settled index is the highest index that the leader and all counted members have
applied.

Each counted member has a floor: the commit index of the first grant in its current unbroken run of leases, or 0 if it
has been counted since the election. The member held no lease before that grant, and may use the lease only once it has
applied that index, so it never serves older state. The floor therefore counts as applied. Without it, the settled index
would fall whenever a lagging member got a lease.
"""

from collections import deque
from collections.abc import Iterable
from typing import Final

import msgspec

from keycluster.cluster.marks import Mark
from keycluster.cluster.types import Instant, LogIndex, NodeId

_LAGS = Mark("a member that lags gets no lease")

LAG_SAMPLES: Final = 64  # Samples of the leader's applied index per L, used to measure how long a member has lagged.
RETURN_FRACTION: Final = 2  # A member without a lease gets one only if it lags by less than L/2 (`lags_too_far`).


class AssumedHolder(msgspec.Struct, frozen=True, gc=False):
    """A member that holds a lease, or must be assumed to."""

    until: Instant  # Expiry by the leader's clock. By the member's own clock the lease expires earlier.
    floor: LogIndex  # The member never serves state older than this index (see the module's docstring).


class _Hold(msgspec.Struct, frozen=True, gc=False):
    """A cached result of `_compute_hold`: the index that the leader and all lease holders have applied."""

    own_applied: LogIndex
    settled: LogIndex
    until: Instant | None  # Earliest expiry of a lease that holds back the settled index; None if none does.


class LeaseGrantor:
    """Tracks the leases that one leader has granted or must assume, and computes the settled index.

    Initially every member counts as a holder until the election + L, except this leader and the last term's (L6).

    The last term's leader can't hold a lease. It served under its quorum lease, which has expired: otherwise this
    leader couldn't have been elected. It dropped its follower leases when it became leader. It can't have received one
    since, because a grant needs a committed entry of a later term (L2), and this leader's log would have that entry.
    """

    def __init__(
        self,
        *,
        lease_ns: int,
        members: Iterable[NodeId],
        excluded: Iterable[NodeId | None],
        elected_at: Instant,
        applied: LogIndex,
    ) -> None:
        """`members` includes learners and both halves of a joint configuration. `excluded` names this leader and the
        last term's. `applied` is this leader's applied index at its election."""
        self._lease_ns = lease_ns
        until = Instant(elected_at + lease_ns)
        left_out = set(excluded)
        self._counted = {m: AssumedHolder(until, LogIndex(0)) for m in sorted(set(members)) if m not in left_out}
        self._counted_all_until: Instant | None = until  # The earliest lease expiry; None if there are no leases.
        self._applied: dict[NodeId, LogIndex] = {}
        self._held: _Hold | None = None
        self._applied_at_election = applied
        # Samples of this leader's applied index over the last L, oldest first. No write waited here before the
        # election.
        self._progress: deque[tuple[Instant, LogIndex]] = deque([(elected_at, LogIndex(0))])

    def reported(self, member: NodeId, applied: LogIndex) -> None:
        """Records a member's applied index. Reports may be late or duplicated, so the highest one counts."""
        if applied > self._applied.get(member, 0):
            self._applied[member] = applied
            self._held = None

    def advanced(self, own_applied: LogIndex, now: Instant) -> None:
        """Samples this leader's own applied index. Call whenever it may have risen, and at every tick."""
        at, last = self._progress[-1]
        if own_applied > last and now - at >= self._lease_ns // LAG_SAMPLES:
            self._progress.append((now, own_applied))
        while len(self._progress) > 1 and self._progress[1][0] <= now - self._lease_ns:
            self._progress.popleft()

    def lags_too_far(self, member: NodeId, now: Instant) -> bool:
        """Whether the member lags too far behind to get a lease (design.md, rule L2).

        A lease holder lags too far if it is more than one lease period behind the leader. So a member whose apply hangs
        gets no new lease, its last one expires, and writes continue: it delays them once, by two periods at worst.

        Any other member must have caught up further: to within half a period, and to the leader's applied index at its
        election. Otherwise it would stall all writes again with each lease that it gets.
        """
        allowed, needed = self._lease_ns, LogIndex(0)
        if not self.counts(member, now):
            allowed, needed = self._lease_ns // RETURN_FRACTION, self._applied_at_election
        for at, index in self._progress:
            if at > now - allowed:
                break
            needed = max(needed, index)
        lags = self._applied.get(member, LogIndex(0)) < needed
        if lags:
            _LAGS.hit()
        return lags

    def note(self, member: NodeId, *, commit: LogIndex, now: Instant) -> None:
        """Counts the member as a lease holder for one lease duration from `now` (L2).

        Call this before the grant is sent, with a `now` that was read after the request arrived.
        """
        floor = self._counted[member].floor if self.counts(member, now) else commit
        until = Instant(now + self._lease_ns)
        self._counted[member] = AssumedHolder(until, floor)
        if self._counted_all_until is None or until < self._counted_all_until:
            self._counted_all_until = until
        self._held = None

    def counts(self, member: NodeId, now: Instant) -> bool:
        """Whether the member must be assumed to hold a lease. A stale `now` errs only towards True, which is safe."""
        return self.counted_until(member, now) is not None

    def counted_until(self, member: NodeId, now: Instant) -> Instant | None:
        """Returns the expiry of the member's lease, or None if it has no unexpired lease."""
        counted = self._counted.get(member)
        return counted.until if counted is not None and counted.until > now else None

    def settled(self, own_applied: LogIndex, now: Instant) -> LogIndex:
        """The highest index that this leader and every possible lease holder have applied (L5)."""
        return self._hold(own_applied, now).settled

    def next_end(self, own_applied: LogIndex, now: Instant) -> Instant | None:
        """Returns the earliest lease expiry among the lagging members that delay `settled`, or None if none does."""
        return self._hold(own_applied, now).until

    def _hold(self, own_applied: LogIndex, now: Instant) -> _Hold:
        """Returns the index that all lease holders have applied, cached until a lease or an applied index changes."""
        if self._counted_all_until is not None and now >= self._counted_all_until:
            self._counted = {m: c for m, c in self._counted.items() if c.until > now}
            self._counted_all_until = min((c.until for c in self._counted.values()), default=None)
            self._held = None
        held = self._held
        if held is None or held.own_applied != own_applied:
            held = self._held = self._compute_hold(own_applied)
        return held

    def _compute_hold(self, own_applied: LogIndex) -> _Hold:
        settled, until = own_applied, None
        for member, counted in self._counted.items():
            floor = self._applied.get(member, counted.floor)
            floor = max(floor, counted.floor)
            if floor < own_applied:
                settled = min(settled, floor)
                if until is None or counted.until < until:
                    until = counted.until
        return _Hold(own_applied, settled, until)

    def holders(self, now: Instant) -> list[NodeId]:
        """Returns the members that may hold a lease, sorted, for status output."""
        return sorted(m for m, c in self._counted.items() if c.until > now)

    def applied_at(self, member: NodeId) -> LogIndex:
        """The highest applied index the member has reported to this leader; 0 before the first report."""
        return self._applied.get(member, LogIndex(0))
