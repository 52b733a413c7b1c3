"""`test bench --ramp MS`: searches for the highest rate at which a region's p99 latency stays within a limit."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

from keycluster.simulations.benchmarks.steady_rate import Measure, SteadyResult

ATTEMPTS: Final = 2
"""The steps at a rate before it counts as missed. One pause of the machine would otherwise end the search."""
BISECTIONS: Final = 3
"""The rates tried after the first miss. They narrow the answer to an eighth of the last rate that passed."""


@dataclass(frozen=True, slots=True)
class Ramp:
    """Doubles the rate until it misses the limit, and then bisects."""

    limit_ms: float
    rate_max: float
    on_step: Callable[[SteadyResult], None]

    def passes(self, step: SteadyResult) -> bool:
        return not step.failed and step.percentiles()["p99"] <= self.limit_ms

    def best(self, steps: Sequence[SteadyResult]) -> SteadyResult | None:
        """Returns the step with the highest rate that passed."""
        return max(filter(self.passes, steps), key=lambda step: step.rate, default=None)

    async def run(self, measure: Measure, rate: float) -> list[SteadyResult]:
        """Returns the steps in the order in which they ran, starting at `rate`."""
        steps: list[SteadyResult] = []

        async def passes_at(rate: float) -> bool:
            for _ in range(ATTEMPTS):
                steps.append(await measure(rate))
                self.on_step(steps[-1])
                if self.passes(steps[-1]):
                    return True
            return False

        passed = None
        while await passes_at(rate):
            if rate >= self.rate_max:
                return steps
            passed, rate = rate, min(2 * rate, self.rate_max)
        if passed is None:
            return steps
        missed = rate
        for _ in range(BISECTIONS):
            rate = (passed + missed) / 2
            passed, missed = (rate, missed) if await passes_at(rate) else (passed, rate)
        return steps
