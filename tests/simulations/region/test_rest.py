"""Idle nodes wake up less often, without any loss of function."""

import pytest
import trio

from keycluster.simulations.region.region import SimRegion
from tests.support.simulations.region.quiet_region import in_region


@pytest.mark.slow
def test_a_leader_at_rest_ticks_seven_times_a_second_and_all_go_on_serving() -> None:
    async def body(region: SimRegion) -> None:
        member = region.leader().running.member
        ticks, tick = [], member.replica.tick
        member.replica.tick = lambda now, wall: (ticks.append(now), tick(now, wall))

        async def ticks_a_second(*, has_callers: bool) -> float:
            ticks.clear()
            for _ in range(200):
                await trio.sleep(0.05)
                assert len(region.serving()) == 3
                assert not has_callers or member.consensus.may_serve()
            return len(ticks) / 10

        await trio.sleep(3)
        assert 6.5 < await ticks_a_second(has_callers=False) < 7.5
        assert await ticks_a_second(has_callers=True) > 16

    in_region(body)


def test_followers_at_rest_miss_their_leader_within_the_longest_time_out() -> None:
    async def body(region: SimRegion) -> None:
        await trio.sleep(3)
        leader = region.leader()
        leader.crash("a test")
        with trio.fail_after(0.62):
            await region.until(lambda: region.leader() not in (None, leader))

    in_region(body)
