"""Key-hours from inventories, in trails whose CreateKey records have expired."""

from keycluster.cluster.schema.audit.journal import REGION_ACCOUNT
from keycluster.trail.reading.lifecycles import Month
from keycluster.trail.reading.sources import DirectorySource
from keycluster.trail.reading.usage import BilledTrail, count_usage
from tests.support.trail.reading.delivered import ACCOUNT, Heard, arn, moment
from tests.support.trail.reading.plain_records import event, on_key, write_files

DAY = 24
OF_REGION = {"eventType": "AwsServiceEvent"}


def inventory(day, *key_ids, era=0, **fields):
    keys = [{"keyId": key_id, "created": 10**9, **fields} for key_id in key_ids]
    details = {"takenAt": f"{moment(f'2025-{day}'):%Y-%m-%dT%H:%M:%SZ}", "part": 1, "parts": 1, "keys": keys}
    return event(f"2025-{day}", "KeyInventory", chain={"era": era}, serviceEventDetails=details, **OF_REGION)


def write(day, operation, **fields):
    return event(f"2025-{day}", operation, resources=on_key(arn("k")), **fields)


def hours_in_june(folder, *events, heard=None):
    write_files(folder, *events)
    trail = BilledTrail([DirectorySource(folder)], ACCOUNT, heard or Heard())
    usage = count_usage(trail, month=Month.parse("2025-06"), now=moment("2026-01-01"))
    return {key.key.key_id: key.hours for key in usage.keys}


def test_a_deletion_that_is_cancelled_months_later_changes_no_bill(tmp_path):
    """A primary key's deletion waits for its replicas without limit."""
    pending = [inventory(day, "k", pendingDeletion=True) for day in ("05-31", *(f"07-{day}" for day in range(10, 30)))]
    assert hours_in_june(tmp_path, *pending) == {}
    assert hours_in_june(tmp_path, write("10-01", "CancelKeyDeletion")) == {}


def test_a_backup_older_than_the_trail_loses_and_brings_back_keys(tmp_path):
    shown = {"backupTime": "2020-01-01T00:00:00Z"}
    restore = event("2025-06-11", "RestoreRegion", account=REGION_ACCOUNT, responseElements=shown)
    hours = hours_in_june(tmp_path, inventory("05-31", "kept", "lost"), restore, inventory("06-12", "kept", "back"))
    assert hours == {"kept": 30 * DAY, "lost": 10 * DAY, "back": 20 * DAY}


def test_a_deleted_key_is_free_until_a_restore_brings_it_back(tmp_path):
    shown = {"backupTime": "2025-01-01T00:00:00Z"}
    restore = event("2025-07-01T08:00", "RestoreRegion", account=REGION_ACCOUNT, responseElements=shown)
    assert hours_in_june(tmp_path, inventory("05-31"), restore, write("07-01T09:00", "RotateKey")) == {}


def test_a_later_inventory_serves_the_month_of_an_upgrade(tmp_path):
    events = write("06-11", "ScheduleKeyDeletion"), inventory("07-05", "k", pendingDeletion=True, rotated=[10**9])
    assert hours_in_june(tmp_path, *events) == {"k": 2 * 10 * DAY}


def test_a_replica_that_is_created_again_begins_without_rotations(tmp_path):
    again = write("06-03", "ScheduleKeyDeletion"), write("06-10", "DeleteKey"), write("06-21", "CreateKey", **OF_REGION)
    assert hours_in_june(tmp_path, inventory("05-31", "k", rotated=[10**9]), *again) == {"k": (2 * 2 + 10) * DAY}


def test_an_inventory_that_fast_clocks_dated_gives_way(tmp_path):
    assert hours_in_june(tmp_path, inventory("05-31T12:00", "gone"), inventory("05-31", "k", era=2)) == {"k": 30 * DAY}


def test_an_invalid_inventory_is_reported(tmp_path):
    hours_in_june(tmp_path, inventory("05-31", "k", created=10**15), heard=(heard := Heard()))
    assert ["invalid KeyInventory record" in why for why in heard.unreadable.values()] == [True]
