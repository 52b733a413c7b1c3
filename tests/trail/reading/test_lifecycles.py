"""Key-hours follow AWS's rules."""

from datetime import UTC, datetime, timedelta

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from keycluster.trail.reading.events import Event, KeyMetadata, Response, ServiceDetails
from keycluster.trail.reading.lifecycles import KeyHistory, Lifecycle, Month, next_hour
from tests.support.trail.reading.delivered import moment

MONTH = Month.parse("2026-12")
HOURS = 31 * 24

CREATE, ROTATE, PLAN, CANCEL, DELETE = (
    "CreateKey", "RotateKeyOnDemand", "ScheduleKeyDeletion", "CancelKeyDeletion", "DeleteKey"
)  # fmt: skip


def hours(*events: tuple[str, str], month: Month = MONTH) -> int:
    life = Lifecycle()
    for name, time in events:
        life.note(Event(event_id="", event_time=moment(time), event_name=name))
    return life.hours(month.begin, month.end, as_of=month.end)


@pytest.mark.parametrize(
    ("events", "expected"),
    [
        ([(CREATE, "2026-10-01T10:00:00")], HOURS),
        ([(CREATE, "2026-12-31T22:59:59")], 2),
        ([(CREATE, "2026-12-31T23:00:00")], 1),
        ([(CREATE, "2027-01-01T00:00:00")], 0),
        ([], HOURS),  # Older than the trail.
        ([(CREATE, "2026-10-01T10:00:00"), (ROTATE, "2026-12-31T00:00:00")], HOURS + 24),
        ([(CREATE, "2026-10-01T10:00:00"), *[(ROTATE, f"2026-11-0{day}T00:00:00") for day in (1, 2, 3)]], 3 * HOURS),
        ([(CREATE, "2026-10-01T10:00:00"), (PLAN, "2026-12-02T00:00:00")], 24),
        ([(CREATE, "2026-10-01T10:00:00"), (PLAN, "2026-12-01T23:10:00")], 24),
        ([(CREATE, "2026-10-01T10:00:00"), (PLAN, "2026-11-28T10:00:00")], 0),
        ([(CREATE, "2026-10-01T10:00:00"), (PLAN, "2026-12-02T00:00:00"), (DELETE, "2026-12-09T00:00:00")], 24),
        ([(CREATE, "2026-10-01T10:00:00"), (PLAN, "2026-12-02T00:00:00"), (CANCEL, "2027-01-01T00:00:00")], 24),
        ([(CREATE, "2026-10-01T10:00:00"), (PLAN, "2026-11-22T00:00:00"), (CANCEL, "2026-12-20T00:00:00")], HOURS),
        ([(CANCEL, "2027-01-10T00:00:00")], 0),
        ([(CREATE, "2026-10-01T10:00:00"), (DELETE, "2026-12-02T00:00:00")], 24),  # Its account was erased.
        ([(CREATE, "2026-10-01T10:00:00"), (DELETE, "2027-01-09T00:00:00")], HOURS),
        ([(CANCEL, "2026-12-10T00:00:00")], HOURS),
        ([(CANCEL, "2026-12-10T00:00:00"), (PLAN, "2026-12-31T00:00:00")], HOURS - 24),
        ([(DELETE, "2026-12-10T00:00:00")], 0),  # It was planned before the oldest record.
    ],
)
def test_a_key_counts(events: list[tuple[str, str]], expected: int) -> None:
    """From its creation; its first two rotations too; not while it's pending deletion, unless that is cancelled."""
    assert hours(*events) == hours(*reversed(events)) == expected


@pytest.mark.slow
@settings(max_examples=50)
@given(st.lists(st.integers(0, 40 * 24 * 4), min_size=1, max_size=9), st.integers(0, 3))
def test_hours_are_those_in_which_it_counts(quarters: list[int], rotations: int) -> None:
    """Against a count hour by hour. Planning and cancelling take turns, also within a second."""
    begin = datetime(2026, 11, 25, tzinfo=UTC)
    created, *others = [begin + timedelta(minutes=15) * quarter for quarter in sorted(quarters)]
    turns = [(PLAN if number % 2 == 0 else CANCEL, time) for number, time in enumerate(others)]
    events = [(CREATE, created), *[(ROTATE, created)] * rotations, *turns]
    others = [time for time in others if time < MONTH.end]
    end = others[-1] if len(others) % 2 else datetime.max.replace(tzinfo=UTC)
    hour, expected = MONTH.begin, 0
    while hour < MONTH.end:
        if created < hour + timedelta(hours=1) and hour < end:
            expected += 1 + min(rotations, 2)
        hour += timedelta(hours=1)
    assert hours(*((name, time.isoformat()) for name, time in events)) == expected


def test_keys_of_the_region_itself_are_free() -> None:
    """These are the keys that AWS calls "AWS managed"."""
    life = Lifecycle()
    made = Response(key_metadata=KeyMetadata(key_manager="AWS"))
    life.note(Event(event_id="", event_time=moment("2026-10-01T10:00"), event_name=CREATE, response_elements=made))
    assert life.hours(MONTH.begin, MONTH.end, as_of=MONTH.end) == 0


def test_a_rotation_on_demand_is_one() -> None:
    """AWS writes two records for it, and one for an automatic rotation."""
    life = Lifecycle()
    for name, kind in ((ROTATE, None), ("RotateKey", "ON_DEMAND"), ("RotateKey", "AUTOMATIC")):
        details = None if kind is None else ServiceDetails(kind)
        life.note(Event(event_id="", event_time=MONTH.begin, event_name=name, service_event_details=details))
    assert len(life.rotated) == 2


def test_months() -> None:
    """Calendar months in UTC."""
    assert [Month.parse(text).hours for text in ("2026-02", "2028-02", "2026-12")] == [672, 696, 744]
    assert str(MONTH) == "2026-12"
    for text in ("2026", "2026-13", "December", "2026-12-01"):
        with pytest.raises(ValueError, match=r"format|unconverted"):
            Month.parse(text)
    full = datetime(2026, 12, 1, 10, tzinfo=UTC)
    assert next_hour(full) == full
    assert next_hour(full + timedelta(microseconds=1)) == full + timedelta(hours=1)


@pytest.mark.parametrize(
    ("earlier", "earlier_hours"),
    [
        ([(CREATE, "10-01"), (ROTATE, "10-02"), (ROTATE, "10-03"), (PLAN, "12-02"), (DELETE, "12-09")], 3 * 24),
        ([(PLAN, "12-02"), (DELETE, "12-09")], 24),  # Older than the trail.
        ([(CREATE, "12-01"), (PLAN, "12-02")], 24),  # The record of the deletion is lost.
        ([(DELETE, "12-09")], 0),
    ],
)
def test_each_replica_with_one_id_is_billed_like_a_separate_key(earlier, earlier_hours):
    events = [
        Event(event_id="", event_time=moment(f"2026-{day}T00:00:00"), event_name=name, event_type="AwsServiceEvent")
        for name, day in (*earlier, (CREATE, "12-30"), (ROTATE, "12-31"))
    ]
    history = KeyHistory(events[::-1])
    assert history.hours(MONTH.begin, MONTH.end, ()) == earlier_hours + 48 + 24
    assert history.rotations(MONTH.end, ()) == 1
    assert history.created == (events[0].event_time if earlier[0][0] == CREATE else None)
    assert history.last_created(MONTH.end) == events[-2].event_time
