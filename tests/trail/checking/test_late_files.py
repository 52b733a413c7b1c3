"""A file that an outage has delayed doesn't make the trail `broken`, and an added file is reported."""

from datetime import UTC, datetime

import pytest
import trio

from keycluster.cluster.schema.region.clock import CorrectTime
from keycluster.cluster.types import SECOND
from keycluster.node.kms.audit.digests.signing_key import to_pem
from keycluster.trail.checking.digest_files import load_public_keys
from keycluster.trail.checking.files import TrailFiles
from keycluster.trail.checking.report import MAY_BE_OUTSIDE
from keycluster.trail.checking.trail import check_trail
from keycluster.trail.reading.sources import DirectorySource
from tests.support.node.kms.audit.digests.signed_region import HOUR_S
from tests.support.trail.checking.small_trail import SmallTrail, late_from, records_in, write_records
from tests.support.trail.checking.tampering import verify


async def serve(trail, hours, *nodes):
    for _ in range(hours):
        for node in nodes:
            trail.deliver(1, node=node)
        await trail.sign()


async def sign_with_fast_clocks(trail, minutes):
    """Writes a digest while the clocks are ahead, and corrects them."""
    machine = trail.region.machine
    trail.deliver(1)
    machine.pass_time(minutes * 60 - HOUR_S, running=False)
    await trail.sign()
    machine.pass_time(-minutes * 60, running=False)
    machine.ok(CorrectTime(machine.time), caller=machine.region_speaks)


def now_of(trail):
    return datetime.fromtimestamp(trail.region.machine.time / SECOND, UTC)


def check(trail, since=None):
    keys = load_public_keys([to_pem(trail.key.public_key)])
    return check_trail(TrailFiles([DirectorySource(trail.folder)]), keys=keys, since=since, now=now_of(trail))


@pytest.fixture
async def trail(tmp_path):
    made = SmallTrail(tmp_path)
    await serve(made, 1, "n1", "n2")
    return made


async def test_a_file_that_is_older_than_the_newest_digest_awaits_the_next(trail):
    """With `deliver_seconds = 3600` this needs no outage."""
    file = trail.deliver(1, age_s=59 * 60)
    report = check(trail)
    assert (report.verdict, report.unsigned) == ("sound", [file])


async def test_a_digest_that_fast_clocks_dated_makes_no_file_overdue(trail):
    await sign_with_fast_clocks(trail, 100)
    trail.region.machine.pass_time(70 * 60)
    file = trail.deliver(1)
    trail.region.machine.pass_time(40 * 60)
    report = check(trail)
    assert (report.verdict, report.unsigned) == ("sound", [file])


@pytest.mark.parametrize(("node", "others"), [("n2", ()), ("n2", ("n1",))], ids=["the store", "a node"])
async def test_after_an_outage_the_trail_is_incomplete_until_the_next_digest(trail, node, others):
    await serve(trail, 6, *others)
    late = trail.deliver(1, node=node, age_s=5 * HOUR_S)
    trail.deliver(1, node=node if others else "n1")
    report = check(trail)
    assert (report.verdict, [*map(str, report.findings)]) == ("incomplete", [f"{late}: {late_from(node)}"])
    await trail.sign()
    assert check(trail).verdict == "sound"


async def test_an_added_file_is_reported_after_two_hours(trail):
    trail.deliver(1, node="n2", announce=False)
    verdicts = []
    for _ in range(3):
        await serve(trail, 1, "n1", "n2")
        verdicts.append(check(trail).verdict)
    assert verdicts == ["sound", "incomplete", "incomplete"]


@pytest.mark.parametrize("kind", ["no records", "no date"])
async def test_a_file_that_no_node_would_write_breaks_the_trail(trail, kind):
    file = trail.folder / trail.deliver(1, node="n3", age_s=5 * HOUR_S, announce=False)
    if kind == "no records":
        write_records(file, [])
    else:
        file.rename(file.with_name("added.json.gz"))
    assert check(trail).verdict == "broken"


