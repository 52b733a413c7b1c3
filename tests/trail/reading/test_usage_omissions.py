"""A bill names each known gap in its month's records, and no other."""

from pathlib import Path

import msgspec
import pytest

from keycluster.cluster.schema.audit.journal import REGION_ACCOUNT
from keycluster.node.kms.audit import gaps
from keycluster.node.kms.audit.lookup_messages import Completeness
from keycluster.node.kms.audit.node_lists import NODE_LISTS
from keycluster.node.kms.audit.removals import FOR_SPACE, Removal
from keycluster.trail.lookup.usage_report import usage_report
from keycluster.trail.reading.scratch import open_scratch
from keycluster.trail.reading.sources import DirectorySource
from keycluster.trail.reading.usage import BilledTrail
from tests.support.trail.reading.delivered import ACCOUNT, OTHER, Heard, arn, moment
from tests.support.trail.reading.plain_records import event, on_key, write_files

MONTHS = ("2025-10", "2025-11", "2025-12")


def second(time):
    return int(moment(time).timestamp())


@pytest.fixture
def trail(tmp_path):
    calls = (event(f"{month}-{day}", "Encrypt", resources=on_key(arn("k"))) for month in MONTHS for day in ("02", "20"))
    write_files(tmp_path, event("2025-10-01T12:00", "CreateKey", resources=on_key(arn("k"))), *calls)
    return tmp_path


def omissions(*folders: Path, known=Completeness(), now="2025-12-25"):  # noqa: B008
    """Returns the omissions of those of the three months that have any."""
    billed = BilledTrail([*map(DirectorySource, folders)], ACCOUNT, Heard())
    with open_scratch() as scratch:
        parts = dict(usage_report(billed, scratch, now=moment(now), prices=None, known=known, unreadable=lambda: 0))
    found = {month: " ".join(parts[month].omissions) for month in MONTHS if parts[month].omissions}
    assert [one.month for one in parts[MONTHS[0]].months if one.is_incomplete and one.month in MONTHS] == list(found)
    return found


def note(folder, last, account="", time="2025-12-24T00:00:00Z", region="us-east-1"):
    removal = Removal(time=time, reason=FOR_SPACE, files=1, bytes=1, first=last, last=last, account=account)
    (folder / "removed").mkdir(exist_ok=True)
    (folder / f"removed/{region}_n1.jsonl").write_bytes(b"not a note\n" + msgspec.json.encode(removal))


def node_list(folder, node, **nodes):
    (folder / NODE_LISTS).mkdir(parents=True, exist_ok=True)
    (folder / NODE_LISTS / f"us-east-1_{node}.json").write_bytes(msgspec.json.encode(nodes))


def test_a_whole_trail_has_none(trail):
    assert omissions(trail, known=Completeness((second("2025-12-24T23:55"), "n1"))) == {}


@pytest.mark.parametrize(
    ("last", "fields", "months"),
    [
        ("20251031T2359", {}, 1),
        ("20251101T0000", {"account": ACCOUNT}, 2),
        ("20251201T0000", {"account": OTHER}, 0),
        ("20251201T0000", {"region": "eu-west-1"}, 0),
        ("20900101T0000", {"time": "2025-11-05T10:00:00Z"}, 2),
    ],
)
def test_files_that_retention_has_removed(trail, last, fields, months):
    note(trail, last, **fields)
    found = omissions(trail)
    assert tuple(found) == MONTHS[:months]
    assert all("retention has deleted" in text for text in found.values())


def test_a_node_whose_directory_is_absent(trail, tmp_path_factory):
    """It counts only for the time of its membership."""
    n1, n2 = {"admitted": 0}, {"admitted": second("2025-11-03")}
    node_list(trail, "n1", n1=n1, n2=n2 | {"removed": second("2025-11-10")})
    node_list(trail, "n3", n1=n1, n2=n2)
    assert list(omissions(trail)) == ["2025-11"]
    assert "Calls at node n2 are missing" in omissions(trail)["2025-11"]
    node_list(idle := tmp_path_factory.mktemp("n2"), "n2", n1=n1, n2=n2)
    assert omissions(trail, idle) == {}


def test_a_lost_node_is_named_once(trail):
    lost = {"nodeId": "n2", "deliveredUntil": "2025-11-30T23:58:00Z", "removedAt": "2025-12-03T00:00:00Z"}
    write_files(trail, event("2025-12-03", "AuditTrailGap", account=REGION_ACCOUNT, responseElements=lost))
    assert list(omissions(trail)) == ["2025-11", "2025-12"]
    known = Completeness(gaps=(gaps.lost_node("n2", second("2025-11-30T23:58"), second("2025-12-03T00:00:01")),))
    assert omissions(trail, known=known)["2025-11"].count("node n2") == 1


@pytest.mark.parametrize(("restored", "months"), [("2025-12-01T09:00", MONTHS[1:]), ("2025-12-03", MONTHS[2:])])
def test_a_restore_reaches_back_to_the_lost_regions_last_files(trail, restored, months):
    write_files(trail, event(restored, "RestoreRegion", account=REGION_ACCOUNT))
    assert tuple(omissions(trail)) == months


def test_a_month_whose_last_records_are_not_delivered_yet(trail):
    known = Completeness((second("2025-11-30T23:58"), "n2"))
    assert list(omissions(trail, known=known, now="2025-12-01T00:01")) == ["2025-11"]
