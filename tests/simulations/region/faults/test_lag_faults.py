"""A member receives nothing for a while, and a client asks it for exactly the data that it missed."""

from dataclasses import replace

import pytest
import trio

from keycluster.cluster.types import MILLISECOND, SECOND
from keycluster.simulations.checkers.check import check_all
from keycluster.simulations.checkers.history import Call, History
from keycluster.simulations.faults import Fault, FaultKind
from keycluster.simulations.region.faults.nemesis import Nemesis
from keycluster.simulations.region.region import SimRegion
from keycluster.simulations.region.run import STRIKES
from keycluster.simulations.region.workload import SimWorkload
from keycluster.simulations.trace import Trace
from keycluster.simulations.workload.bursts import LOOK_SECONDS
from keycluster.simulations.workload.plan import draw_plan
from tests.support.simulations.region.quiet_region import in_region

PLAN = replace(draw_plan(1, clients=2, rate_per_s=20.0), aws_clients=0, accounts=1)
FAULTS = 4
APART_S = 4
LEASE_NS = 1 * SECOND


class Lagged:
    """A run with some lags, and its results."""

    def __init__(self) -> None:
        self.history = History()
        self.trace = Trace(keep=True)
        self.counted = 0
        in_region(self._body, trace=self.trace)

    async def _body(self, region: SimRegion) -> None:
        nemesis = Nemesis(region, strikes=STRIKES, trace=self.trace)
        work = SimWorkload(region, PLAN, seed="7", history=self.history, trace=self.trace)
        nemesis.one_off = work.one_off
        faults = [
            Fault(number, (1 + APART_S * number) * SECOND, FaultKind.LAG, 800 * MILLISECOND, 0.5, number)
            for number in range(FAULTS)
        ]
        async with trio.open_nursery() as nursery:
            nursery.start_soon(work.run)
            await nemesis.run(faults, time_ns=(1 + APART_S * FAULTS) * SECOND)
            await work.stop()
        self.counted = nemesis.counts["lag"]

    def lives(self) -> list[list[Call]]:
        """Returns the calls of each probing client."""
        names = sorted({call.client for call in self.history.calls if call.client.startswith("w")})
        return [[call for call in self.history.calls if call.client == name] for name in names]


@pytest.fixture(scope="module")
def lagged() -> Lagged:
    return Lagged()


@pytest.mark.nightly
def test_lag_has_one_change_asked_for_again_under_its_id(lagged: Lagged) -> None:
    """It is retried at the leader while the member may lack it, and then sent again as a separate write."""
    assert lagged.counted == FAULTS
    for calls in lagged.lives():
        ids = [call.request_id for call in calls if call.request_id is not None and call.operation != "EnableKey"]
        assert (len(ids), len(set(ids))) == (3, 2)


@pytest.mark.nightly
def test_lag_asks_leader_and_member_in_turns_while_the_change_is_pending(lagged: Lagged) -> None:
    """The member's lease still lets it respond with the state from before the write."""
    for calls in lagged.lives():
        change = next(call for call in calls if call.request_id is not None)
        reads = [call for call in calls if change.began < call.began < change.ended and call.request_id is None]
        assert any(call.is_ok for call in reads)
        assert len({call.node for call in reads}) == 2


@pytest.mark.nightly
def test_change_waits_for_the_member_and_is_acted_on_by_it(lagged: Lagged) -> None:
    """The contract holds, although at least one write had to wait out the member's lease."""
    assert check_all(lagged.history) == []
    asked = [call for calls in lagged.lives() for call in calls if call.request_id is not None and call.is_ok]
    waited = [(call.returned_ns or 0) - call.invoked_ns for call in asked]
    assert LEASE_NS // 2 < max(waited) < LOOK_SECONDS * SECOND


@pytest.mark.nightly
def test_some_members_are_overtaken(lagged: Lagged) -> None:
    """The others have compacted their logs past these members, which catch up by snapshot."""
    assert [record for record in lagged.trace.records() if record.what == "snapshot"]
