"""The simulated links between machines, one per direction, with the latency, loss, cuts and clogs that the nemesis
sets.

A link carries the segments of all streams from one name to another. Streams behave like TCP, so loss appears as a
retransmission delay. A *cut* link drops everything, including acknowledgements for the other direction. A *clogged*
link holds everything until it is unclogged. Whether a segment gets through is decided at its arrival time.

Names identify nodes and clients. Names in the same group (an AZ) have lower latency between them.
"""

import random
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Protocol

from keycluster.cluster.types import MILLISECOND
from keycluster.simulations.region.environment.wire import Wire

MICROSECOND = 1_000

LATENCY_NEAR_NS = (100 * MICROSECOND, 300 * MICROSECOND)
"""The range of the one-way latency within a group."""
LATENCY_FAR_NS = (300 * MICROSECOND, 900 * MICROSECOND)
"""The range of the one-way latency between groups. The round trip between AZs of a region takes about a millisecond."""
LATENCY_REGIONS_NS = (20 * MILLISECOND, 40 * MILLISECOND)
"""The range of the one-way latency between regions."""

RETRANSMISSION_NS = 200 * MILLISECOND
"""Linux's minimum retransmission timeout (TCP_RTO_MIN). It doubles each time (RFC 6298, 5.5)."""

LOST_AT_ONCE_MAX = 3
"""The most random losses of one segment. They add up to 1.4 s, less than the timeout of a stream between nodes."""

UNCLOG_NS_MAX = 2 * MILLISECOND


class Effect(StrEnum):
    """The effects that links can have on segments and connections."""

    LOST = "lost"
    DELAYED = "delayed"
    REORDERED = "reordered"  # Held back, so that others may overtake it.
    OVERTAKEN = "overtaken"  # A held-back segment was overtaken by one of another stream.
    CUT = "cut"  # Dropped by a cut, or because the target machine is down.
    CLOGGED = "clogged"
    RESET = "reset"
    TIMED_OUT = "timed out"
    PIECES = "pieces"


class LinkUser(Protocol):
    """One direction of a connection (`Pipe`), as its link sees it."""

    def release(self) -> None: ...


class LinkedConnection(Protocol):
    """A connection, as the links between its two ends see it."""

    names: tuple[str, str]

    def reset(self) -> None: ...
    def lose(self, name: str, *, silently: bool) -> None: ...
    def round_trip_blocked(self) -> None: ...


@dataclass(frozen=True, slots=True)
class LinkConditions:
    """The impairments of a link. Probabilities are per segment."""

    loss: float = 0.0
    """Chance that a segment is lost. It is resent after the retransmission timeout."""
    delay: float = 0.0
    """Chance that a segment is delayed by up to `delay_ns_max`."""
    delay_ns_max: int = 300 * MILLISECOND
    reorder: float = 0.0
    """Chance that a segment is delayed by up to `reorder_ns_max`, so that segments of other streams overtake it."""
    reorder_ns_max: int = 5 * MILLISECOND
    pieces: float = 0.002
    """Chance that a segment arrives in two pieces. Readers must not assume that one read returns one frame."""


FAIR = LinkConditions()


