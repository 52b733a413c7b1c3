"""With summaries, a search has the result of a scan, but opens only the log files whose records it needs."""

import json
import os
import random
import shutil
from collections import Counter

import pytest

from keycluster.cli.main import main
from keycluster.client.trail_search import by_role
from keycluster.cluster.wire.trail import LookupAttribute
from keycluster.node.kms.audit.record import EarlierCaller, RecordedCaller, RoleSession
from keycluster.node.kms.audit.summaries.content import decode_summary, encode_summary
from keycluster.simulations.benchmarks.trail_search import arn, deliver
from keycluster.trail.lookup import paging, total_pages
from keycluster.trail.lookup.link_index import LinkIndexes
from keycluster.trail.reading import excerpts
from keycluster.trail.reading.sources import DirectorySource
from tests.support.trail.lookup.searches import all_pages
from tests.support.trail.reading.delivered import ACCESS_KEY, ACCOUNT, moment, record
from tests.support.trail.reading.plain_records import event, on_key, write_files
from tests.support.trail.summaries import summarise

BY_ROLE = {"group_by_caller": True, "group_by_role": True}
RARE = arn(7)
CUT = moment("2025-12-02T09:02").timestamp()


def session(number):
    """Even numbers are a pod's sessions. The others have no origin, like those of older releases."""
    origin = () if number % 2 else (EarlierCaller(ACCOUNT, "WebIdentityUser", "pod", "https://issuer.test"),)
    role = RoleSession(f"arn:aws:iam::{ACCOUNT}:role/api", 0, origin=origin)
    caller = RecordedCaller(f"arn:aws:sts::{ACCOUNT}:assumed-role/api/s{number}", "AROAAPI", role)
    return {"caller": caller, "access_key_id": f"ASIA{number:016}"}


def deliver_node(folder, node):
    """Delivers two files on each of three days, and returns the records."""
    draw, records = random.Random(node), []
    for segment, hour in enumerate(f"2025-12-0{day}T{hour}" for day in (1, 2, 3) for hour in ("09", "15")):
        for minute in range(5):
            fields = {"resource": arn(draw.randrange(2)), "error": draw.choice(("", "", "AccessDenied"))}
            fields |= session(draw.randrange(4)) | ({} if records or node != "a" else {"resource": RARE})
            name = draw.choice(("Encrypt", "Decrypt"))
            records.append(record(len(records) + 1, f"{hour}:0{minute}", name, version=2, **fields))
        deliver(folder, records[-5:], node=node, incarnation=node, segment=segment)
    return records


@pytest.fixture
def merged(tmp_path):
    deliver_node(tmp_path, "a")
    started = {"credentials": {"accessKeyId": session(1)["access_key_id"]}}
    chain = {"incarnation": "plain"}
    write_files(
        tmp_path,
        event("2025-12-01T08:00", "CreateAlias", {"aliasName": "alias/a"}, resources=on_key(arn(0)), chain=chain),
        event("2025-12-01T08:01", "sts:AssumeRole", responseElements=started, chain=chain),
        event("2025-12-02T10:00", "RefusedRequests", errorCode="ThrottlingException", chain=chain),
    )
    summarise(tmp_path)
    return tmp_path


@pytest.fixture
def untidy(merged):
    """Also has a late node, redelivered records, and missing summaries."""
    late = deliver_node(merged, "b")
    deliver(merged, late[12:18], node="b", incarnation="b", segment=99)
    for path in (*sorted(merged.glob("Summaries/*/files-*/**/*.gz"))[::3], max(merged.glob("*/*/days-*/**/*.gz"))):
        path.unlink()
    return merged


@pytest.fixture
def opened(monkeypatch):
    """The names of the log files that are read."""
    names, read = [], DirectorySource.read

    def noting(source, name, bytes_max):
        names.extend([name] * name.startswith("AWSLogs/"))
        return read(source, name, bytes_max)

    monkeypatch.setattr(DirectorySource, "read", noting)
    return names


def result(directory, **fields):
    found, counts = list(all_pages(DirectorySource(directory), max_results=9, **fields)), Counter()
    for one in (one for page in found for one in page.counts):
        counts.update({(one.start_time, "calls"): one.events, (one.start_time, "errors"): one.errors})
    events = [one.event_id for page in found for one in page.events]
    return events or counts or by_role(one for page in found for one in page.callers), found[-1].omissions


