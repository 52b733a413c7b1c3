"""Paged searches return every matching event once, newest first, however early each page ends."""

import gzip
import random
from collections import Counter

import pytest

from keycluster.client.trail_search import by_caller
from keycluster.cluster.wire.trail import CONSOLE_USER_AGENT, LookupAttribute
from keycluster.node.kms.audit.record import RecordedCaller, RequestOrigin
from keycluster.simulations.benchmarks.trail_search import arn, deliver
from keycluster.trail.lookup import paging
from keycluster.trail.reading.filters import NeverMatches
from keycluster.trail.reading.sources import DirectorySource
from tests.support.trail.lookup.searches import all_pages, both_ways
from tests.support.trail.reading.delivered import ACCESS_KEY, ACCOUNT, OTHER, moment, record

NOON = moment("2026-12-19T12:00").timestamp()


def attribute(name, value):
    return {"lookup_attributes": (LookupAttribute(attribute_key=name, attribute_value=value),)}


FILTERS = {
    "none": ({}, lambda one: True),
    "key": ({"key": arn(1).rpartition("/")[2].upper()}, lambda one: one.resource == arn(1)),
    "several": (
        {"key": arn(0), "operation": "kms:Decrypt", "result": "success", "principal": "root"},
        lambda one: (one.resource, one.operation, one.error) == (arn(0), "Decrypt", ""),
    ),
    "error": ({"result": "error"}, lambda one: one.error),
    "code": ({"result": "AccessDeniedException"}, lambda one: one.error),
    "account": ({"principal": ACCOUNT}, lambda one: True),
    "until": ({"end_time": NOON}, lambda one: one.time <= NOON * 1e9),
    "from": ({"start_time": NOON}, lambda one: one.time >= NOON * 1e9),
    "name": (attribute("EventName", "Encrypt"), lambda one: one.operation == "Encrypt"),
    "resource": (attribute("ResourceName", arn(2)), lambda one: one.resource == arn(2)),
    "type": (attribute("ResourceType", "AWS::KMS::Key"), lambda one: True),
    "user": (attribute("Username", "root"), lambda one: True),
    "access key": (attribute("AccessKeyId", ACCESS_KEY), lambda one: True),
    "source": (attribute("EventSource", "kms.amazonaws.com"), lambda one: True),
    "read only": (attribute("ReadOnly", "true"), lambda one: True),
}


@pytest.fixture(scope="module")
def trail(tmp_path_factory):
    """Three nodes' overlapping files over three days, with many records in the same second, in 0.2.0's format."""
    folder, draw, records = tmp_path_factory.mktemp("trail"), random.Random(1), []
    for node in ("a", "b", "c"):
        times = sorted(f"2026-12-{draw.choice((18, 19, 20))}T{draw.choice((11, 12, 23))}:00" for _ in range(24))
        own = [
            record(
                number,
                time,
                draw.choice(("Encrypt", "Decrypt")),
                resource=arn(draw.randrange(3)),
                error=draw.choice(("", "", "AccessDeniedException")),
                request_id=f"{node}{number}",
            )
            for number, time in enumerate(times, 1)
        ]
        for first in range(0, len(own), 6):
            deliver(folder, own[first : first + 6], node=node, incarnation=node, segment=first)
        records += own
    deliver(folder, own[3:9], node=node, incarnation=node, segment=99)  # Delivered again.
    deliver(folder, [record(1, "2026-12-19T12:00", account=OTHER, resource=arn(1))])
    return DirectorySource(folder), records


@pytest.mark.slow
@pytest.mark.parametrize("is_hurried", [False, True], ids=["full pages", "one file a page"])
@pytest.mark.parametrize("node", [{}, {"changes_node": False}, {"changes_node": False, "stream_bytes": 9_000}], ids=str)
@pytest.mark.parametrize("name", FILTERS)
def test_pages_have_each_match_once_and_in_order(trail, monkeypatch, name, node, is_hurried):
    source, records = trail
    fields, matches = FILTERS[name]
    monkeypatch.setattr(paging, "WORK_MIN", 0 if is_hurried else 1 << 40)
    expected = sorted(
        (one for one in records if matches(one)), key=lambda one: (one.time, one.request_id[0], one.number)
    )
    assert expected
    for way in both_ways(source.root):
        found = [event for page in all_pages(source, **way, **node, max_results=7, **fields) for event in page.events]
        ids = [event.cloud_trail_event.partition('"requestID":"')[2].partition('"')[0] for event in found]
        assert ids == [one.request_id for one in reversed(expected)]


def test_counts_from_summaries_equal_those_from_files(trail):
    source, records = trail
    cold, warm = (list(all_pages(source, interval_seconds=3_600, **way)) for way in both_ways(source.root))
    assert cold == warm
    assert sum(count.events for page in cold for count in page.counts) == len(records)