@dataclass(slots=True, eq=False)
class Link:
    """A one-way link from one machine to another."""

    source: str
    target: str
    rng: random.Random
    links: Links = field(repr=False)
    back: Link = field(init=False, repr=False)
    """The other direction."""
    latency_ns: int = LATENCY_FAR_NS[0]
    spread_ns: int = LATENCY_FAR_NS[1] - LATENCY_FAR_NS[0]
    conditions: LinkConditions = FAIR
    pieces: float = FAIR.pieces
    cut: bool = False
    clogged: bool = False
    target_down: bool = False
    blocked: bool = False
    """Whether nothing gets through, because the link is cut or clogged or its target is down."""
    blocked_ns: int = 0
    """The time at which the link became blocked, if it is."""
    held: dict[LinkUser, None] = field(default_factory=dict)
    """Pipes that wait for the end of the clog."""
    held_back: bool = False
    """Whether the newest segment was held back, so that others may overtake it."""

    def delay_ns(self) -> int:
        """Draws the delay of the next segment."""
        delay = self.latency_ns + int(self.rng.random() * self.spread_ns)
        if self.conditions is FAIR:
            return delay
        return delay + self._bad_conditions_ns(self.conditions)

    def _bad_conditions_ns(self, conditions: LinkConditions) -> int:
        rng, extra, self.held_back = self.rng, 0, False
        if conditions.loss and rng.random() < conditions.loss:
            times = 1
            while times < LOST_AT_ONCE_MAX and rng.random() < conditions.loss:
                times += 1
            self.links.tell(Effect.LOST, self, times)
            extra += RETRANSMISSION_NS * (2**times - 1)
        if conditions.delay and rng.random() < conditions.delay:
            self.links.tell(Effect.DELAYED, self)
            extra += int(rng.random() * conditions.delay_ns_max)
        if conditions.reorder and rng.random() < conditions.reorder:
            self.links.tell(Effect.REORDERED, self)
            self.held_back = True
            extra += int(rng.random() * conditions.reorder_ns_max)
        return extra

    def sent(self, stream: LinkUser, at_ns: int) -> None:
        """Records a segment that was sent and will arrive at `at_ns`."""
        if self.conditions is not FAIR:
            self.links.sent(self, stream, at_ns)

    @property
    def blocked_by(self) -> Effect:
        """The reason why the link is blocked, if it is."""
        return Effect.CLOGGED if self.clogged and not self.cut else Effect.CUT

    def update(self, now_ns: int) -> bool:
        """Recomputes `blocked`, and returns whether the link has just become blocked."""
        was = self.blocked
        self.blocked = self.cut or self.clogged or self.target_down
        anew = self.blocked and not was
        if anew:
            self.blocked_ns = now_ns
        return anew


