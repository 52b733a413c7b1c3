"""A linearizability checker: could the calls have happened one at a time, each at some moment between start and end?

The search is Wing and Gong's (1993) with Lowe's memoisation ("Testing for linearizability", 2017), as in Porcupine. It
picks a call that began before any remaining call ended, applies it to the model and continues. If no call fits, it
backtracks. A *place* is the set of calls linearized so far and the resulting state. No place is searched twice.

Six optimisations shorten the search without changing its result:

- A read that fits is linearized immediately, because any valid order that has it later stays valid. This doesn't hold
  for a write that happens to be a no-op here, which may be needed after another write.
- A call of unknown outcome may take effect at any time after its start, or never. It is therefore optional, and is
  tried only where it changes the state. (If it is known to have been applied, it is required like any other.)
- Identical unknown calls are tried in the order in which they began, because swapping them keeps an order valid.
- An unknown call is not tried directly before another unknown call that erases its effect.
- If two places differ only in that one has used more unknown calls, that one is skipped. Everything that can follow it
  can also follow the other.
- Writes are tried in the order in which the nodes applied them (`Call.place`), if that is known. Most linearizable
  histories are valid in this order, which is found without backtracking.

A history is split into partitions (one per key or alias) that are checked separately. A history is linearizable if and
only if it is linearizable for each object (Herlihy and Wing, 1990, "locality").
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from operator import le
from typing import Final, NamedTuple, Protocol

from keycluster.simulations.checkers.history import NEVER, Call, OutcomeKind

STEPS_MAX: Final = 200_000
"""The most model steps for one partition before the search gives up. This takes about a second."""


class Model[S](Protocol):
    """The sequential specification of an object. States are immutable, hashable values."""

    initial: S

    def step(self, state: S, call: Call) -> S | None:
        """Returns the state after `call`, or None if the call can't have had its outcome in `state`.

        If the outcome is unknown, returns the state after the call takes effect, or `state` itself if it would be
        rejected.
        """
        ...

    def is_read(self, call: Call) -> bool:
        """Whether the call modifies nothing in any state. The model may still learn from its response."""
        ...


class Verdict(StrEnum):
    LINEARIZABLE = "linearizable"
    VIOLATED = "violated"
    UNDECIDED = "undecided"  # The search reached its step limit.


@dataclass(frozen=True, slots=True)
class Result[S]:
    verdict: Verdict
    steps: int
    """The number of model steps that the search took."""
    placed: tuple[Call, ...] = ()
    """The longest valid order that was found, if the history isn't linearizable."""
    state: S | None = None
    """The model's state after the calls in `placed`."""
    stuck: tuple[Call, ...] = ()
    """The calls that could have come after `placed`, none of which fitted."""

    def describe(self) -> str:
        """Describes the violation for a report: the end of the longest valid order, and the calls that don't fit
        there."""
        lines = [f"{self.verdict.value} after {self.steps} steps; {len(self.placed)} calls placed, lastly:"]
        lines += [f"  {call.describe()}" for call in self.placed[-5:]]
        lines.append(f"which leads to {self.state}; there none of these fits:")
        lines += [f"  {call.describe()}" for call in self.stuck]
        return "\n".join(lines)


def check_linearizable[S](calls: Iterable[Call], model: Model[S], *, steps_max: int = STEPS_MAX) -> Result[S]:
    """Checks one partition. Calls that definitely failed are ignored, since they had no effect and reveal nothing."""
    return _Search(calls, model, steps_max).run()


class _Place[S](NamedTuple):
    """A node of the search: the calls linearized so far and the model's state. Equal places have the same
    continuations."""

    first: int
    """The index of the first required call that isn't linearized yet. Required calls are ordered by their start."""
    ahead: int
    """A bit set: bit n means that call `first + n` is linearized. Bit 0 is never set."""
    taken: tuple[int, ...]
    """The number of calls linearized from each group of identical unknown calls."""
    state: S


@dataclass(slots=True)
class _Frame[S]:
    """A stack frame of the depth-first search: a place, and the calls left to try from it."""

    place: _Place[S]
    placed: int
    """The number of calls linearized up to this place. Backtracking undoes the later ones."""
    ways: Iterator[tuple[Call, _Place[S]]]


class _TooLong(Exception):
    pass