@pytest.mark.parametrize("page_bytes", [1, 5_000, 1 << 20])
@pytest.mark.parametrize("changes_node", [False, True])
def test_groups_count_each_callers_events_however_small_a_page_is(tmp_path, monkeypatch, page_bytes, changes_node):
    users = [RecordedCaller(f"arn:aws:iam::{ACCOUNT}:user/u{number}", f"AIDA{number}") for number in range(7)]
    records = [record(number, f"2026-12-20T04:{number:02}", caller=users[number**2 % 7]) for number in range(1, 41)]
    for first in (0, 20):
        deliver(tmp_path, records[first : first + 20], segment=first)
    monkeypatch.setattr(paging, "PAGE_BYTES_MAX", page_bytes)
    found = list(all_pages(DirectorySource(tmp_path), group_by_caller=True, changes_node=changes_node))
    totals = by_caller(group for page in found for group in page.callers)
    assert {one.principal: one.events for one in totals} == Counter(one.caller.principal for one in records)
    assert max(one.last_time for one in totals) - min(one.first_time for one in totals) == 39 * 60
    assert (len(found) > 1) == (page_bytes < 1 << 20)


def test_only_the_consoles_successful_reads_of_metadata_are_hidden(tmp_path):
    console = {"origin": RequestOrigin("192.0.2.1", CONSOLE_USER_AGENT)}
    calls = [
        ("DescribeKey", console),
        ("DescribeKey", {}),
        ("DescribeKey", console | {"error": "AccessDenied"}),
        *((name, console) for name in ("Decrypt", "DisableKey", "ReadBackup")),
    ]
    deliver(
        tmp_path, [record(n, "2026-12-20T04:00", name, version=2, **rest) for n, (name, rest) in enumerate(calls, 1)]
    )
    source = DirectorySource(tmp_path)
    for way in both_ways(source.root):
        (listed,) = all_pages(source, **way, max_results=9, hide_console_reads=True)
        (counted,) = all_pages(source, **way, interval_seconds=60, hide_console_reads=True)
        assert len(listed.events) == counted.counts[0].events == 5


def test_a_search_beyond_the_oldest_file_says_where_the_trail_starts(trail):
    for start_time, expected in ((None, moment("2026-12-18").timestamp()), (NOON, None)):
        assert list(all_pages(trail[0], max_results=50, start_time=start_time))[-1].trail_start == expected


@pytest.mark.slow
@pytest.mark.parametrize("name", ["none", "several", "until", "from"])
@pytest.mark.parametrize("kind", [{"max_results": 2}, {"interval_seconds": 3_600}])
def test_a_search_in_parts_equals_one_in_whole_files(trail, monkeypatch, name, kind):
    whole = list(all_pages(trail[0], **kind, **FILTERS[name][0]))
    for limit in ("parts.WHOLE_BYTES_MAX", "parts.PART_BYTES", "files.BLOCK_BYTES_MAX"):
        monkeypatch.setattr(f"keycluster.trail.reading.{limit}", 500)
    assert list(all_pages(trail[0], **kind, **FILTERS[name][0])) == whole


def test_a_node_continues_its_own_search_without_reading_a_file_again(trail, monkeypatch):
    names, read = Counter(), DirectorySource.read
    monkeypatch.setattr(DirectorySource, "read", lambda *given: names.update([given[1]]) or read(*given))
    assert len(list(all_pages(trail[0], max_results=1, no_summaries=True, changes_node=False))) >= len(trail[1])
    assert set(names.values()) == {1}


@pytest.mark.parametrize("content", [b"junk", gzip.compress(b'{"Records":[1]}')], ids=["no gzip", "no record"])
def test_a_damaged_file_is_counted_and_skipped(tmp_path, content):
    for segment in (1, 2):
        deliver(tmp_path, [record(segment, "2026-12-19T12:00")], segment=segment)
    next(tmp_path.rglob("*.json.gz")).write_bytes(content)
    (page,) = all_pages(DirectorySource(tmp_path), max_results=5)
    assert (len(page.events), page.unreadable_files) == (1, 1)


@pytest.mark.parametrize("field", ["key", "principal", "resource", "operation", "result"])
def test_a_filter_that_can_never_match_is_an_error(trail, field):
    with pytest.raises(NeverMatches):
        next(all_pages(trail[0], **{field: "no such/thing"}))


@pytest.mark.parametrize("stream_bytes", [1, 9_000, 20_000])
def test_a_second_with_more_events_than_a_stream_may_hold(tmp_path, stream_bytes):
    deliver(tmp_path, [record(number, "2026-12-20T04:00") for number in range(1, 12)])

    def found(**limit):
        return [event for page in all_pages(DirectorySource(tmp_path), max_results=3, **limit) for event in page.events]

    whole = found()
    assert (len(whole), found(stream_bytes=stream_bytes, changes_node=False)) == (11, whole)