def printed(capsys, *words):
    status, output = main(["audit", "query", *map(str, words)]), capsys.readouterr()
    assert status == ("incomplete: " in output.err)
    return output


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fields", "are_rows_exact"),
    [
        ({}, True),
        ({"key": "alias/a"}, True),
        ({"key": RARE}, True),
        ({"operation": "Decrypt", "result": "error"}, True),
        ({"start_time": CUT}, True),
        ({"end_time": CUT, "key": arn(1)}, True),
        ({"principal": "web-identity/pod"}, True),
        ({"principal": f"arn:aws:sts::{ACCOUNT}:assumed-role/api/*"}, True),
        ({"principal": "assumed-role/api/s2"}, False),
        ({"principal": session(2)["access_key_id"]}, False),
        ({"principal": ACCESS_KEY, "operation": "*crypt"}, False),
        ({"lookup_attributes": (LookupAttribute(attribute_key="Username", attribute_value="s1"),)}, False),
    ],
)
def test_results_equal_a_scans_however_small_the_limits_are(untidy, monkeypatch, fields, are_rows_exact):
    for kind in ({}, BY_ROLE, {"interval_seconds": 86_400}, {"interval_seconds": 120}):
        expected = result(untidy, no_summaries=True, **fields, **kind)
        assert expected[0]
        assert result(untidy, **fields, **kind) == expected
        # A scan's totals are deduplicated only at one node.
        is_scan = kind and (not are_rows_exact or kind == {"interval_seconds": 120})
        with monkeypatch.context() as patch:
            for module, limit, value in (
                (paging, "PAGE_BYTES_MAX", 3_000),
                (paging, "WORK_MIN", 0),
                (total_pages, "PENDING_MAX", 2),
                (excerpts, "ROWS_MAX", 2),
                (excerpts, "EXCERPT_BYTES_MAX", 1),
            ):
                patch.setattr(module, limit, value)
                for changes_node in {False, not is_scan}:
                    assert result(untidy, **fields, **kind, changes_node=changes_node) == expected, (kind, limit)


@pytest.mark.slow
@pytest.mark.parametrize(
    "options", ["--key=alias/a", "--since=2025-12-02T09:02", "--until=2025-12-02T09:02", f"--caller={ACCESS_KEY}"]
)
def test_a_search_of_files_prints_the_same_as_a_scan(untidy, capsys, tmp_path_factory, options):
    copy = shutil.copytree(untidy, tmp_path_factory.mktemp("copy") / "trail")
    for form in (["--json"], ["--by-caller"], ["--by-caller", "--json"]):
        expected = printed(capsys, untidy, copy, options, *form, "--no-summaries")
        assert printed(capsys, untidy, copy, options, *form) == expected


def test_totals_and_writes_open_no_log_file(merged, opened, capsys):
    for fields in ({"key": "alias/a", **BY_ROLE}, {"interval_seconds": 60}, {"writes_only": True}):
        assert result(merged, **fields)[0]
    assert "assumed-role/api/*" in printed(capsys, merged, "--key=alias/a", "--by-caller").out
    assert opened == []


def test_a_rare_keys_event_opens_only_its_file(merged, opened, capsys):
    assert len(result(merged, key=RARE)[0]) == len(opened) == 1
    assert len(printed(capsys, merged, "--key", RARE, "--json").out.splitlines()) == len(set(opened)) == 1


def test_the_newest_record_of_files_is_found_without_listing_old_days(merged, capsys, monkeypatch):
    for day in range(1, 20):
        write_files(merged, event(f"2025-11-{day:02}", "Decrypt"))
    summarise(merged)
    listed, scandir = [], os.scandir
    monkeypatch.setattr(os, "scandir", lambda path: listed.append(str(path)) or scandir(path))
    assert printed(capsys, merged, "--key", RARE, "--limit=1", "--json").out
    assert listed
    assert not [path for path in listed if path.endswith("/11/01")]


def test_sessions_are_grouped_by_role_and_origin_except_in_the_released_json(merged, capsys):
    words = (merged, "--caller=role/api", "--by-caller")
    assert len(printed(capsys, *words).out.splitlines()[1:]) == 2
    assert len(json.loads(printed(capsys, *words, "--json").out)) == 4
    roles = json.loads(printed(capsys, *words, "--json", "--by-role").out)
    assert sorted(one["started_by"] for one in roles) == [[], ["web-identity/pod"]]
    assert result(merged, group_by_caller=True) == result(merged, **BY_ROLE)


def test_no_summaries_finds_the_calls_that_wrong_summaries_lack(merged, capsys):
    fields = {"key": "alias/a", "links": LinkIndexes(), **BY_ROLE}
    expected, table = result(merged, key="alias/a", **BY_ROLE), printed(capsys, merged, "--key=alias/a")
    for path in merged.glob("Summaries/**/*.gz"):
        path.write_bytes(encode_summary(decode_summary(path.read_bytes())[0], {}))
    assert not result(merged, **fields)[0]
    assert result(merged, no_summaries=True, **fields) == expected
    assert printed(capsys, merged, "--key=alias/a", "--no-summaries") == table


def test_a_search_fails_if_a_half_returned_day_is_merged_again(merged, monkeypatch):
    monkeypatch.setattr(paging, "PAGE_BYTES_MAX", 1)
    found = all_pages(DirectorySource(merged), **BY_ROLE)
    next(found)
    deliver_node(merged, "b")
    summarise(merged)
    with pytest.raises(total_pages.TrailChanged):
        next(found)
