"""A search says what it left out, on files and at a node alike."""

import json

import pytest

from keycluster.cli.main import main
from keycluster.client.trail_search import by_caller
from keycluster.node.kms.audit.gaps import former_store, restore
from keycluster.node.kms.audit.region_marks import REGION_MARKS
from keycluster.trail.lookup import paging
from keycluster.trail.reading.sources import DirectorySource
from keycluster.trail.reading.untraced import UNTRACED_TEXT
from tests.support.trail.lookup.searches import all_pages, both_ways
from tests.support.trail.reading.delivered import ACCESS_KEY, ACCOUNT, OTHER, arn, moment
from tests.support.trail.reading.plain_records import event, on_key, write_files

KEY, SPARE = (arn(f"{digit * 8}-12ab-34cd-56ef-1234567890ab") for digit in "12")
ALICES, UNUSED, FOREIGN = (f"AKIA{letter * 16}" for letter in "ABC")
ALICE = {"type": "IAMUser", "accountId": ACCOUNT, "accessKeyId": ALICES, "arn": f"arn:aws:iam::{ACCOUNT}:user/alice"}
GUEST = {"type": "AWSAccount", "accountId": OTHER}
OPTIONS = {"principal": "caller", "result": "error", "end_time": "until"}


def counted(time, count, code, who, **fields):
    return event(
        time, "RefusedRequests", errorCode=code, userIdentity=who, additionalEventData={"count": count}, **fields
    )


@pytest.fixture
def trail(tmp_path):
    session = {"credentials": {"accessKeyId": f"ASIA{'D' * 16}"}}
    write_files(
        tmp_path,
        event("2025-12-01", "iam:CreateAccessKey", responseElements={"accessKey": {"accessKeyId": UNUSED}}),
        event("2025-12-01", "sts:AssumeRole", userIdentity=ALICE, responseElements=session),
        event("2025-12-02", "DescribeKey", userIdentity=GUEST, resources=on_key(KEY), userAgent="keycluster-console"),
        counted("2025-12-03T10:00:30", 30, "AccessDenied", GUEST, resources=on_key(KEY)),
        counted("2025-12-04", 7, "ThrottlingException", {"type": "Unknown", "accountId": ACCOUNT}),
    )
    return tmp_path


def query(capsys, *words):
    status, printed = main(["audit", "query", *map(str, words), "--json"]), capsys.readouterr()
    assert status == ("incomplete: " in printed.err)
    return printed


@pytest.mark.parametrize(
    ("fields", "text", "is_said"),
    [
        ({"principal": FOREIGN}, "that account's id", True),
        ({"principal": "user/partner"}, "that account's id", True),
        ({"principal": UNUSED}, "that account's id", False),
        ({"principal": "root"}, "that account's id", False),
        ({"principal": "user/alice"}, "are included: 1.", True),
        ({"principal": ACCESS_KEY}, f"a search of their own: {UNUSED}.", True),
        ({"principal": ALICES}, "created access keys", False),
        ({"resource": "user/alice", "operation": "TagUser"}, "DeactivateAccessKey", False),
        ({"principal": ALICES}, "role sessions", False),
        ({"principal": ALICES}, "after its deactivation", True),
        ({"principal": ALICES}, "up to 7.", True),
        ({"resource": "user/alice"}, "DeactivateAccessKey", True),
        ({"key": KEY, "operation": "Encrypt"}, "up to 37.", True),
        ({"key": KEY}, "up to 7.", True),
        ({"key": SPARE}, "up to 7.", True),
        ({"operation": "Encrypt", "result": "AccessDenied"}, "up to 30.", True),
        ({"operation": "Encrypt", "principal": OTHER}, "up to 37.", True),
        ({"end_time": "2025-12-03T10:00:00"}, "up to 30.", True),
        ({"end_time": "2025-12-03T09:00:00"}, "only counted", False),
        ({}, "only counted", False),
    ],
)
def test_omissions_and_notes(trail, capsys, monkeypatch, *, fields, text, is_said):
    options = [f"--{OPTIONS.get(name, name)}={value}" for name, value in fields.items()]
    assert (text in query(capsys, trail, *options).err) == is_said
    monkeypatch.setattr(paging, "WORK_MIN", 0)
    fields = {name: moment(value).timestamp() if name == "end_time" else value for name, value in fields.items()}
    for way in both_ways(trail):
        *_, last = all_pages(DirectorySource(trail), **way, **fields)
        assert (text in " ".join((*last.notes, *last.omissions))) == is_said


def test_totals_add_up_counted_calls(trail, capsys):
    totals = {
        one["caller"]: (one["calls"], one["errors"]) for one in json.loads(query(capsys, trail, "--by-caller").out)
    }
    assert totals[OTHER] == (31, 30)
    source = DirectorySource(trail)
    for way in both_ways(source.root):
        groups = [one for page in all_pages(source, **way, group_by_caller=True) for one in page.callers]
        counts = [one for page in all_pages(source, **way, interval_seconds=60) for one in page.counts]
        for found in (by_caller(groups), counts):
            assert (sum(one.events for one in found), sum(one.errors for one in found)) == (40, 37)


def test_another_accounts_read_is_never_the_consoles(trail, capsys):
    printed, said = query(capsys, trail, "--operation", "DescribeKey", "--hide-console-reads")
    assert (len(printed.splitlines()), "claim to be the console's" in said) == (1, True)


