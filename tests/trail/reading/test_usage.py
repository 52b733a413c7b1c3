"""Usage reports match the clients' own call counts exactly."""

import random
import shutil
from collections import Counter
from datetime import UTC, datetime
from pathlib import Path

import pytest

from keycluster.node.kms.audit.record import REFUSALS
from keycluster.simulations.benchmarks.trail_search import deliver
from keycluster.trail.reading.files import list_files
from keycluster.trail.reading.lifecycles import Month
from keycluster.trail.reading.sources import DirectorySource
from keycluster.trail.reading.usage import BilledTrail, Usage, count_usage
from tests.support.trail.reading.delivered import ACCOUNT, OTHER, Heard, arn, record

MONTH = Month.parse("2026-12")
LATER = datetime(2027, 6, 1, tzinfo=UTC)
PARAMETERS = {"Decrypt": 3, "GenerateDataKey": 4, "DescribeKey": 1, "ListKeys": 2}


@pytest.fixture(autouse=True, params=["in memory", "streamed"])
def _limits(request, monkeypatch):
    if request.param == "streamed":
        for name in ("parts.WHOLE_BYTES_MAX", "parts.PART_BYTES", "call_counts.COUNTERS_MAX"):
            monkeypatch.setattr(f"keycluster.trail.reading.{name}", 2)


def used(*folders: Path, now: datetime = LATER, heard: Heard | None = None) -> Usage:
    trail = BilledTrail([*map(DirectorySource, folders)], ACCOUNT, heard or Heard(), uses_summaries=heard is None)
    return count_usage(trail, month=MONTH, now=now)


def counts(usage: Usage) -> dict[tuple[str, str], tuple[int, int]]:
    return {(one.key.key_id, one.operation): (one.calls, one.refused) for one in usage.calls}


def test_calls_are_those_that_clients_made(tmp_path: Path) -> None:
    """On several nodes, around both ends of the month, with files that are there twice."""
    draw = random.Random(3)
    calls, refused = Counter[tuple[str, str]](), Counter[tuple[str, str]]()
    for segment in range(1, 60):
        node = draw.choice(("n1", "n2"))
        day = draw.choice(("11-30", "12-01", "12-15", "12-31", "01-01"))
        time = f"{2027 if day == '01-01' else 2026}-{day}T{draw.choice(('00:00:00', '12:00:00', '23:59:59'))}"
        records = []
        for number in range(segment * 100, segment * 100 + draw.randrange(1, 20)):
            operation, key = draw.choice([*PARAMETERS]), draw.choice(("k1", "k2"))
            account = draw.choice((ACCOUNT, ACCOUNT, OTHER))
            error = draw.choice(("", "", "DisabledException"))
            resource = "" if operation == "ListKeys" else arn(key, account)
            asked = (None,) * PARAMETERS[operation]
            records.append(
                record(number, time, operation, account=account, resource=resource, parameters=asked, error=error)
            )
            if account == ACCOUNT and "2026-12" in time:
                calls["" if operation == "ListKeys" else key, operation] += 1
                refused["" if operation == "ListKeys" else key, operation] += error != ""
        deliver(tmp_path / node, records, node=node, incarnation=node, segment=segment)
    for path in sorted((tmp_path / "n1").rglob("*.json.gz"))[::2]:
        shutil.copy(path, path.with_name(path.name.replace(".json", "B.json")))
    expected = {used: (count, refused[used]) for used, count in calls.items()}
    assert counts(used(tmp_path / "n1", tmp_path / "n2", tmp_path / "n1")) == expected


def test_only_calls_of_the_kms_count(tmp_path: Path) -> None:
    """Operators' calls and the region's own actions don't count. Unknown operation names are counted together."""
    unknown = [
        record(number, "2026-12-02T10:00", f"Made{number}Up", error="UnknownOperationException")
        for number in range(1, 4)
    ]
    over_quota = record(4, "2026-12-02T10:00", REFUSALS, error="ThrottlingException", count=70)
    rotation = record(5, "2026-12-02T10:00", "RotateKey", resource=arn("k"), is_region=True)
    deliver(tmp_path, [*unknown, over_quota, rotation, record(6, "2026-12-02T10:00", "NodeStatus")])
    usage = used(tmp_path)
    assert counts(usage) == {("", "Unknown"): (3, 3), ("", REFUSALS): (70, 70)}
    assert [(key.key.key_id, key.rotations) for key in usage.keys] == [("k", 1)]


def test_names_of_keys_that_do_not_exist_cost_nothing(tmp_path: Path) -> None:
    """A request for a mistyped key fails and is free. A request for a disabled key fails but is charged."""
    refusals = {"mistyped": "NotFoundException", "elsewhere": "InvalidArnException", "disabled": "DisabledException"}
    for number, (key, error) in enumerate(refusals.items(), 1):
        facts = {"parameters": (arn(key), None, None), "error": error}
        deliver(tmp_path, [record(number, "2026-12-02T10:00", **facts)], segment=number)
    usage = used(tmp_path)
    assert counts(usage) == {(key, "Decrypt"): (1, 1) for key in refusals}
    assert [key.key.key_id for key in usage.keys] == ["disabled"]


