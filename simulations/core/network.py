"""Connectivity and delays between machines. Probabilities are per frame, and delays are in nanoseconds.

A frame holds the messages from one machine to another that result from one input. It takes `delay_ns_min` plus up to
`delay_ns_spread`, so frames can be reordered.

Link conditions, cuts and clogs each carry the number of the fault that started them, and a callback `then`, which is
called when they first affect a frame.
"""

import random
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from enum import Enum

from keycluster.cluster.types import NodeId

Link = tuple[NodeId, NodeId]
"""A (sender, receiver) pair. Each direction is a separate link."""
Then = Callable[[], None]


def nothing() -> None:
    """A callback that does nothing."""


class Effect(Enum):
    """The effect of link conditions on a frame."""

    LOST = "lost"
    DOUBLED = "doubled"
    DELAYED = "delayed"  # The frame took longer than is possible without a fault.
    OVERTAKEN = "overtaken"  # A delayed frame was overtaken by one that was sent later on the same link.


@dataclass(frozen=True, slots=True)
class LinkConditions:
    loss: float = 0.0
    duplicate: float = 0.0
    slow_chance: float = 0.0  # Chance of a delay up to `slow_ns_max`.
    slow_ns_max: int = 0


@dataclass(frozen=True, slots=True)
class _Awaited:
    """Link conditions that haven't affected any frame yet."""

    conditions: LinkConditions
    effect: Effect
    then: Then


@dataclass(slots=True)
class Network:
    delay_ns_min: int = 200_000
    delay_ns_spread: int = 800_000
    slow_chance: float = 0.0  # This and the next three are the worst values of all active `LinkConditions`.
    slow_ns_max: int = 0
    loss: float = 0.0
    duplicate: float = 0.0
    cut: set[Link] = field(default_factory=set)
    clogged: set[Link] = field(default_factory=set)  # Frames on these links are held until the clog ends.
    last_disturbed_arrival: int = 0  # The time by which all frames that were sent under link conditions have arrived.
    _cuts: dict[int, frozenset[Link]] = field(default_factory=dict)
    _clogs: dict[int, frozenset[Link]] = field(default_factory=dict)
    _conditions: dict[int, LinkConditions] = field(default_factory=dict)
    _late: dict[Link, int] = field(default_factory=dict)  # The latest known arrival time of a delayed frame.
    _unfelt_conditions: dict[int, _Awaited] = field(default_factory=dict)
    _unfelt_cuts: dict[int, Then] = field(default_factory=dict)
    _unfelt_clogs: dict[int, Then] = field(default_factory=dict)

    def delays(self, rng: random.Random, link: Link, t: int) -> list[int]:
        """Returns the delays of a frame sent at `t`, one for each copy that arrives."""
        if rng.random() < self.loss:
            self.had(Effect.LOST)
            return []
        copies = 2 if rng.random() < self.duplicate else 1
        delays = [self._delay(rng) for _ in range(copies)]
        self.last_disturbed_arrival = max(self.last_disturbed_arrival, t + max(delays))
        if self._unfelt_conditions:
            self._look_at(delays, link, t)
        return delays

    def _delay(self, rng: random.Random) -> int:
        if rng.random() < self.slow_chance:
            return int(rng.random() * self.slow_ns_max)
        return self.delay_ns_min + int(rng.random() * self.delay_ns_spread)

    def _look_at(self, delays: list[int], link: Link, t: int) -> None:
        """Records whether a frame with these delivery delays is duplicated or overtakes an earlier frame."""
        if len(delays) > 1:
            self.had(Effect.DOUBLED)
        for delay in delays:
            late = self._late.get(link, 0)
            if t + delay < late:
                self.had(Effect.OVERTAKEN)
            if delay > self.delay_ns_min + self.delay_ns_spread:
                self._late[link] = max(late, t + delay)
                self.had(Effect.DELAYED)

    # Link conditions

    def begin_conditions(self, number: int, conditions: LinkConditions, effect: Effect, then: Then) -> None:
        """Activates link conditions. `then` is called when they first have `effect` on a frame."""
        self._conditions[number] = conditions
        self._unfelt_conditions[number] = _Awaited(conditions, effect, then)
        self._set_conditions()

    def end_conditions(self, number: int) -> None:
        del self._conditions[number]
        self._unfelt_conditions.pop(number, None)
        self._set_conditions()

    def _set_conditions(self) -> None:
        """Sets each parameter to its worst value among the active conditions."""
        present = self._conditions.values()
        self.loss = max((conditions.loss for conditions in present), default=0.0)
        self.duplicate = max((conditions.duplicate for conditions in present), default=0.0)
        self.slow_chance = max((conditions.slow_chance for conditions in present), default=0.0)
        self.slow_ns_max = max((conditions.slow_ns_max for conditions in present), default=0)

    def had(self, effect: Effect) -> None:
        """Records that a frame or client message suffered `effect`. If several faults' link conditions are active, only
        the worst are credited with it."""
        if self._unfelt_conditions:
            for number, awaited in list(self._unfelt_conditions.items()):
                if awaited.effect is effect and self._rules(awaited.conditions, effect):
                    del self._unfelt_conditions[number]
                    awaited.then()

    def _rules(self, conditions: LinkConditions, effect: Effect) -> bool:
        if effect is Effect.LOST:
            return conditions.loss >= self.loss
        if effect is Effect.DOUBLED:
            return conditions.duplicate >= self.duplicate
        return conditions.slow_chance >= self.slow_chance or conditions.slow_ns_max >= self.slow_ns_max

    # Cuts and clogs. They may overlap, so each is ended by its own number.

    def begin_cut(self, number: int, links: Iterable[Link], then: Then = nothing) -> None:
        self._cuts[number] = frozenset(links)
        self._unfelt_cuts[number] = then
        self.cut = set().union(*self._cuts.values())

    def end_cut(self, number: int) -> frozenset[Link]:
        """Ends a cut, and returns the links that are no longer cut."""
        ended = self._cuts.pop(number, frozenset())
        self._unfelt_cuts.pop(number, None)
        self.cut = set().union(*self._cuts.values())
        return ended - self.cut

    def stopped(self, link: Link) -> None:
        """Records that a frame was dropped on a cut link."""
        for number in [number for number in self._unfelt_cuts if link in self._cuts[number]]:
            self._unfelt_cuts.pop(number)()

    def begin_clog(self, number: int, links: Iterable[Link], then: Then = nothing) -> None:
        """Stalls links. Can be called again with the same number to add more links."""
        self._clogs[number] = self._clogs.get(number, frozenset()) | frozenset(links)
        self._unfelt_clogs[number] = then
        self.clogged = set().union(*self._clogs.values())

    def end_clog(self, number: int, link: Link) -> bool:
        """Removes one link from a clog. Returns whether no other clog holds it."""
        rest = self._clogs.pop(number, frozenset()) - {link}
        if rest:
            self._clogs[number] = rest
        else:
            self._unfelt_clogs.pop(number, None)
        self.clogged = set().union(*self._clogs.values())
        return link not in self.clogged

    def held(self, link: Link) -> None:
        """Records that a frame is held on a clogged link."""
        for number in [number for number in self._unfelt_clogs if link in self._clogs[number]]:
            self._unfelt_clogs.pop(number)()

    def heal(self) -> None:
        """Ends all network faults, so that every frame arrives promptly and exactly once."""
        for each in (self._cuts, self._clogs, self._conditions):
            each.clear()
        for unfelt in (self._unfelt_cuts, self._unfelt_clogs, self._unfelt_conditions):
            unfelt.clear()
        self.cut, self.clogged = set(), set()
        self._set_conditions()
