"""An operator's search finds each custody change once, and says if it can't."""

import json

import pytest
from msgspec.structs import replace

from keycluster.cli.main import main
from keycluster.cluster.schema.audit.journal import REGION_ACCOUNT
from keycluster.cluster.wire.trail import LookupEventsRequest
from keycluster.node.kms.audit.lookup_messages import Search
from keycluster.simulations.benchmarks.trail_search import deliver
from keycluster.trail.lookup import pages, paging
from keycluster.trail.reading.account_files import OperatorFiles
from keycluster.trail.reading.sources import DirectorySource
from tests.support.trail.reading.delivered import ACCOUNT, OTHER, moment, record
from tests.support.trail.summaries import summarise

UPGRADE = moment("2026-12-17T00:00").timestamp()


def write(number, time, operation, **fields):
    return record(number, time, operation, event=bytes([number]) * 16, is_applied=True, version=2, **fields)


@pytest.fixture
def trail(tmp_path):
    own = write(1, "2026-12-18T10:00:01", "SetRecoveryKey")
    thiefs = write(2, "2026-12-18T10:00:02", "IssueJoinToken", account=OTHER)
    records = (
        own,
        thiefs,
        *(replace(one, account="", shared_by=one.account) for one in (own, thiefs)),
        write(3, "2026-12-19T10:00", "AdmitNode", account="", is_region=True),
        write(4, "2026-12-19T11:00", "ActivateDomainKey", account="", is_region=True),
        record(5, "2026-12-19T12:00", "RefusedRequests", account="", error="UnrecognizedClientException", count=9),
        record(6, "2026-12-20T10:00", "Decrypt"),
        record(7, "2026-12-20T10:00", "StopArchive", account=OTHER, error="AccessDenied"),
    )
    for segment, one in enumerate(records):
        deliver(tmp_path, [one], segment=segment)
    summarise(tmp_path)
    return tmp_path


def all_pages(trail, since=0.0, **fields):
    source, cursor = DirectorySource(trail), ""
    files, caches = OperatorFiles(source, "us-east-1", ACCOUNT), pages.Caches()
    for _ in range(50):
        search = Search(ACCOUNT, LookupEventsRequest(**fields), cursor, custody_since=since)
        page = pages.search_page(files, caches, search, seconds=0)
        yield page.response
        if not (cursor := page.cursor):
            return
    raise AssertionError("the search doesn't end")


@pytest.mark.parametrize("work", [0, paging.WORK_MIN])
def test_an_operators_pages_merge_its_trail_with_the_custody_changes(trail, monkeypatch, work):
    monkeypatch.setattr(paging, "WORK_MIN", work)
    names = [one.event_name for page in all_pages(trail) for one in page.events]
    assert names == ["Decrypt", "AdmitNode", "IssueJoinToken", "SetRecoveryKey"]
    assert sum(one.events for page in all_pages(trail, interval_seconds=60) for one in page.counts) == 4
    for by_role in (None, True):
        found = all_pages(trail, group_by_caller=True, group_by_role=by_role)
        assert sum(one.events for page in found for one in page.callers) == 4


@pytest.mark.parametrize(
    ("since", "fields", "is_incomplete"),
    [
        (0.0, {"operation": "AdmitNode"}, False),
        (UPGRADE, {"operation": "AdmitNode"}, True),
        (UPGRADE, {"writes_only": True}, True),
        (UPGRADE, {"custody_only": True}, True),
        (UPGRADE, {"custody_only": True, "start_time": UPGRADE}, False),
        (UPGRADE, {"operation": "Decrypt"}, False),
    ],
)
def test_the_time_before_the_upgrade_is_an_omission(trail, since, fields, is_incomplete):
    *_, last = all_pages(trail, since, **fields)
    assert bool(last.omissions) is is_incomplete


def test_files_show_each_change_once(trail, capsys):
    command = ["audit", "query", str(trail), "--custody", "--json"]
    assert main(command) == 0
    printed = capsys.readouterr()
    names = [json.loads(line)["eventName"] for line in printed.out.splitlines()]
    assert names == ["AdmitNode", "IssueJoinToken", "SetRecoveryKey"]
    assert "incomplete" not in printed.err
    (trail / "AWSLogs" / REGION_ACCOUNT).rename(trail / "elsewhere")
    assert main(command) == 1
    assert "incomplete" in capsys.readouterr().err
    assert main([*command, "--operation", "Decrypt"]) == main([*command, "--refused"]) == 2
