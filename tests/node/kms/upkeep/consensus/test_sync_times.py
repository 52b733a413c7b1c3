"""A node warns of a disk that stays slow, and not of single stalls."""

import pytest
import trio

from keycluster.node.kms.upkeep.consensus.sync_times import WINDOW_S, SyncTimes


@pytest.mark.parametrize(
    ("durations", "warns"),
    [([1.5] * 4, False), ([0.01, 0.01, 1.5] * 9, False), ([0.19] * 20, False), ([0.01] * 99 + [0.21] * 8, True)],
)
async def test_the_warning_follows_the_recent_median(autojump_clock, durations, warns):
    times = SyncTimes()
    for seconds in durations:
        times.record(began=trio.current_time() - seconds)
    assert bool(times.warning()) == warns
    await trio.sleep(WINDOW_S + 1)
    assert (times.warning(), times.median_s) == (None, 0)
