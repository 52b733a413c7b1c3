"""Combines overlapping faults on links. A link works again when the last fault on it has ended.

Each fault has a number and a callback `then`, which is called when the fault first affects a segment or a SYN.
"""

from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace

from keycluster.simulations.region.environment.links import FAIR, Effect, Link, LinkConditions, Links

LinkName = tuple[str, str]
"""Sender and receiver."""
Then = Callable[[], object]


@dataclass(frozen=True, slots=True)
class _PendingEffect:
    """A fault that has had no effect yet."""

    effect: Effect
    what: LinkConditions | frozenset[LinkName]
    then: Then


@dataclass
class LinkFaults:
    """Tracks the active link faults of one run."""

    links: Links
    _cuts: Counter[LinkName] = field(default_factory=Counter)
    _cut_by: dict[int, tuple[LinkName, ...]] = field(default_factory=dict)
    _clogs: Counter[LinkName] = field(default_factory=Counter)
    _conditions: dict[int, LinkConditions] = field(default_factory=dict)
    _now: LinkConditions = FAIR
    _unfelt: dict[int, _PendingEffect] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.links.felt = self._felt

    def cut(self, number: int, links: Iterable[LinkName], then: Then) -> None:
        self._cut_by[number] = tuple(links)
        for link in self._cut_by[number]:
            self._cuts[link] += 1
            if self._cuts[link] == 1:
                self.links.cut(*link)
        self._unfelt[number] = _PendingEffect(Effect.CUT, frozenset(self._cut_by[number]), then)

    def heal(self, number: int) -> None:
        self._unfelt.pop(number, None)
        for link in self._cut_by.pop(number):
            self._cuts[link] -= 1
            if not self._cuts[link]:
                self.links.heal(*link)

    def clog(self, number: int, link: LinkName, then: Then) -> None:
        """Adds a link to the clog with this fault number."""
        self._clogs[link] += 1
        if self._clogs[link] == 1:
            self.links.clog(*link)
        self._unfelt[number] = _PendingEffect(Effect.CLOGGED, self._unfelt_links(number) | {link}, then)

    def unclog(self, number: int, link: LinkName) -> None:
        if number in self._unfelt:
            self._unfelt[number] = replace(self._unfelt[number], what=self._unfelt_links(number) - {link})
        self._clogs[link] -= 1
        if not self._clogs[link]:
            self.links.unclog(*link)

    def begin_conditions(self, number: int, conditions: LinkConditions, effect: Effect, then: Then) -> None:
        """Activates link conditions. `then` is called when they first have `effect` on a segment."""
        self._conditions[number] = conditions
        self._unfelt[number] = _PendingEffect(effect, conditions, then)
        self._set_conditions()

    def end_conditions(self, number: int) -> None:
        self._unfelt.pop(number, None)
        del self._conditions[number]
        self._set_conditions()

    def _set_conditions(self) -> None:
        """Sets each parameter to its worst value among the active conditions."""
        conditions = FAIR
        for one in self._conditions.values():
            conditions = LinkConditions(
                loss=max(conditions.loss, one.loss),
                delay=max(conditions.delay, one.delay),
                delay_ns_max=max(conditions.delay_ns_max, one.delay_ns_max),
                reorder=max(conditions.reorder, one.reorder),
                reorder_ns_max=max(conditions.reorder_ns_max, one.reorder_ns_max),
                pieces=max(conditions.pieces, one.pieces),
            )
        self._now = conditions
        self.links.set_conditions(conditions)

    def _unfelt_links(self, number: int) -> frozenset[LinkName]:
        unfelt = self._unfelt.get(number)
        return unfelt.what if unfelt is not None and isinstance(unfelt.what, frozenset) else frozenset()

    def _felt(self, effect: Effect, link: Link) -> None:
        """Attributes an effect on a link to the faults that caused it, except those masked by a worse one."""
        name = (link.source, link.target)
        for number, unfelt in list(self._unfelt.items()):
            if unfelt.effect is not effect:
                continue
            if isinstance(unfelt.what, LinkConditions):
                has_part = _rules(unfelt.what, effect, self._now)
            else:  # A machine that is down would have got nothing anyway.
                has_part = name in unfelt.what and not link.target_down
            if has_part:
                del self._unfelt[number]
                unfelt.then()


def _rules(conditions: LinkConditions, effect: Effect, now: LinkConditions) -> bool:
    """Whether `conditions` are at least as likely or severe for `effect` as `now`, the combined conditions of all
    active faults."""
    match effect:
        case Effect.LOST:
            return conditions.loss >= now.loss
        case Effect.DELAYED:
            return conditions.delay >= now.delay or conditions.delay_ns_max >= now.delay_ns_max
        case _:
            return conditions.reorder >= now.reorder or conditions.reorder_ns_max >= now.reorder_ns_max
