"""The bytes in flight between the ends of a stream: segments, retransmissions and timeouts. sim_stream.py has the
rules.

Without bad link conditions, a send costs one entry in the wire's heap and no task.
"""

from collections import deque

from keycluster.cluster.types import MILLISECOND, SECOND
from keycluster.node.common.system.network import PEER_UNANSWERED_SECONDS
from keycluster.simulations.region.environment.links import RETRANSMISSION_NS, Effect, Link, Links
from keycluster.simulations.region.environment.sim_stream import RESET_LOSES_CHANCE, SimStream

RETRANSMISSION_NS_MAX = 120 * SECOND
"""Linux's maximum retransmission timeout, as RFC 6298, 2.5 allows."""

UNANSWERED_NS = PEER_UNANSWERED_SECONDS * SECOND
KEEPALIVE_INTERVAL_NS = 1 * SECOND
"""The time after an unanswered keepalive probe at which an idle stream breaks, as in node/common/system/streams.py
(TCP_KEEPINTVL)."""

PIECE_NS_MAX = 2 * MILLISECOND

_END = b""


class Pipe:
    """One direction of a connection, holding the data that was sent and not yet read."""

    __slots__ = ("_backoff_ns", "_dropped", "_flight", "_last_at", "_links", "_orphaned", "_retrying", "_stalled",
                 "_unacked_since", "_wire",
                 "back", "link", "receiver", "sender", "unanswered_ns", "unread")  # fmt: skip

    def __init__(self, links: Links, sender: SimStream, receiver: SimStream, unanswered_ns: int | None) -> None:
        self.link: Link = links.link(sender.name, receiver.name)
        self.back: Link = self.link.back
        self.sender = sender
        self.receiver = receiver
        self.unanswered_ns = unanswered_ns
        self.unread = 0
        self._links = links
        self._wire = links.wire
        self._flight: deque[tuple[int, bytes | None]] = deque()  # Arrival time, and data, EOF or a reset (None).
        self._last_at = 0
        self._stalled = False  # Whether the first segment in flight is stuck. All others wait behind it.
        self._retrying = False
        self._backoff_ns = 0
        self._unacked_since: int | None = None
        self._dropped = False
        self._orphaned = False

    @property
    def under_way(self) -> bool:
        """Whether any segment is still in flight."""
        return bool(self._flight)

    def send(self, content: bytes) -> None:
        if self._links.tap is not None:
            self._links.tap(self.link.source, self.link.target, content)
        self.unread += len(content)
        self._put(content)

    def finish(self) -> None:
        """Sends EOF after all data sent so far."""
        self._put(_END)

    def reset(self) -> None:
        """Sends a reset. Data in flight may be lost."""
        if self.link.rng.random() < RESET_LOSES_CHANCE:
            self._flight.clear()
        self._put(None)

    def drop(self) -> None:
        """Discards the data in flight, because it will never be retransmitted."""
        self._dropped = True
        self._flight.clear()

    def orphan(self) -> None:
        """Handles the death of the sender's machine. Data in flight may still arrive, but nothing is retransmitted."""
        self._orphaned = True
        if self._stalled or self.link.rng.random() < RESET_LOSES_CHANCE:
            self.drop()

    def was_read(self, count: int) -> None:
        self.unread -= count
        self.sender.made_room()

    def release(self) -> None:
        """Resumes delivery after a clog has ended."""
        if self._stalled and not self.link.blocked:
            self._stalled = False
            if not self.back.blocked:
                self._unacked_since = None
            self._deliver()

    def _put(self, item: bytes | None) -> None:
        if self._dropped:
            return
        at = self._wire.now_ns + self.link.delay_ns()
        if self._flight and at <= self._last_at:
            self._flight.append((self._last_at, item))  # A stream's segments stay in order.
            return
        self._last_at = at
        self.link.sent(self, at)
        self._flight.append((at, item))
        self._wire.at(at, self._arrive)

    def _arrive(self) -> None:
        if self._stalled or not self._flight:
            return
        if self.link.blocked:
            self._stall()
        else:
            self._deliver()

    def _deliver(self) -> None:
        receiver, flight, now = self.receiver, self._flight, self._wire.now_ns
        receiver.heard_ns = now
        while flight and flight[0][0] <= now:
            if receiver.gone:
                self._find_nobody()
                return
            item = flight.popleft()[1]
            if item is None:
                receiver.break_off("reset by the other side")
            elif item == _END:
                receiver.take_end()
            elif self.link.pieces and len(item) > 1 and self.link.rng.random() < self.link.pieces:
                receiver.take(self._break_piece(item))
            else:
                receiver.take(item)
        if self.back.blocked:
            self._links.felt(self.back.blocked_by, self.back)
            self._await_acknowledgement()

    def _break_piece(self, item: bytes) -> bytes:
        """Splits off a part that arrives now. The rest arrives later."""
        rng = self.link.rng
        size = rng.randrange(1, len(item))
        at = self._wire.now_ns + int(rng.random() * PIECE_NS_MAX)
        self._flight.appendleft((at, item[size:]))
        self._last_at = max(self._last_at, at)
        self._wire.at(at, self._arrive)
        self._links.counts[Effect.PIECES] += 1
        return item[:size]

    def _find_nobody(self) -> None:
        if self.sender.gone:
            self.drop()
        elif self.back.blocked:
            self._stalled = True
            self._await_acknowledgement()
        else:
            self.drop()
            self._wire.after(self.back.delay_ns(), self.sender.break_off, "reset by the other side")

    def _stall(self) -> None:
        self._stalled = True
        if self.link.clogged and not self.link.cut:
            self.link.held[self] = None
        self._links.tell(self.link.blocked_by, self.link)
        self._await_acknowledgement()

    def _await_acknowledgement(self) -> None:
        if self._orphaned:
            self.drop()
            return
        if self._unacked_since is None:
            self._unacked_since = self._wire.now_ns
            if self.unanswered_ns is not None:
                self._wire.after(self.unanswered_ns, self._give_up, self._wire.now_ns)
        if not self._retrying:
            self._retrying = True
            self._backoff_ns = RETRANSMISSION_NS
            self._wire.after(self._backoff_ns, self._retry)

    def _retry(self) -> None:
        if self._dropped:
            return
        if not self.link.blocked:
            self.link.held.pop(self, None)
            if self._stalled:
                self._stalled = False
                self._deliver()
            if not self.back.blocked:
                self._unacked_since = None
                self._retrying = False
                return
        else:
            self._links.felt(self.link.blocked_by, self.link)  # Report it again, since new faults may have begun.
        self._backoff_ns = min(2 * self._backoff_ns, RETRANSMISSION_NS_MAX)
        self._wire.after(self._backoff_ns, self._retry)

    def _give_up(self, since: int) -> None:
        if self._unacked_since == since and not self._dropped:
            self._links.counts[Effect.TIMED_OUT] += 1
            self.sender.break_off("the other side acknowledges nothing")