class _Search[S]:
    def __init__(self, calls: Iterable[Call], model: Model[S], steps_max: int) -> None:
        ordered = sorted(calls, key=lambda call: call.began)
        self._must = [must for call in ordered if (must := _that_must_happen(call)) is not None]
        self._is_read = [call.kind is OutcomeKind.REFUSED or model.is_read(call) for call in self._must]
        self._groups = _groups([call for call in ordered if call.kind is OutcomeKind.UNKNOWN and call.made == NEVER])
        self._places = [sorted(call.place for call in group) for group in self._groups]
        self._model = model
        self._steps_max = steps_max
        self._steps = 0
        self._seen: dict[tuple[int, int, S], list[tuple[int, ...]]] = {}
        self._placed: list[Call] = []
        self._best: tuple[Call, ...] = ()
        self._best_place = _Place(0, 0, (0,) * len(self._groups), model.initial)

    def run(self) -> Result[S]:
        try:
            is_linearizable = self._search()
        except _TooLong:
            return Result(Verdict.UNDECIDED, self._steps, self._best, self._best_place.state)
        if is_linearizable:
            return Result(Verdict.LINEARIZABLE, self._steps)
        stuck = tuple(self._must[index] for index in self._next(self._best_place)[0])
        return Result(Verdict.VIOLATED, self._steps, self._best, self._best_place.state, stuck)

    def _search(self) -> bool:
        start = self._settle(self._best_place)
        if start.first == len(self._must):
            return True
        self._is_new(start)
        self._best, self._best_place = tuple(self._placed), start
        frames = [_Frame(start, len(self._placed), self._ways(start))]
        while frames:
            frame = frames[-1]
            way = next(frame.ways, None)
            if way is None:
                frames.pop()
                continue
            del self._placed[frame.placed :]
            call, place = way
            self._placed.append(call)
            settled = self._settle(place)
            if settled.first == len(self._must):
                return True
            if self._is_new(settled):
                self._keep_best(settled)
                is_idle = settled == place and place.taken != frame.place.taken
                origin = frame.place.state if is_idle else None
                frames.append(_Frame(settled, len(self._placed), self._ways(settled, origin)))
        return False

    def _is_new(self, place: _Place[S]) -> bool:
        """Whether this search state is worth exploring, and records the visit. It isn't if an earlier visit differed
        only in having used no more calls of unknown outcome."""
        seen = self._seen.setdefault((place.first, place.ahead, place.state), [])
        if any(all(map(le, taken, place.taken, strict=False)) for taken in seen):
            return False
        seen.append(place.taken)
        return True

    def _keep_best(self, place: _Place[S]) -> None:
        """Remembers the longest valid order, for the failure report. Calls of unknown outcome don't count towards its
        length, since any number of them can be linearized to no purpose."""
        if _reach(place) > _reach(self._best_place):
            self._best, self._best_place = tuple(self._placed), place

    def _settle(self, place: _Place[S]) -> _Place[S]:
        """Linearizes all reads that fit the current state."""
        while True:
            for index in self._next(place)[0]:
                call = self._must[index]
                if self._is_read[index] and self._step(place.state, call) == place.state:
                    self._placed.append(call)
                    place = _after(place, index, place.state)
                    break
            else:
                return place

    def _ways(self, place: _Place[S], origin: S | None = None) -> Iterator[tuple[Call, _Place[S]]]:
        """Yields each call that can be linearized next, with the search state that it leads to. If the order of writes
        is unknown, calls that must be linearized come first.

        If a call of unknown outcome led to `place` and no call has depended on it yet, `origin` is the model's state
        before that call.
        """
        indices, end = self._next(place)
        must = [(self._place_of(index), index, -1) for index in indices]
        may = [
            (self._places[number][taken], NEVER, number)
            for number, (taken, group) in enumerate(zip(place.taken, self._groups, strict=True))
            if taken < len(group) and group[taken].began < end
        ]
        for known_place, index, number in sorted(must + may):
            if number < 0:
                state = self._step(place.state, self._must[index])
                if state is not None:
                    yield self._must[index], _after(place, index, state)
            elif (way := self._unknown(place, number, origin if known_place == NEVER else None)) is not None:
                yield way

    def _place_of(self, index: int) -> int:
        """Returns a required call's sort key. Reads that fit only by adding information to the state come first. Among
        writes of unknown position, required ones precede those of unknown outcome."""
        return -1 if self._is_read[index] else self._must[index].place

    def _unknown(self, place: _Place[S], number: int, origin: S | None) -> tuple[Call, _Place[S]] | None:
        """Returns the next call of a group of unknown calls, and the place that it leads to.

        Returns None if the call changes nothing, or if it erases the effect of the unknown call that led here from
        `origin`.
        """
        taken = place.taken[number]
        call = self._groups[number][taken]
        state = self._step(place.state, call)
        if state is None or state == place.state or (origin is not None and state == self._step(origin, call)):
            return None
        return call, place._replace(taken=(*place.taken[:number], taken + 1, *place.taken[number + 1 :]), state=state)

    def _next(self, place: _Place[S]) -> tuple[list[int], int]:
        """Returns the calls that can be linearized next, and the earliest end among the remaining required calls.

        A call that began after that end can't be next and can't end earlier, so the scan stops there.
        """
        indices: list[int] = []
        end = None
        ahead = place.ahead
        for index in range(place.first, len(self._must)):
            call = self._must[index]
            if end is not None and call.began > end:
                break
            if not ahead >> (index - place.first) & 1:
                indices.append(index)
                end = call.ended if end is None else min(end, call.ended)
        return indices, 0 if end is None else end

    def _step(self, state: S, call: Call) -> S | None:
        self._steps += 1
        if self._steps > self._steps_max:
            raise _TooLong
        return self._model.step(state, call)


def _after[S](place: _Place[S], index: int, state: S) -> _Place[S]:
    """Returns the search state after the call at `index` is linearized."""
    first, ahead = place.first, place.ahead | 1 << (index - place.first)
    while ahead & 1:
        first, ahead = first + 1, ahead >> 1
    return _Place(first, ahead, place.taken, state)


def _reach[S](place: _Place[S]) -> int:
    return place.first + place.ahead.bit_count()


def _that_must_happen(call: Call) -> Call | None:
    """Returns the call if it must be linearized, and otherwise None.

    A write of unknown outcome that was in fact applied is treated as ending when all nodes had applied it.
    """
    if call.kind in (OutcomeKind.OK, OutcomeKind.REFUSED):
        return call
    if call.kind is OutcomeKind.UNKNOWN and call.made != NEVER:
        return replace(call, ended=call.made)
    return None


def _groups(calls: Sequence[Call]) -> list[list[Call]]:
    """Groups identical calls of unknown outcome. Each group is ordered by the start of its calls."""
    groups: dict[str, list[Call]] = {}
    for call in calls:
        groups.setdefault(f"{call.operation} {call.arguments!r}", []).append(call)
    return list(groups.values())
