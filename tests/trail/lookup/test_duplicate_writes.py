"""A write that has its node's record and the leader's is counted once, and shown with the node's."""

import json

import pytest

from keycluster.cli.main import main
from keycluster.simulations.benchmarks.trail_search import deliver
from keycluster.trail.lookup import paging
from keycluster.trail.reading.sources import DirectorySource
from tests.support.trail.lookup.searches import all_pages
from tests.support.trail.reading.delivered import arn, record
from tests.support.trail.reading.plain_records import add_regions_trail, event, write_files
from tests.support.trail.summaries import summarise

TIME = "2025-12-01T23:58:00"


def write_record(folder, node, *, packed_at):
    """Delivers the write's record with a later read's, which dates the file."""
    write = record(1, TIME, "DisableKey", version=2, event=b"e" * 16, is_applied=True, resource=arn("k"))
    deliver(folder, [write, record(2, packed_at, version=2)], node=node, incarnation=node)


@pytest.mark.parametrize("changes_node", [False, True])
@pytest.mark.parametrize("merged", ["none", "first", "second", "both"])
@pytest.mark.parametrize("packed_at", ["2025-12-01T23:59", "2025-12-02T00:03"])
def test_totals_count_it_once_on_any_pages(tmp_path, monkeypatch, packed_at, merged, changes_node):
    monkeypatch.setattr(paging, "WORK_MIN", 0)
    files = [("a", TIME), ("b", packed_at)]
    for number, (node, time) in enumerate(reversed(files) if merged == "second" else files):
        write_record(tmp_path, node, packed_at=time)
        if merged != "none" and number == (merged == "both"):
            summarise(tmp_path)
    source, fields = DirectorySource(tmp_path), {"operation": "DisableKey", "changes_node": changes_node}
    for by_role in (False, True):
        pages = all_pages(source, group_by_caller=True, group_by_role=by_role, **fields)
        assert sum(one.events for page in pages for one in page.callers) == 1
    assert sum(one.events for page in all_pages(source, interval_seconds=60, **fields) for one in page.counts) == 1


@pytest.mark.parametrize("details", [{"userAgent": "boto3"}, {"tlsDetails": {"tlsVersion": "TLSv1.3"}}])
@pytest.mark.parametrize("is_leader_first", [False, True])
def test_the_leaders_record_never_displaces_the_nodes(tmp_path, capsys, details, is_leader_first):
    shared = {"eventID": "same", "chain": {"appliedAt": f"{TIME}.5Z"}}
    full, from_journal = (event(TIME, "DisableKey", **shared, **more) for more in (details, {"userAgent": ""}))
    write_files(tmp_path, *((from_journal, full) if is_leader_first else (full, from_journal)))
    add_regions_trail(tmp_path)
    for order in ([], ["--oldest-first"]):
        assert main(["audit", "query", str(tmp_path), "--json", *order]) == 0
        assert json.loads(capsys.readouterr().out) == full
    source = DirectorySource(tmp_path)
    for stream_bytes in (1, 1 << 20):
        events = [one for page in all_pages(source, stream_bytes=stream_bytes) for one in page.events]
        assert [json.loads(one.cloud_trail_event) for one in events] == [full]