class Links:
    """All links of a simulation. `counts` counts each kind of effect."""

    def __init__(self, wire: Wire, rng: random.Random) -> None:
        self.wire = wire
        self.rng = rng
        self.counts: Counter[str] = Counter()
        self.tap: Callable[[str, str, bytes], object] | None = None
        """Called with sender, receiver and bytes of everything that is sent, whether it arrives or not."""
        self.felt: Callable[[Effect, Link], object] = _no_matter
        """Called when a link loses, delays or otherwise affects traffic, and again while the effect lasts."""
        self._late: tuple[LinkUser | None, int] = (
            None,
            0,
        )  # The stream and arrival time of the last segment that was held back.
        self._links: dict[tuple[str, str], Link] = {}
        self._groups: dict[str, str] = {}
        self._regions: dict[str, str] = {}
        self._conditions = FAIR
        self._down: dict[str, None] = {}
        self._connections: dict[tuple[str, str], dict[LinkedConnection, None]] = {}

    # Called by the nemesis

    def place(self, name: str, group: str, *, region: str = "") -> None:
        """Puts a name into a group (AZ). A name without a group is far from all others. A name without a region is in
        every region."""
        self._groups[name], self._regions[name] = group, region
        for link in self._links.values():
            self._measure(link)

    def cut(self, source: str, target: str) -> None:
        """Stops everything from `source` to `target` until `heal`. The other direction is another link."""
        link = self.link(source, target)
        link.cut = True
        self._blocked_anew(link)

    def heal(self, source: str, target: str) -> None:
        """Ends a cut. Data sent in the meantime arrives with the next retransmission, unless the sender has given
        up."""
        link = self.link(source, target)
        link.cut = False
        link.update(self.wire.now_ns)

    def clog(self, source: str, target: str) -> None:
        """Holds everything sent from `source` to `target` until `unclog`."""
        link = self.link(source, target)
        link.clogged = True
        self._blocked_anew(link)

    def unclog(self, source: str, target: str) -> None:
        """Releases the held segments: in order within each stream, and in random order across streams."""
        link = self.link(source, target)
        link.clogged = False
        link.update(self.wire.now_ns)
        held, link.held = link.held, {}
        for pipe in held:
            self.wire.after(int(link.rng.random() * UNCLOG_NS_MAX), pipe.release)

    def heal_all(self) -> None:
        """Ends all cuts and clogs, and resets the link conditions."""
        self.set_conditions(FAIR)
        for source, target in list(self._links):
            self.heal(source, target)
            self.unclog(source, target)

    def set_conditions(self, conditions: LinkConditions) -> None:
        """Sets the conditions of all links, including those used later."""
        self._conditions = conditions
        for link in self._links.values():
            link.conditions, link.pieces = conditions, conditions.pieces

    def reset(self, one: str, other: str) -> int:
        """Resets all connections between two names, like a firewall that lost its state. Returns their number."""
        connections = list(self._between(one, other))
        for connection in connections:
            self.counts[Effect.RESET] += 1
            connection.reset()
        return len(connections)

    def down(self, name: str, *, machine: bool = False) -> None:
        """Simulates the death of the named process, or of its whole machine.

        The operating system closes a dead process's streams, so its sent data arrives followed by EOF, or there is a
        reset. A dead machine's streams just fall silent, and nothing reaches it until `up`. After that, segments for
        streams that no longer exist get a reset.
        """
        if machine:
            self._down[name] = None
            self._set_down(name)
        for pair, connections in list(self._connections.items()):
            if name in pair:
                for connection in list(connections):
                    connection.lose(name, silently=machine)

    def up(self, name: str) -> None:
        """Marks the machine as running again."""
        if name in self._down:
            del self._down[name]
            self._set_down(name)

    def tell(self, effect: Effect, link: Link, times: int = 1) -> None:
        """Counts the effect and reports it to the `felt` callback."""
        self.counts[effect] += times
        self.felt(effect, link)

    def sent(self, link: Link, stream: LinkUser, at_ns: int) -> None:
        """Detects reordering. Called under bad link conditions for each segment, with its arrival time."""
        late_stream, late_ns = self._late
        if at_ns < late_ns and stream is not late_stream:
            self.tell(Effect.OVERTAKEN, link)
        elif at_ns > late_ns and link.held_back:
            self._late = stream, at_ns

    # Called by streams

    def link(self, source: str, target: str) -> Link:
        """Returns the link from `source` to `target`, creating it if necessary."""
        link = self._links.get((source, target))
        return link if link is not None else self._new_link(source, target)

    def carry[*Args](
        self,
        link: Link,
        callback: Callable[[*Args], object],
        *args: *Args,
        retry_ns: int = RETRANSMISSION_NS,
        wanted: Callable[[], bool],
    ) -> None:
        """Runs `callback(*args)` once a handshake message gets through. Retransmits it while `wanted` returns True."""

        def arrive(next_retry_ns: int) -> None:
            if not wanted():
                return
            if link.blocked:
                self.tell(link.blocked_by, link)
                self.wire.after(next_retry_ns, arrive, 2 * next_retry_ns)
            else:
                callback(*args)

        self.wire.after(link.delay_ns(), arrive, retry_ns)

    def add(self, connection: LinkedConnection) -> None:
        """Registers a connection to be notified of changes to its links."""
        self._connections.setdefault(connection.names, {})[connection] = None

    def forget(self, connection: LinkedConnection) -> None:
        """Unregisters a connection whose ends are both gone."""
        self._connections[connection.names].pop(connection, None)

    def _between(self, one: str, other: str) -> dict[LinkedConnection, None]:
        return {**self._connections.get((one, other), {}), **self._connections.get((other, one), {})}

    def _new_link(self, source: str, target: str) -> Link:
        pair = [
            Link(a, b, random.Random(self.rng.getrandbits(64)), self) for a, b in ((source, target), (target, source))
        ]
        pair[0].back, pair[1].back = pair[1], pair[0]
        for link in pair:
            link.conditions, link.pieces = self._conditions, self._conditions.pieces
            link.target_down = link.target in self._down
            link.update(self.wire.now_ns)
            self._measure(link)
            self._links[link.source, link.target] = link
        return self._links[source, target]

    def _measure(self, link: Link) -> None:
        group = self._groups.get(link.source)
        near = group is not None and group == self._groups.get(link.target)
        shortest, longest = LATENCY_NEAR_NS if near else LATENCY_FAR_NS
        source, target = self._regions.get(link.source), self._regions.get(link.target)
        if source and target and source != target:
            shortest, longest = LATENCY_REGIONS_NS
        link.latency_ns, link.spread_ns = shortest, longest - shortest

    def _set_down(self, name: str) -> None:
        for link in self._links.values():
            if link.target == name:
                link.target_down = name in self._down
                link.update(self.wire.now_ns)

    def _blocked_anew(self, link: Link) -> None:
        if link.update(self.wire.now_ns):
            for connection in self._between(link.source, link.target):
                connection.round_trip_blocked()


def _no_matter(_effect: Effect, _link: Link) -> None:
    pass
