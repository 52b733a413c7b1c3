"""Usage follows the keys that a region has: before a restore the old region's, afterwards the backup's."""

from pathlib import Path

import pytest

from keycluster.cluster.schema.audit.journal import REGION_ACCOUNT
from keycluster.trail.reading.lifecycles import Month
from keycluster.trail.reading.sources import DirectorySource
from keycluster.trail.reading.usage import BilledTrail, count_usage
from tests.support.trail.reading.delivered import ACCOUNT, OTHER, Heard, arn, moment
from tests.support.trail.reading.plain_records import event, on_key, write_files

DAY = 24
GUEST = {"type": "AWSAccount", "accountId": OTHER}


def write(day, operation, parameters=None, **fields):
    return event(f"2025-11-{day:02}", operation, parameters, resources=on_key(arn("k")), **fields)


def replay(day, kind, **parameters):
    return write(day, "ReplayRevocation", {"kind": kind, **parameters}, userIdentity=GUEST, eventSource="keycluster")


def restore(time, backup_time):
    shown = backup_time and {"backupTime": f"2025-11-{backup_time}:00:00.000000001Z"}
    return event(f"2025-11-{time}", "RestoreRegion", account=REGION_ACCOUNT, responseElements=shown)


def usage_of(directory: Path, month: str):
    sources, heard = [DirectorySource(directory)], Heard()
    usage = count_usage(BilledTrail(sources, ACCOUNT, heard), month=Month.parse(month), now=moment("2026-06-01"))
    assert heard.unreadable == {}
    return usage


CREATED = write(1, "CreateKey")
PENDING = write(3, "ScheduleKeyDeletion")


@pytest.mark.parametrize(
    ("writes", "november", "december"),
    [
        ([CREATED], 30 * DAY, 31 * DAY),
        ([write(11, "CreateKey")], 10 * DAY + 1, 0),
        ([write(22, "CreateKey")], 9 * DAY, 31 * DAY),
        ([CREATED, write(11, "ScheduleKeyDeletion")], 20 * DAY, 31 * DAY),
        ([CREATED, write(11, "ScheduleKeyDeletion"), write(18, "DeleteKey")], 20 * DAY, 31 * DAY),
        ([CREATED, write(11, "ScheduleKeyDeletion"), replay(22, "ScheduleKeyDeletion")], 11 * DAY, 0),
        ([CREATED, replay(22, "ScheduleKeyDeletion", dryRun=True)], 30 * DAY, 31 * DAY),
        ([CREATED, write(11, "RotateKeyOnDemand")], 40 * DAY + 1, 31 * DAY),
        ([CREATED, PENDING, write(11, "CancelKeyDeletion")], 20 * DAY + 1, 0),
        ([CREATED, PENDING, write(11, "CancelKeyDeletion"), replay(22, "CancelKeyDeletion")], 30 * DAY, 31 * DAY),
        ([CREATED, PENDING, replay(22, "ScheduleKeyDeletion"), write(23, "CancelKeyDeletion")], 12 * DAY, 31 * DAY),
    ],
)
def test_key_hours_across_a_restore(tmp_path, writes, november, december):
    """The backup is of 10 November, the restore half an hour into the 21st."""
    write_files(tmp_path, *writes, restore("21T00:30", "10T00"))
    assert usage_of(tmp_path, "2025-11").key_hours == november
    assert usage_of(tmp_path, "2025-12").key_hours == december


def test_a_second_restore_can_bring_back_what_the_first_lost(tmp_path):
    write_files(tmp_path, write(11, "CreateKey"), restore("21T00:00", "10T00"), restore("25T00:00", "15T00"))
    assert usage_of(tmp_path, "2025-11").key_hours == (10 + 6) * DAY
    assert usage_of(tmp_path, "2025-12").key_hours == 31 * DAY


def test_without_the_time_of_the_backup_the_last_one_is_assumed(tmp_path):
    backups = [event(f"2025-11-{day}", "CreateBackup", account=OTHER) for day in ("05", "10", "25")]
    refused = event("2025-11-15", "CreateBackup", account=OTHER, errorCode="AccessDenied")
    write_files(tmp_path, write(11, "CreateKey"), *backups, refused, restore("21T00:00", None))
    usage = usage_of(tmp_path, "2025-12")
    assert usage.key_hours == 0
    assert any("2025-11-10 00:00 UTC (assumed" in remark for remark in usage.remarks())


def test_copies_and_repeats_count_once(tmp_path):
    """An owner's copy is the guest's call. A repeat is a call, but rotates nothing."""
    own_copy = write(2, "Decrypt", userIdentity={"type": "AWSAccount", "accountId": ACCOUNT})
    repeat = write(1, "RotateKeyOnDemand", chain={"repeatOf": "event-0"})
    write_files(tmp_path, CREATED, write(2, "Decrypt"), own_copy, write(2, "Decrypt", userIdentity=GUEST), repeat)
    usage = usage_of(tmp_path, "2025-11")
    assert {count.operation: count.calls for count in usage.calls}["Decrypt"] == 1
    assert usage.key_hours == 30 * DAY
