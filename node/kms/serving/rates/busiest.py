"""The owners and callers with the most uses of keys in the last minutes, from all processes' counts."""

from collections import Counter, deque
from dataclasses import dataclass, field
from heapq import nlargest
from typing import Final

from keycluster.cluster.consensus.peer_messages import CallCounts
from keycluster.cluster.wire.admin import BUSIEST_SECONDS, CallRate

SLOT_S: Final = 5
KEPT_MAX: Final = 100
"""The names that a finished slot keeps, so a name's total leaves out the slots in which it was quiet."""
OPEN_MAX: Final = 10_000
SHOWN: Final = 5
"""The number of names that are shown for each order: by present rate, by total, and by throttled calls."""


@dataclass(slots=True)
class _Slot:
    number: int
    calls: Counter[str] = field(default_factory=Counter)
    throttled: Counter[str] = field(default_factory=Counter)

    def trim(self) -> None:
        self.throttled = Counter(dict(self.throttled.most_common(KEPT_MAX)))
        kept = {name for name, _ in self.calls.most_common(KEPT_MAX)} | self.throttled.keys()
        self.calls = Counter({name: self.calls[name] for name in kept})


class _Window:
    def __init__(self) -> None:
        self._slots = deque[_Slot](maxlen=BUSIEST_SECONDS // SLOT_S)

    def slot(self, now_s: float) -> _Slot:
        slots, number = self._slots, int(now_s // SLOT_S)
        if slots and (slots[-1].number != number or len(slots[-1].calls) > OPEN_MAX):
            slots[-1].trim()
        if not slots or slots[-1].number != number:
            slots.append(_Slot(number))
        return slots[-1]

    def busiest(self, now_s: float) -> tuple[CallRate, ...]:
        number, calls, throttled, lately = int(now_s // SLOT_S), Counter[str](), Counter[str](), Counter[str]()
        for slot in self._slots:
            if (number - slot.number) * SLOT_S < BUSIEST_SECONDS:
                calls.update(slot.calls)
                throttled.update(slot.throttled)
            if number - slot.number <= 1:
                lately.update(slot.calls)
        names = {name for order in (lately, calls, throttled) for name in nlargest(SHOWN, order, order.__getitem__)}
        seconds = SLOT_S + now_s % SLOT_S
        return tuple(
            CallRate(name=one, calls_per_second=lately[one] / seconds, calls=calls[one], throttled=throttled[one])
            for one in sorted(names, key=lambda name: (-lately[name], -calls[name], name))
        )


class Busiest:
    def __init__(self) -> None:
        self.owners, self.callers = _Window(), _Window()

    def add(self, counts: CallCounts, now_s: float) -> None:
        slot = self.owners.slot(now_s)
        for owner, (served, throttled) in counts.owners.items():
            slot.calls[owner] += served + throttled
            if throttled:
                slot.throttled[owner] += throttled
        self.callers.slot(now_s).calls.update(counts.callers)