def test_managed_keys_are_free(tmp_path: Path) -> None:
    """They are recognised by their ids, regardless of their records."""
    managed, own = "0a397e2b-b67b-8288-9dd4-b94ca888ef87", "0a397e2b-b67b-4288-9dd4-b94ca888ef87"
    facts = [{"parameters": (None,) * 3, "resource": arn(key)} for key in (managed, own)]
    rotation = record(3, "2026-12-02T11:00", "RotateKey", resource=arn(managed), is_region=True)
    deliver(tmp_path, [*(record(at, "2026-12-02T10:00", **each) for at, each in enumerate(facts, 1)), rotation])
    usage = used(tmp_path)
    assert counts(usage) == {(managed, "Decrypt"): (1, 0), (own, "Decrypt"): (1, 0)}
    assert [key.key.key_id for key in usage.keys] == [own]


def test_multi_region_keys_are_billed_although_recorded_as_managed(tmp_path: Path) -> None:
    """Region version 3 records this id with the wrong manager."""
    key = "mrk-" + "8" * 32
    shown = {"keyMetadata": {"arn": arn(key), "keyId": key, "keyManager": "AWS"}}
    deliver(tmp_path, [record(1, "2026-10-05T10:00", "CreateKey", parameters=(None,) * 11, shown=shown)])
    assert used(tmp_path).key_hours == MONTH.hours


@pytest.mark.parametrize(
    ("reference", "manager", "is_billed"),
    [
        ("alias/my-alias/aws/prod", None, True),
        (f"arn:aws:kms:us-east-1:{ACCOUNT}:alias/a:alias/aws/prod", None, True),
        (f"arn:aws:kms:us-east-1:{ACCOUNT}:alias/aws/s3", None, False),
        ("alias/aws/s3", "CUSTOMER", True),
        ("alias/plain", "AWS", False),
    ],
)
def test_the_recorded_manager_or_else_a_reserved_alias_exempts_a_key(tmp_path, reference, manager, is_billed):
    shown = {"keyMetadata": {"arn": arn("k"), "keyId": "k", "keyManager": manager}}
    first = record(1, "2026-10-05T10:00", "CreateKey", parameters=(None,) * 11, shown=shown)
    deliver(tmp_path, [first if manager else record(1, "2026-10-05T10:00", "ListKeys", parameters=(None,) * 2)])
    use = record(2, "2026-12-21T00:00", "Decrypt", parameters=(reference, None, None), resource=arn("k"))
    deliver(tmp_path, [use], segment=2)
    assert used(tmp_path).key_hours == MONTH.hours * is_billed


def test_keys_count_by_their_whole_lives(tmp_path: Path) -> None:
    """The relevant records may be in earlier months."""
    made = {"keyMetadata": {"arn": arn("made"), "keyId": "made", "keyManager": "CUSTOMER"}}
    lives = [
        ("2026-10-05T10:00", "CreateKey", {"parameters": (None,) * 11, "shown": made}),
        ("2026-11-05T10:00", "RotateKeyOnDemand", {"parameters": ("made",), "resource": arn("made")}),
        ("2026-12-03T00:00", "ScheduleKeyDeletion", {"parameters": ("made", 30), "resource": arn("made")}),
        ("2026-12-20T00:00", "Decrypt", {"parameters": (None,) * 3, "resource": arn("older")}),
        ("2026-12-21T00:00", "Decrypt", {"parameters": ("alias/aws/s3", None, None), "resource": arn("managed")}),
        ("2027-01-02T00:00", "CancelKeyDeletion", {"parameters": ("made",), "resource": arn("made"), "error": "X"}),
        ("2027-01-02T10:00", "CancelKeyDeletion", {"parameters": ("made",), "resource": arn("made")}),
    ]
    for number, (time, operation, facts) in enumerate(lives[:-1], 1):
        deliver(tmp_path, [record(number, time, operation, **facts)], segment=number)
    usage = used(tmp_path)
    assert {key.key.key_id: (key.hours, key.rotations) for key in usage.keys} == {
        "made": (2 * 48, 1),
        "older": (744, 0),
    }
    time, operation, facts = lives[-1]
    deliver(tmp_path, [record(7, time, operation, **facts)], segment=7)
    usage = used(tmp_path)
    assert {key.key.key_id: key.hours for key in usage.keys} == {"made": 2 * 48, "older": 744}
    assert any("from before the oldest file (2026-10-05 10:00 UTC)" in remark for remark in usage.remarks())


def test_what_cannot_be_known_is_said(tmp_path: Path) -> None:
    """The report notes the time before the oldest file, the rest of the month, and an empty trail."""
    assert list(used(tmp_path).remarks()) == [f"there is no file of account {ACCOUNT}"]
    deliver(tmp_path, [record(1, "2026-12-10T12:30", parameters=(None,) * 3, resource=arn("k"))])
    usage = used(tmp_path, now=datetime(2026, 12, 11, 12, 10, tzinfo=UTC))
    assert usage.key_hours == 25
    remarks = " ".join(usage.remarks())
    assert "the month isn't over: key-hours are counted until 2026-12-11 13:00 UTC" in remarks
    assert "the account's oldest file is of 2026-12-10 12:30 UTC" in remarks


def test_a_damaged_file_is_named_and_the_others_count(tmp_path: Path) -> None:
    for number in (1, 2, 3):
        deliver(tmp_path, [record(number, "2026-12-10T12:30", "ListKeys", parameters=(None, None))], segment=number)
    name = list_files([DirectorySource(tmp_path)])[1].name
    (tmp_path / name).write_bytes((tmp_path / name).read_bytes()[:-1])
    heard = Heard()
    assert counts(used(tmp_path, heard=heard)) == {("", "ListKeys"): (2, 0)}
    assert heard.unreadable == {name: "its end is missing"}
