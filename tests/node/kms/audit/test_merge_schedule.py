"""A node merges each finished day, and again after it has delivered a late file."""

import trio
from structlog.testing import capture_logs

from keycluster.cluster.types import SECOND
from keycluster.node.kms.audit.summaries.builder import DAY_S
from keycluster.node.kms.audit.summaries.merge_schedule import RECENT_DAYS, MergeSchedule

TODAY, HOUR_S = 20_000, 3_600


class Clock:
    """Starts at noon."""

    def wall(self):
        return int((TODAY + 0.5) * DAY_S + trio.current_time()) * SECOND


async def started(nursery, failure=None, interim=None):
    days = []

    async def merge(day, until_hour):
        if until_hour == 24:
            days.append(day - TODAY)
        elif interim is not None:
            interim.append((day - TODAY, until_hour))
        return failure

    schedule = MergeSchedule(merge, node="n1", clock=Clock())
    await nursery.start(schedule.run)
    return schedule, days


async def test_days_are_merged_when_they_end_and_after_a_late_file(nursery, autojump_clock):
    schedule, days = await started(nursery)
    await trio.sleep(HOUR_S)
    assert sorted(days) == list(range(-RECENT_DAYS, 0))
    days.clear()
    schedule.delivered([0, TODAY * DAY_S * SECOND, (TODAY - 200) * DAY_S * SECOND])
    await trio.sleep(11.2 * HOUR_S)
    assert days == [-200]
    await trio.sleep(0.3 * HOUR_S)
    assert days[1] == 0


async def test_a_node_that_cannot_merge_warns_once_and_its_work_does_not_grow(nursery, autojump_clock):
    with capture_logs() as logged:
        _, days = await started(nursery, "AccessDenied")
        await trio.sleep(10 * DAY_S)
        days.clear()
        await trio.sleep(HOUR_S)
    assert len(days) == RECENT_DAYS
    assert [line["why"] for line in logged] == ["AccessDenied"]


async def test_the_current_day_is_merged_every_four_hours(nursery, autojump_clock):
    interim = []
    await started(nursery, interim=interim)
    await trio.sleep(17 * HOUR_S)
    assert interim[-4:] == [(0, 12), (0, 16), (0, 20), (1, 4)]
