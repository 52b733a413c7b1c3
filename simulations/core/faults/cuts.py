"""Cuts sets of links, each for its own duration. A link in several sets is restored when all of those cuts have
ended."""

from collections.abc import Callable, Iterable
from functools import partial
from typing import NewType

from keycluster.simulations.core.faults import links
from keycluster.simulations.core.network import Link, Then
from keycluster.simulations.core.world import World
from keycluster.simulations.trace import EventKind

Cut = NewType("Cut", int)
Later = Callable[[int, Callable[[], None]], None]
"""Schedules a function to be called after a delay in nanoseconds, unless the fault phase has ended by then."""


class Cuts:
    def __init__(self, world: World, later: Later) -> None:
        self._world = world
        self._later = later
        self._count = 0
        self._texts: dict[Cut, str] = {}

    def begin(self, cut: Iterable[Link], ns: int, then: Then) -> Cut:
        """Cuts the links for `ns`. `then` is called when the cut first drops a frame."""
        self._count += 1
        number = Cut(self._count)
        self._texts[number] = links.describe(cut)
        self._world.network.begin_cut(number, cut, then)
        self._world.trace.note(self._world.t, "network", EventKind.CUT, self._texts[number])
        self._later(ns, partial(self.end, number))
        return number

    def end(self, number: Cut) -> None:
        """Ends the cut now, if it hasn't ended already."""
        text = self._texts.pop(number, None)
        if text is None:
            return
        for sender, receiver in sorted(self._world.network.end_cut(number)):
            self._world.machines[receiver].greeted.pop(sender, None)  # A new stream begins with a hello.
        self._world.trace.note(self._world.t, "network", EventKind.HEALED, text)