@pytest.mark.parametrize(
    ("since", "until", "is_said"), [("11-01", "11-02", True), ("11-01", "12-09", True), ("12-08", "12-09", False)]
)
def test_files_say_where_the_trail_starts(trail, capsys, since, until, is_said):
    said = query(capsys, trail, f"--since=2025-{since}", f"--until=2025-{until}").err
    assert ("no records before 2025-12-01" in said) == is_said


@pytest.mark.parametrize("option", ["--refused", "--error=AccessDenied"])
def test_contradicting_results_keep_their_released_status(trail, capsys, option):
    printed, said = query(capsys, trail, "--succeeded", option)
    assert (printed, "has no error" in said) == ("", True)


@pytest.mark.parametrize(
    ("origin", "fields", "count", "is_said"),
    [
        ([GUEST], {"principal": OTHER}, 1, False),
        ([GUEST], {"principal": OTHER, "own_calls_only": True}, 0, False),
        ([GUEST], {"principal": "role/hop"}, 0, False),
        ([{"type": "Role", "arn": f"arn:aws:iam::{ACCOUNT}:role/team/hop"}], {"principal": "role/hop"}, 1, False),
        ([{"type": "WebIdentityUser", "userName": "pod"}], {"principal": "web-identity/pod"}, 1, False),
        ([{"type": "Unknown"}, GUEST], {"principal": "web-identity/pod"}, 0, True),
        (None, {"principal": OTHER}, 0, True),
        (None, {"principal": OTHER, "key": SPARE}, 0, False),
        (None, {"principal": "role/reader"}, 1, False),
        (None, {"principal": "root"}, 0, False),
    ],
)
def test_a_session_is_found_by_its_origin_or_reported(tmp_path, capsys, *, origin, fields, count, is_said):
    who = {"type": "AssumedRole", "accountId": ACCOUNT, "arn": f"arn:aws:sts::{ACCOUNT}:assumed-role/reader/s"}
    chain = origin and {"sessionOrigin": origin}
    write_files(tmp_path, event("2025-12-02", "Decrypt", userIdentity=who, resources=on_key(KEY), chain=chain))
    options = [
        "--no-sessions" if value is True else f"--{OPTIONS.get(name, name)}={value}" for name, value in fields.items()
    ]
    printed, said = query(capsys, tmp_path, *options)
    assert (len(printed.splitlines()), UNTRACED_TEXT in said) == (count, is_said)
    for way in both_ways(tmp_path):
        [page] = all_pages(DirectorySource(tmp_path), **way, **fields)
        assert (len(page.events), UNTRACED_TEXT in page.omissions) == (count, is_said)


@pytest.mark.parametrize(("day", "is_said"), [(1, False), (2, True), (4, True), (5, False)])
def test_files_report_a_recorded_gap_in_the_period(trail, capsys, day, is_said):
    gap = {"nodeId": "n2", "deliveredUntil": "2025-12-02T10:00:00Z", "removedAt": "2025-12-04T10:00:00Z"}
    write_files(trail, event("2025-12-04T10:00:01", "AuditTrailGap", account="0" * 12, responseElements=gap))
    said = query(capsys, trail, "--key", KEY, f"--since=2025-12-0{day}", f"--until=2025-12-0{day}").err
    assert ("incomplete: Calls at node n2" in said) == is_said


def test_files_without_the_regions_own_trail_are_incomplete(trail, capsys):
    assert "Restores and lost nodes can't be seen" in query(capsys, trail, "--succeeded").err
    write_files(trail, event("2025-12-01", "CreateRegion", account="0" * 12))
    assert "incomplete" not in query(capsys, trail, "--succeeded").err


@pytest.mark.parametrize(
    ("folder", "is_said"),
    [("keycluster/digest-keys", True), (f"{REGION_MARKS}eu-west-1", True), (f"{REGION_MARKS}us-east-1", False)],
)
def test_only_its_mark_shows_that_a_regions_trail_is_empty(trail, capsys, folder, is_said):
    (trail / folder).mkdir(parents=True)
    assert ("Restores and lost nodes can't be seen" in query(capsys, trail, "--succeeded").err) == is_said


@pytest.mark.parametrize("day", ["2025-11-20", "2025-12-01"])
def test_a_restore_may_have_lost_an_accounts_first_records(trail, capsys, day):
    write_files(trail, event(f"{day}T10:00:00", "RestoreRegion", account="0" * 12))
    assert "then restored" in query(capsys, trail, "--account", ACCOUNT).err
    *_, last = all_pages(DirectorySource(trail), gaps=(restore(int(moment(f"{day}T10:00:00").timestamp())),))
    assert "then restored" in " ".join(last.omissions)


@pytest.mark.parametrize("has_later_records", [False, True])
@pytest.mark.parametrize(("time", "is_said"), [("2025-11-29T10:00:00", False), ("2025-11-30T23:59:50", True)])
def test_a_restore_is_no_omission_once_its_day_has_expired(trail, time, is_said, has_later_records):
    """The record of a restore just before midnight can be in a file of the next day."""
    if has_later_records:
        write_files(trail, event("2025-12-01", "AdmitNode", account="0" * 12))
    second = int(moment(time).timestamp())
    *_, last = all_pages(DirectorySource(trail), gaps=(restore(second), former_store("n1", second)))
    said = " ".join(last.omissions)
    assert ("then restored" in said, "on its own disk" in said) == (is_said, True)
