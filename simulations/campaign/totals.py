"""Aggregate results and coverage gaps of a campaign, so that one that tested little doesn't look like a success."""

import time
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from keycluster.cluster.types import SECOND
from keycluster.simulations.checkers.currency import JUDGES
from keycluster.simulations.checkers.key_model import CHANGES
from keycluster.simulations.faults import FaultKind
from keycluster.simulations.runs import SeedReport, Simulator

EFFECT_NS_MIN = 60 * SECOND
"""If no fault has an effect in this much simulated time, the fault rates are wrong: it can't be bad luck."""

WRITES: Final = CHANGES | {"Write", "CompareAndSet"}
"""The names of the write operations, in the core simulator and the region simulator."""
USES: Final = frozenset(JUDGES) | {"Use"}
"""The names of the data-plane operations, in the core simulator and the region simulator."""


class Load(NamedTuple):
    """Successful operations per simulated second, over all runs."""

    writes: float
    uses: float


LOAD_MIN: Final = {Simulator.CORE: Load(1.5, 1.5), Simulator.REGION: Load(1.0, 2.0)}
"""The minimum load for coverage; the default load is twice as high. Below this, regions are down most of the time, so
calls aren't tested under faults."""


@dataclass(slots=True)
class Totals:
    """The aggregate results of one simulator's runs. Each seed is added once."""

    simulator: Simulator
    kinds: tuple[FaultKind, ...]
    """The kinds of faults that seeds could draw. Empty if no faults were asked for."""
    began: float = field(default_factory=time.monotonic)
    ended: float | None = None
    seeds: int = 0
    simulated_ns: int = 0
    wall_s: float = 0.0
    """The summed wall time of all runs. It exceeds the elapsed time if runs were concurrent."""
    events: int = 0
    faults: Counter[str] = field(default_factory=Counter)
    effects: Counter[str] = field(default_factory=Counter)
    operations: Counter[str] = field(default_factory=Counter)
    marks: Counter[str] = field(default_factory=Counter)
    failed: list[SeedReport] = field(default_factory=list)

    def add(self, report: SeedReport, marks: Mapping[str, Iterable[str]]) -> None:
        """Adds a run. `marks` maps each coverage mark (cluster/marks.py) to the simulators that can reach it."""
        self.seeds += 1
        self.simulated_ns += report.simulated_ns
        self.wall_s += report.wall_s
        self.events += report.events
        self.faults.update(report.faults)
        self.effects.update(report.effects)
        self.operations.update(report.operations)
        for mark, within in marks.items():
            if self.simulator.value in within:
                self.marks[mark] += 0
        self.marks.update(report.marks)
        if report.failures:
            self.failed.append(report)

    @property
    def elapsed_s(self) -> float:
        """The elapsed real time of the runs, excluding the time spent shrinking and drawing failures."""
        return (self.ended or time.monotonic()) - self.began

    @property
    def speed(self) -> float:
        """Simulated seconds per real second on one CPU core."""
        return self.simulated_ns / SECOND / self.wall_s if self.wall_s else 0.0

    @property
    def events_per_s(self) -> float:
        return self.events / self.wall_s if self.wall_s else 0.0

    @property
    def load(self) -> Load:
        seconds = max(self.simulated_ns, 1) / SECOND
        succeeded = {name.removesuffix(" ok"): count for name, count in self.operations.items() if name.endswith(" ok")}
        return Load(
            writes=sum(count for name, count in succeeded.items() if name in WRITES) / seconds,
            uses=sum(count for name, count in succeeded.items() if name in USES) / seconds,
        )

    def _load_gaps(self) -> Iterable[str]:
        least = LOAD_MIN.get(self.simulator)
        if least is not None:
            for name, does, must in zip(Load._fields, self.load, least, strict=True):
                if does < must:
                    yield f"too little was done: {does:.2f} {name} a simulated second, {must:.2f} at least"

    def marks_never_hit(self) -> list[str]:
        return sorted(mark for mark, count in self.marks.items() if not count)

    def kinds_without_effect(self) -> list[str]:
        return sorted(kind.value for kind in self.kinds if not self.faults[kind.value])

    def gaps(self, *, coverage: bool) -> list[str]:
        """Returns the reasons why these runs tested too little. With `coverage`, every mark must have been hit and
        every kind of fault must have had an effect, under enough load."""
        gaps = []
        if self.kinds and not self.faults.total() and self.simulated_ns >= EFFECT_NS_MIN:
            gaps.append("no fault had an effect in any run")
        if coverage:
            gaps += [f"no fault of this kind had an effect: {kind}" for kind in self.kinds_without_effect()]
            gaps += [f"a mark was never hit: {mark}" for mark in self.marks_never_hit()]
            gaps += self._load_gaps()
        return gaps
