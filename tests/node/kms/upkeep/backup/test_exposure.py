"""The count of keys that no backup has equals a full count, or says that it is approximate or unknown."""

import random

import pytest
import trio
from msgspec.structs import replace

from keycluster.cluster.crypto.recovery_key_id import recovery_key_id
from keycluster.cluster.schema.keys.records import (
    BackingKey,
    KeyConfig,
    KeyRecord,
    KeyState,
    MultiRegion,
    RotationType,
    account_key_row,
    key_row,
)
from keycluster.cluster.schema.records import ONLY_ROW, Table, store
from keycluster.cluster.schema.region.archive import ArchiveChain, ArchivedSnapshot, ArchiveRecord
from keycluster.cluster.schema.region.backups import LastBackupRecord, RecoveryKeyRecord
from keycluster.cluster.schema.region.records import RegionRecord
from keycluster.cluster.types import SECOND
from keycluster.cluster.versions import KNOWN
from keycluster.node.kms.upkeep.backup import exposure
from keycluster.node.kms.upkeep.backup.exposure import ExposureTracker
from tests.support.context_on_memory import MemoryState

ACCOUNT = "123456789012"


class TimedRegion:
    """Applies one write a second, so that an entry's index is also its time."""

    def __init__(self, version=KNOWN.newest):
        """`version` is the one in which the backups are recorded. Version 3 left records without an index."""
        self.state, self.keys, self.version = MemoryState(), {}, version
        self.tracker = ExposureTracker(self.state)
        store(self.state, Table.REGION, ONLY_ROW, RegionRecord("here", 0, 1, version=KNOWN.newest))
        self.set_recovery_key(b"first")

    @property
    def index(self):
        return self.state.applied_index

    def commit(self):
        self.state.applied_index += 1
        self.tracker.invalidate(sorted(self.state.touched))
        self.state.touched.clear()

    def material(self, **fields):
        index = self.index + 1
        return replace(BackingKey(b"%16d" % index, b"token", index * SECOND, RotationType.INITIAL, index), **fields)

    def put(self, key):
        self.keys[key.key_id] = key
        store(self.state, Table.KEYS, key_row(key.key_id), key)
        self.commit()
        return key

    def create(self, material=None, **fields):
        key_id, created = f"{self.index * 7_919 % 10_007:05}", (self.index + 1) * SECOND
        self.state.put(Table.ACCOUNT_KEYS, account_key_row(ACCOUNT, key_id), b"")
        return self.put(KeyRecord(key_id, ACCOUNT, created, KeyState.ENABLED, (material or self.material(),), **fields))

    def rotate(self, key, **fields):
        return self.put(replace(key, backing_keys=(*key.backing_keys, self.material(**fields))))

    def delete(self, key):
        self.state.delete(Table.KEYS, key_row(self.keys.pop(key.key_id).key_id))
        self.state.delete(Table.ACCOUNT_KEYS, account_key_row(ACCOUNT, key.key_id))
        self.commit()

    def set_recovery_key(self, public_key):
        self.recovery_key, self.protected = recovery_key_id(public_key), 0
        store(self.state, Table.RECOVERY_KEY, ONLY_ROW, RecoveryKeyRecord(public_key, b"", 0, ()))
        self.state.delete(Table.ARCHIVE, ONLY_ROW)
        self.commit()

    def back_up(self, index):
        backup = LastBackupRecord(index * SECOND, self.recovery_key, index if self.version >= 4 else 0)
        store(self.state, Table.LAST_BACKUP, ONLY_ROW, backup)
        self.protected = index
        self.commit()

    def archive(self, index):
        chain = ArchiveChain(ArchivedSnapshot("s", 1, 0, 0), "e", index)
        store(self.state, Table.ARCHIVE, ONLY_ROW, ArchiveRecord("/a", False, 14, "t", 1, index, chain=chain))
        self.protected = index
        self.commit()

    def reported(self):
        found = self.tracker.exposure()
        return found.keys, found.materials, found.oldest

    def expected(self):
        keys = [[one.index for one in key.backing_keys if one.index > self.protected] for key in self.keys.values()]
        return sum(map(bool, keys)), sum(map(len, keys)), min((min(one) for one in keys if one), default=None)

    def key_reads(self):
        return sum(table == Table.KEYS for table, _ in self.state.reads)


