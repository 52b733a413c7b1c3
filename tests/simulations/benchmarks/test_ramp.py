"""The ramp's search, against regions whose capacity is known."""

from collections import Counter

import pytest

from keycluster.simulations.benchmarks.ramp import Ramp
from keycluster.simulations.benchmarks.report import report_page
from keycluster.simulations.benchmarks.steady_rate import SteadyResult

RAMP = Ramp(limit_ms=20, rate_max=100_000, on_step=lambda _: None)


def slow_above(capacity: float):
    async def measure(rate: float) -> SteadyResult:
        return SteadyResult(Counter({2.0: 98, (5.0 if rate <= capacity else 900.0): 2}), rate=rate)

    return measure


@pytest.mark.parametrize("capacity", [100, 130, 799, 800, 6_500, 99_000])
async def test_the_result_is_within_an_eighth_of_the_capacity(capacity: int) -> None:
    best = RAMP.best(await RAMP.run(slow_above(capacity), 100))
    assert capacity / 1.125 <= best.rate <= capacity


async def test_the_search_ends_at_the_highest_allowed_rate() -> None:
    steps = await RAMP.run(slow_above(1e9), 100)
    assert steps[-1].rate == RAMP.best(steps).rate == RAMP.rate_max


async def test_one_pause_does_not_end_the_search() -> None:
    capacities = iter([0])

    async def measure(rate: float) -> SteadyResult:
        return await slow_above(next(capacities, 800))(rate)

    assert RAMP.best(await RAMP.run(measure, 100)).rate == 800


async def test_a_rate_with_a_failed_call_does_not_count() -> None:
    async def measure(rate: float) -> SteadyResult:
        return SteadyResult(Counter({2.0: 99}), Counter(["ThrottlingException"] * (rate > 200)), rate=rate)

    assert RAMP.best(await RAMP.run(measure, 100)).rate == 200
    assert RAMP.best(await RAMP.run(measure, 300)) is None


def test_a_report_keeps_text_as_text_and_needs_no_successful_call() -> None:
    step = SteadyResult(failed=Counter(["DisabledException"]), rate=1)
    page = report_page(facts={"Region": "<script>"}, steps=[step], limit_ms=None, notes=["<img>"])
    assert "<script>" not in page
    assert "<img>" not in page
    assert "No request succeeded." in page
