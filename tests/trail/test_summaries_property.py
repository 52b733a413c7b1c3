"""Whatever happens to a trail and its summaries, searches and bills equal those of a full scan.

The expected results share no code with the product. They come from the log files' plain JSON and, for key-hours, from
the writes that the test made.
"""

import gzip
import json
import shutil
from collections import Counter
from contextlib import ExitStack
from datetime import UTC, datetime

import pytest
import trio
import trio.testing

from keycluster.cli.main import main
from keycluster.client.trail_search import by_role
from keycluster.cluster.types import SECOND
from keycluster.cluster.wire.trail import LookupEventsRequest
from keycluster.node.kms.audit import key_inventory, packing
from keycluster.node.kms.audit.lookup_messages import Search, SearchPage, Task
from keycluster.trail import summarising
from keycluster.trail.checking.files import TrailFiles
from keycluster.trail.checking.summaries import CONTRADICTS, MISLISTS
from keycluster.trail.checking.trail import check_trail
from keycluster.trail.lookup.process import Worker
from keycluster.trail.reading.lifecycles import Month
from keycluster.trail.reading.scratch import open_scratch
from keycluster.trail.reading.sources import DirectorySource
from keycluster.trail.reading.usage import BilledTrail, count_months, count_usage
from tests.support.context_on_memory import REGION
from tests.support.trail.eventful_trail import ACCOUNTS, ALIAS, ROLES, EventfulTrail
from tests.support.trail.reading.delivered import Heard, moment

SEEDS = [pytest.param(seed, marks=() if seed < 4 else pytest.mark.nightly) for seed in range(24)]
MONTHS = [Month.parse(f"2027-0{number}") for number in range(1, 6)]
NOW = moment("2027-07-01")
HOUR_S = 3_600
MEMORY = 256 << 20


@pytest.fixture(scope="module", params=SEEDS)
def world(request, tmp_path_factory):
    world = EventfulTrail(tmp_path_factory.mktemp("trail"), request.param)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(key_inventory, "KEYS_PER_PART", 2)
        patch.setattr(packing, "SMALL_BYTES", 4_000)
        patch.setattr(summarising, "APART_BYTES", 1_000)
        patch.setattr("trio._core._run._ALLOW_DETERMINISTIC_SCHEDULING", True)
        patch.setattr("trio._core._run._r", world.draw)
        trio.run(world.write, clock=trio.testing.MockClock(autojump_threshold=0))
    return world


def scan(folders, account="*"):
    """Returns each event once, with its `second` and its number of `calls`."""
    events = {}
    for path in (path for folder in folders for path in folder.glob(f"AWSLogs/{account}/CloudTrail/**/*.gz")):
        for event in json.loads(gzip.decompress(path.read_bytes()))["Records"]:
            second = datetime.fromisoformat(event["eventTime"]).timestamp()
            second = second or datetime.fromisoformat(path.name.split("_")[3]).timestamp() + 59
            events[event["eventID"]] = event | {"second": second, "calls": event["additionalEventData"].get("count", 1)}
    return list(events.values())


def keys_of(event):
    return [resource["ARN"].rpartition("/")[2] for resource in event.get("resources", ())]


def operation_of(event):
    return f"sts:{event['eventName']}" if event["eventSource"].startswith("sts.") else event["eventName"]


def without_copies(events):
    return [event for event in events if event["userIdentity"].get("type") != "AWSAccount"]


def payer_of(event, by_owner):
    owners = [resource["accountId"] for resource in event.get("resources", ()) if by_owner and "errorCode" not in event]
    return [*owners, event["userIdentity"]["accountId"]][0]