@pytest.mark.parametrize("version", [3, KNOWN.newest])
@pytest.mark.parametrize("seed", range(10))
async def test_random_writes_are_counted_within_the_bounds(seed, version, monkeypatch, nursery, autojump_clock):
    for name, value in {"PAGE_KEYS": 3, "TRACKED_MAX": 6, "WRITTEN_MAX": 12}.items():
        monkeypatch.setattr(exposure, name, value)
    region, dice = TimedRegion(version), random.Random(seed)
    await nursery.start(region.tracker.run)
    for step in range(400):
        roll = dice.random()
        if roll < 0.5 or not region.keys:
            region.create()
        elif roll < 0.92:
            dice.choice([region.rotate, region.delete, region.put])(dice.choice(list(region.keys.values())))
        elif roll < 0.99:
            protect = dice.choice([region.back_up, region.archive]) if version >= 4 else region.back_up
            protect(dice.choice([region.index, dice.randint(region.protected, region.index)]) or 1)
        else:
            region.set_recovery_key(b"%d" % step)
        assert len(region.tracker._tracked) <= 6
        assert len(region.tracker._written) <= 12
        await trio.sleep(dice.choice([0, 0, 0, 0.03, 1]))
        if dice.random() < 0.3:
            found = region.tracker.exposure()
            if found.keys is not None and not found.approximate:
                assert (found.keys, found.materials, found.oldest) == region.expected()
            assert found.keys != 0 or not found.approximate
        if step % 100 == 99:
            await trio.sleep(2 * exposure.RECOUNT_S)
            assert region.reported() == region.expected()
            assert not region.tracker.exposure().approximate


async def test_the_count_is_unknown_during_the_first_scan_and_an_idle_node_reads_nothing(nursery, autojump_clock):
    region = TimedRegion()
    for _ in range(3 * exposure.PAGE_KEYS):
        region.create()
    assert region.reported() == (None, None, None)
    await nursery.start(region.tracker.run)
    await trio.sleep(10)
    region.state.reads.clear()
    await trio.sleep(86_400)
    assert region.state.reads == []
    assert region.reported() == region.expected()


async def test_a_slow_node_spends_a_quarter_of_its_time_on_the_scan(monkeypatch, nursery, autojump_clock):
    region, step, began = TimedRegion(), ExposureTracker._step, []
    for _ in range(3 * exposure.PAGE_KEYS):
        region.create()

    def slow_step(tracker, upto):
        began.append(trio.current_time())
        autojump_clock.jump(0.25)
        return step(tracker, upto)

    monkeypatch.setattr(ExposureTracker, "_step", slow_step)
    await nursery.start(region.tracker.run)
    await trio.sleep(60)
    assert began[2] - began[0] == pytest.approx(2)


async def test_a_key_that_is_archived_in_time_is_never_read(nursery, autojump_clock):
    region = TimedRegion()
    await nursery.start(region.tracker.run)
    for _ in range(20):
        await trio.sleep(1)
        region.archive(region.index)
        region.create()
    assert region.key_reads() == 0
    assert region.reported() == (1, 1, region.index)


def test_a_key_in_hsms_counts_without_its_material():
    region = TimedRegion()
    region.create(region.material(token=b""), custom_key_store_id="cks-1")
    assert region.reported()[:2] == (1, 0)


@pytest.mark.parametrize("version", [3, KNOWN.newest])
def test_a_replica_s_material_counts_from_its_arrival(version):
    region = TimedRegion(version)
    shared = MultiRegion("here", b"", KeyConfig("there", ("here", "there")))
    old = region.create(multi_region=shared)
    region.back_up(backup := region.index)
    new = region.create(region.material(created=0), multi_region=shared)
    assert region.reported() == (1, 1, new.created / SECOND)
    region.rotate(replace(old, multi_region=replace(shared, clock=(region.index + 1) * SECOND)), created=0)
    assert region.reported() == (2, 2, backup)
