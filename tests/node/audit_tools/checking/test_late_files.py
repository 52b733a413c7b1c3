"""A file that an outage has delayed doesn't make the trail `broken`, and an added file is reported."""

from datetime import UTC, datetime

import pytest
import trio

from keycluster.cluster.schema.region.clock import CorrectTime
from keycluster.cluster.types import SECOND
from keycluster.node.audit.digests.signing_key import to_pem
from keycluster.node.audit_tools.checking.digest_files import load_public_keys
from keycluster.node.audit_tools.checking.files import TrailFiles
from keycluster.node.audit_tools.checking.trail import check_trail
from keycluster.node.audit_tools.reading.sources import DirectorySource
from tests.support.node.audit.digests.signed_region import HOUR_S
from tests.support.node.audit_tools.checking.small_trail import SmallTrail, late_from
from tests.support.node.audit_tools.checking.tampering import verify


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


@pytest.mark.parametrize(
    ("node", "others"),
    [("n2", ()), ("n2", ("n1",)), ("n3", ()), ("n3", ("n1", "n2"))],
    ids=["the store", "a node", "the store, with a new node", "a new node"],
)
async def test_after_an_outage_the_trail_is_incomplete_until_the_next_digest(trail, node, others):
    await serve(trail, 6, *others)
    late = trail.deliver(1, node=node, age_s=5 * HOUR_S)
    trail.deliver(1, node=node if others else "n1")
    report = check(trail)
    assert (report.verdict, [*map(str, report.findings)]) == ("incomplete", [f"{late}: {late_from(node)}"])
    await trail.sign()
    assert check(trail).verdict == "sound"


async def test_a_digest_may_list_only_the_newer_part_of_a_backlog(trail):
    await serve(trail, 6)
    trail.deliver(1, node="n2")
    await trail.sign()
    trail.deliver(1, node="n2", age_s=6 * HOUR_S)
    assert check(trail).verdict == "incomplete"


async def test_a_node_may_stop_before_it_announces_a_file(trail):
    """The file's records are a little older than those of a file that it has announced."""
    trail.deliver(1, node="n2", age_s=600, announce=False)
    trail.deliver(1, node="n2")
    await serve(trail, 6, "n1")
    assert check(trail).verdict == "incomplete"


async def test_a_node_may_deliver_one_process_late(trail):
    """It keeps a segment that it can't read, and delivers those of its other processes."""
    await serve(trail, 6, "n2")
    trail.deliver(1, node="n2", process=2, age_s=6 * HOUR_S)
    assert check(trail).verdict == "incomplete"


async def test_a_period_may_hide_all_signed_files_of_a_stopped_node(trail):
    since = now_of(trail).replace(second=0, microsecond=0)
    trail.deliver(1, node="n2", announce=False)
    await serve(trail, 6, "n1")
    assert check(trail, since=since).verdict == "incomplete"


@pytest.mark.parametrize(("process", "last"), [(1, "broken"), (2, "incomplete")], ids=["known", "invented"])
async def test_an_added_file_is_damage_once_its_process_has_long_had_newer_files_signed(trail, process, last):
    trail.deliver(1, node="n2", process=process, announce=False)
    verdicts = []
    for _ in range(4):
        await serve(trail, 1, "n1", "n2")
        verdicts.append(check(trail).verdict)
    assert verdicts == ["sound", "incomplete", "incomplete", last]


async def test_an_added_file_breaks_a_trail_whose_digests_have_future_dates(trail):
    await sign_with_fast_clocks(trail, 365 * 24 * 60)
    trail.deliver(1, node="n2", announce=False)
    await serve(trail, 6, "n2")
    assert check(trail).verdict == "broken"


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