async def test_a_future_date_does_not_hide_an_added_file(trail):
    trail.deliver(1, age_s=-3 * HOUR_S, announce=False)
    report = check(trail)
    assert report.verdict == "incomplete"
    assert "dated in the future" in report.findings[0].problem


async def test_a_future_date_is_expected_while_digests_have_them_too(trail):
    await sign_with_fast_clocks(trail, 24 * 60)
    trail.deliver(1, age_s=-24 * HOUR_S)
    assert check(trail).verdict == "sound"


async def test_a_record_dated_long_before_the_period_breaks_nothing(trail, monkeypatch):
    """After an outage, the new leader records the last write with its original time."""
    since = now_of(trail).replace(second=0, microsecond=0)
    for age_s in (0, 2 * HOUR_S, 0):
        trail.deliver(1, node="n3", age_s=age_s)
    await trail.sign()
    assert check(trail, since=since).verdict == "sound"
    monkeypatch.setattr("keycluster.trail.checking.trail.EARLIER_FILES", 0)
    report = check(trail, since=since)
    assert (report.verdict, check(trail).verdict) == ("incomplete", "sound")
    assert report.findings[0].problem == f"record 2 of n3 is missing{MAY_BE_OUTSIDE}"


async def test_records_without_a_time_close_their_gap(trail):
    """A node that has just lost its leader dates them 1970, so the listing for a period lacks their file."""
    since = now_of(trail).replace(second=0, microsecond=0)
    trail.deliver(1, node="n3")
    trail.deliver(2, node="n3", age_s=trail.region.machine.time // SECOND, announce=False)
    trail.deliver(1, node="n3")
    files = TrailFiles([DirectorySource(trail.folder)], since=since.date())
    keys = load_public_keys([to_pem(trail.key.public_key)])
    assert check_trail(files, keys=keys, since=since, now=now_of(trail)).findings == []


@pytest.mark.parametrize(
    ("change", "problem"),
    [
        (lambda records: [records[0], records[2]], "record 2 of n3 is missing"),
        (lambda records: [{**records[0], "eventName": "Decrypt"}, *records[1:]], "record 2 of n3 doesn't have the"),
    ],
    ids=["removed", "modified"],
)
async def test_a_period_explains_no_break_inside_a_file(trail, change, problem):
    since = now_of(trail).replace(second=0, microsecond=0)
    file = trail.folder / trail.deliver(3, node="n3")
    write_records(file, change(records_in(file)))
    report = check(trail, since=since)
    assert report.verdict == "broken"
    assert report.findings[0].problem.startswith(problem)


async def test_a_file_that_fast_clocks_dated_after_its_digest_breaks_nothing(trail):
    trail.deliver(1, node="n3", age_s=-4 * HOUR_S)
    await serve(trail, 2, "n1")
    since = now_of(trail).replace(second=0, microsecond=0)
    await serve(trail, 5, "n1")
    report = check(trail, since=since)
    assert (report.verdict, check(trail).verdict) == ("incomplete", "sound")
    assert report.findings[0].problem.endswith(MAY_BE_OUTSIDE)


async def test_an_added_file_is_reported_although_the_trail_ends_soon_after_it(trail):
    """This is an old copy, or the trail of an idle account."""
    trail.deliver(1, age_s=HOUR_S, announce=False)
    trail.region.machine.pass_time(3 * HOUR_S)
    assert check(trail).verdict == "incomplete"


def test_the_command_fails_and_names_the_node(tmp_path, capsys):
    trail = SmallTrail(tmp_path)
    trio.run(trail.make)
    late = trail.deliver(1, node="n2", age_s=3 * HOUR_S)
    status, lines = verify(tmp_path, capsys=capsys)
    assert (status, lines[0]) == (1, f"{late}: {late_from('n2')}")
    assert lines[1].startswith("incomplete: 1 finding")