class Connection:
    """The two ends of a connection, `dialler` and `listener`. `Links` notifies it of changes to its links."""

    __slots__ = ("_links", "_unanswered_ns", "dialler", "listener", "names")

    def __init__(
        self, links: Links, *, dialler: tuple[str, str], listener: tuple[str, str], between_nodes: bool
    ) -> None:
        """`dialler` and `listener` are each a pair of name and address."""
        self._links = links
        self._unanswered_ns = UNANSWERED_NS if between_nodes else None
        self.names = (dialler[0], listener[0])
        self.dialler = SimStream(dialler[0], self.end_gone, listener[1])
        self.listener = SimStream(listener[0], self.end_gone, dialler[1])
        there = Pipe(links, self.dialler, self.listener, self._unanswered_ns)
        back = Pipe(links, self.listener, self.dialler, self._unanswered_ns)
        self.dialler.outgoing, self.dialler.incoming = there, back
        self.listener.outgoing, self.listener.incoming = back, there
        links.add(self)

    def reset(self) -> None:
        """Sends a reset to both ends, which break when it arrives."""
        for end in (self.dialler, self.listener):
            self._links.wire.after(end.incoming.link.delay_ns(), end.break_off, "reset by a third")

    def lose(self, name: str, *, silently: bool) -> None:
        """Handles the death of the named process."""
        for end in (self.dialler, self.listener):
            if end.name == name:
                end.die(silently=silently)

    def end_gone(self) -> None:
        """Handles the disappearance of one end."""
        if self.dialler.gone and self.listener.gone:
            self._links.forget(self)
        else:
            self.round_trip_blocked()

    def round_trip_blocked(self) -> None:
        """Starts keepalive timers because acknowledgements can't arrive. Streams between nodes detect this even when
        idle."""
        if self._unanswered_ns is not None:
            for end in (self.dialler, self.listener):
                self._links.wire.after(self._unanswered_ns, self._ask_for_life, end)

    def _ask_for_life(self, end: SimStream) -> None:
        """Sends a keepalive probe if nothing has been heard for long enough."""
        if end.gone:
            return
        wire, link = self._links.wire, end.outgoing.link
        other = self.listener if end is self.dialler else self.dialler
        if not (link.blocked or link.back.blocked):
            if other.gone and not end.ended and not end.incoming.under_way:
                end.break_off("reset by the other side")
            return
        heard_ns = self._heard_ns(end)
        if heard_ns + UNANSWERED_NS <= wire.now_ns:
            wire.after(KEEPALIVE_INTERVAL_NS, self._give_up, end, heard_ns)
        else:
            wire.at(heard_ns + UNANSWERED_NS, self._ask_for_life, end)

    @staticmethod
    def _heard_ns(end: SimStream) -> int:
        """Returns when something last arrived or could have arrived, since acknowledgements aren't simulated."""
        there = end.outgoing.link
        return max(end.heard_ns, min(link.blocked_ns for link in (there, there.back) if link.blocked))

    def _give_up(self, end: SimStream, heard_ns: int) -> None:
        link = end.outgoing.link
        if not (link.blocked or link.back.blocked):
            self._ask_for_life(end)  # This probe gets through, and may find that the other side has died.
        elif not end.gone and self._heard_ns(end) == heard_ns:
            self._links.counts[Effect.TIMED_OUT] += 1
            end.break_off("the other side gives no sign of life")