def expected_bill(world, events, account, month, *, by_owner=False):
    """It uses only the callers' own records, whereas a bill by owner reads the owner's copies."""
    begin, end = int(month.begin.timestamp()), int(month.end.timestamp())
    calls, refused, hours = Counter(), Counter(), Counter()
    for event in without_copies(events):
        is_own_call = event["eventType"] == "AwsApiCall" and payer_of(event, by_owner) == account
        is_billed = event["eventSource"] == "kms.amazonaws.com" or event["eventName"] == "RefusedRequests"
        if is_own_call and is_billed and begin <= event["second"] < end:
            name = [*keys_of(event), ""][0], event["eventName"]
            calls[name] += event["calls"]
            refused[name] += event["calls"] * ("errorCode" in event)
    billed = set()
    for timeline in world.timelines:
        for key_id, key in timeline.keys.items():
            pending_since = next((since for since, until in key.cancelled if until // SECOND >= end), key.pending_since)
            for number, start in enumerate(key.starts[:3] if key.account == account else ()):
                first = max(begin, start // SECOND, timeline.begin // SECOND) // HOUR_S * HOUR_S
                last = min(end, timeline.end // SECOND, (pending_since or timeline.end) // SECOND)
                billed.update((key_id, number, hour) for hour in range(first, last, HOUR_S))
    hours.update(key_id for key_id, _, _ in billed)
    return {name: (calls[name], refused[name]) for name in calls}, dict(hours)


def bill_of(usage):
    calls = {(one.key.key_id, one.operation): (one.calls, one.refused) for one in usage.calls}
    return calls, {one.key.key_id: one.hours for one in usage.keys}


def test_the_trail_has_finished_days_and_late_files(world):
    marks = {path.suffix for folder in world.folders for path in folder.glob("Summaries/*/marks-1/**/*.*")}
    assert marks == {".finished", ".late"}


def test_verification_takes_no_genuine_or_damaged_summary_for_a_forgery(world):
    for folder in world.folders:
        report = check_trail(TrailFiles([DirectorySource(folder)]), keys={}, checks_summaries=True)
        assert [finding.file for finding in report.findings if finding.problem in (CONTRADICTS, MISLISTS)] == []


@pytest.fixture
def opened(monkeypatch):
    """The accounts whose objects have been read."""
    accounts, read = set(), DirectorySource.read

    def noting(source, name, bytes_max):
        accounts.add(name.split("/")[1])
        return read(source, name, bytes_max)

    monkeypatch.setattr(DirectorySource, "read", noting)
    return accounts


@pytest.mark.parametrize("account", ACCOUNTS)
def test_bills(world, account, opened, tmp_path):
    events, heard = scan(world.folders, account), Heard()
    expected = {month: expected_bill(world, events, account, month) for month in MONTHS}
    sources = [*map(DirectorySource, world.folders)]
    for uses_summaries in (True, False):
        with open_scratch() as scratch:
            trail = BilledTrail(sources, account, heard, uses_summaries=uses_summaries)
            for usage in count_months(trail, scratch, months=MONTHS, now=NOW):
                assert bill_of(usage) == expected[usage.month]

    # Each month alone, after the records of the first keys' creation have expired, with one directory given twice.
    expired = lambda folder, _names: ["01"] if folder.endswith("/2027") else []  # noqa: E731
    copies = [DirectorySource(shutil.copytree(one, tmp_path / one.name, ignore=expired)) for one in world.folders]
    for month in MONTHS[2:]:
        trail = BilledTrail([*copies, copies[0]], account, heard)
        assert bill_of(count_usage(trail, month=month, now=NOW)) == expected[month]
    assert heard.unreadable == {}
    assert opened <= {account, "000000000000"}


@pytest.mark.parametrize("by_owner", [False, True])
def test_all_accounts_bills(world, by_owner, capsys):
    events, options = scan(world.folders), ["--all-accounts", "--json", *["--by-owner"] * by_owner]
    for month in MONTHS[1:4]:
        main(["audit", "usage", *map(str, world.folders), f"--month={month}", *options])
        assert {
            one["account"]: {
                (row["key"] or "", row["operation"]): (row["calls"], row["refused"]) for row in one["calls"]
            }
            for one in json.loads(capsys.readouterr().out)
        } == {account: expected_bill(world, events, account, month, by_owner=by_owner)[0] for account in ACCOUNTS}


def searches(events, draw):
    """Yields filters, with the events that match. Periods begin and end inside days and files."""
    used = sorted(key for event in events for key in keys_of(event))
    named = [event for event in events if (event["requestParameters"] or {}).get("aliasName") == ALIAS]
    aliased = {key for event in named for key in keys_of(event)}  # UpdateAlias also lists the former key.
    key, role = draw.choice(used), draw.choice(ROLES)
    tests = [
        ({}, lambda _event: True),
        ({"key": key}, lambda event: key in keys_of(event)),
        ({"key": ALIAS}, lambda event: aliased.intersection(keys_of(event))),
        ({"principal": f"role/{role}"}, lambda event: f"/{role}/" in event["userIdentity"].get("arn", "")),
        ({"operation": "RotateKeyOnDemand"}, lambda event: event["eventName"] == "RotateKeyOnDemand"),
        ({"result": "AccessDenied"}, lambda event: event.get("errorCode") == "AccessDenied"),
    ]
    seconds = sorted({event["second"] for event in events})
    for filters, matches in tests:
        start, end = draw.choice((sorted(draw.sample(seconds, 2)), (seconds[0], seconds[-1])))
        found = [event for event in events if matches(event) and start <= event["second"] <= end]
        yield filters | {"start_time": start, "end_time": end}, found


def expected_callers(events):
    """Returns the calls by operation, the errors, and the first and last time, for each role and origin."""
    groups = {}
    for event in events:
        who, origin = event["userIdentity"], event["additionalEventData"]["keycluster"].get("sessionOrigin", ())
        name = who["accountId"] if who.get("type") == "AWSAccount" else who.get("arn", "")
        name = f"{name.rpartition('/')[0]}/*" if "assumed-role" in name else name
        groups.setdefault((name, *(f"web-identity/{one['userName']}" for one in origin)), []).append(event)
    return {
        name: (
            sum((Counter({operation_of(event): event["calls"]}) for event in group), Counter()),
            sum(event["calls"] for event in group if "errorCode" in event),
            min(event["second"] for event in group),
            max(event["second"] for event in group),
        )
        for name, group in groups.items()
    }


@pytest.mark.parametrize("in_all_accounts", [None, True])
@pytest.mark.parametrize("account", ACCOUNTS)
def test_searches_at_a_node(world, account, in_all_accounts, opened):
    folder, draw, worker = world.folders[0], world.queries(account), Worker(ExitStack(), MEMORY)

    def pages(**fields):
        cursor, seconds = "", draw.choice((0, 60))  # Without time, each page does the least that it can.
        request, moves = LookupEventsRequest(**fields, in_all_accounts=in_all_accounts), draw.choice((0, 0.5, 1))
        while True:
            if draw.random() < moves:  # As if another node served the page.
                worker.caches.streams.clear()
            search = Search(account, request, cursor, now=NOW.timestamp())
            page = worker.run(Task(REGION, bytes(folder), search, MEMORY, seconds))
            assert isinstance(page, SearchPage), page
            assert not page.response.unreadable_files
            yield page.response
            if not (cursor := page.cursor):
                return

    for filters, matching in searches(scan([folder], account), draw):
        # The caller's own account finds its calls, unless only this one knows the alias.
        expected = without_copies(matching) if in_all_accounts and filters.get("key") != ALIAS else matching
        filters["no_summaries"] = draw.random() < 0.2
        found = [event for page in pages(**filters, max_results=draw.choice((20, 200))) for event in page.events]
        assert sorted(event.event_id for event in found) == sorted(event["eventID"] for event in expected), filters
        assert [event.event_time for event in found] == sorted((one["second"] for one in expected), reverse=True)
        groups = [one for page in pages(**filters, group_by_caller=True, group_by_role=True) for one in page.callers]
        totals = {
            (one.principal, *one.started_by): (one.operations, one.errors, one.first_time, one.last_time)
            for one in by_role(groups)
        }
        assert totals == expected_callers(expected), filters
        assert {one.latest.event_id for one in groups} <= {event["eventID"] for event in expected}
    assert opened == {account}


@pytest.mark.parametrize("options", [[], ["--all-accounts"]], ids=str)
def test_searches_of_files(world, options, capsys):
    flags = {"principal": "caller", "result": "error", "start_time": "since", "end_time": "until"}
    for filters, matching in searches(scan(world.folders), world.queries("files")):
        expected = without_copies(matching) if options else matching
        command = ["audit", "query", *map(str, world.folders), "--json", *options]
        for name, value in filters.items():
            text = f"{datetime.fromtimestamp(value, UTC):%Y-%m-%dT%H:%M:%S}" if name.endswith("time") else value
            command += [f"--{flags.get(name, name)}", text]
        status, printed = main(command), capsys.readouterr()
        assert status == ("incomplete: " in printed.err)
        found = [json.loads(line)["eventID"] for line in printed.out.splitlines()]
        assert sorted(found) == sorted(event["eventID"] for event in expected), filters
        assert main([*command, "--by-role"]) in (0, 1)
        totals = {
            (one["caller"] or "", *one["started_by"]): (
                one["operations"],
                one["errors"],
                *(datetime.fromisoformat(one[end]).timestamp() for end in ("first", "last")),
            )
            for one in json.loads(capsys.readouterr().out)
        }
        assert totals == expected_callers(expected), filters
