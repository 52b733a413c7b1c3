"""A file that an outage has delayed doesn't make the trail `broken`, and an added file does."""

import json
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
from tests.support.node.audit_tools.checking.small_trail import SmallTrail
from tests.support.node.audit_tools.checking.tampering import verify


async def serve(trail, hours, *nodes):
    for _ in range(hours):
        for node in nodes:
            trail.deliver(1, node=node)
        await trail.sign()


def check(trail):
    now = datetime.fromtimestamp(trail.region.machine.time / SECOND, UTC)
    keys = load_public_keys([to_pem(trail.key.public_key)])
    return check_trail(TrailFiles([DirectorySource(trail.folder)]), keys=keys, now=now)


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
    machine = trail.region.machine
    trail.deliver(1)
    machine.pass_time(40 * 60, running=False)
    await trail.sign()
    machine.pass_time(-100 * 60, running=False)
    machine.ok(CorrectTime(machine.time), caller=machine.region_speaks)
    machine.pass_time(70 * 60)
    file = trail.deliver(1)
    machine.pass_time(40 * 60)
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
    assert (report.verdict, report.late) == ("incomplete", {late: node})
    assert [str(finding) for finding in report.findings] == [f"{late}: no digest names it"]
    await trail.sign()
    assert check(trail).verdict == "sound"


async def test_a_digest_may_list_only_the_newer_part_of_a_backlog(trail):
    await serve(trail, 6)
    trail.deliver(1, node="n2")
    await trail.sign()
    trail.deliver(1, node="n2", age_s=6 * HOUR_S)
    assert check(trail).verdict == "incomplete"


async def test_a_node_may_stop_before_it_announces_a_file(trail):
    """The file's records are a little older than those that another of the node's processes has delivered."""
    file = trail.deliver(1, node="n2", age_s=600, announce=False)
    trail.deliver(1, node="n2")
    await serve(trail, 6, "n1")
    report = check(trail)
    assert (report.verdict, report.late) == ("incomplete", {file: "n2"})


@pytest.mark.parametrize("node", ["n2", "invented"])
async def test_an_added_file_breaks_the_trail_once_newer_files_have_long_been_signed(trail, node):
    trail.deliver(1, node=node, announce=False)
    verdicts = []
    for _ in range(4):
        await serve(trail, 1, "n1", "n2")
        verdicts.append(check(trail).verdict)
    assert verdicts == ["sound", "incomplete", "incomplete", "broken"]
    assert check(trail).late == {}


def test_the_command_fails_and_names_the_node(tmp_path, capsys):
    trail = SmallTrail(tmp_path)
    trio.run(trail.make)
    late = trail.deliver(1, node="n2", age_s=3 * HOUR_S)
    status, lines = verify(tmp_path, capsys=capsys)
    assert (status, lines[0]) == (1, f"{late}: no digest names it")
    assert lines[1].startswith("incomplete: 1 finding")
    assert lines[3].startswith("may be late: 1 files of n2 ")
    assert json.loads("\n".join(verify(tmp_path, "--json", capsys=capsys)[1]))["late"] == [{"file": late, "node": "n2"}]
