"""When inventories are taken, and which days they spare a bill. `test_summaries_property.py` adds faults."""

import json
from types import SimpleNamespace

import pytest
import trio
from msgspec.structs import replace

from keycluster.cluster.schema.accounts.records import AccountState, SuspensionRecord
from keycluster.cluster.schema.keys.records import KeyConfig, MultiRegion, key_row
from keycluster.cluster.schema.records import Table, store
from keycluster.cluster.schema.region.clock import load_clock
from keycluster.cluster.schema.region.custody import Moment
from keycluster.cluster.types import SECOND
from keycluster.node.kms.audit.cloudtrail import FIRST_LINK, CloudTrailWriter, render
from keycluster.node.kms.audit.key_inventory import AFTER_START_S, KEYS_PER_PART, LOOK_EVERY_S, InventoryRecorder
from keycluster.node.kms.audit.recorder import AuditRecorder
from keycluster.node.kms.audit.spool_capacity import SpoolCapacity
from keycluster.simulations.benchmarks.trail_search import deliver
from keycluster.trail.reading.files import DATED, list_files
from keycluster.trail.reading.lifecycles import Month
from keycluster.trail.reading.sources import DirectorySource
from keycluster.trail.reading.usage import BilledTrail, count_usage
from keycluster.trail.replay.writes import read_writes
from tests.support.applying_context import NODE
from tests.support.context_on_memory import ACCOUNT, OTHER_ACCOUNT
from tests.support.node.kms.audit.digests.signed_region import SignedRegion
from tests.support.node.kms.serving.api.region import KeptAtOnce
from tests.support.trail.reading.delivered import Heard, moment

DAY_S = 86_400


class Leader(SignedRegion):
    """It starts on 15 January 2027, with one key."""

    def __init__(self):
        super().__init__()
        self.spool, self.room, self.key = KeptAtOnce(), SpoolCapacity(1_000), self.create_key()
        trail = AuditRecorder(self.spool, cluster_time=self.consensus.cluster_time)
        self.recorder = InventoryRecorder(node=NODE, consensus=self.consensus, trail=trail, room=self.room)

    def parts(self, account=ACCOUNT):
        records = (one for one in self.spool.records if one.account == account)
        rendered = (render(one, CloudTrailWriter("us-east-1", "n1", "a"), FIRST_LINK) for one in records)
        return [json.loads(text)["serviceEventDetails"] for text in rendered]


async def test_it_is_daily_but_neither_at_a_start_nor_while_time_stands_still(nursery, autojump_clock):
    leader = Leader()
    await nursery.start(leader.recorder.run)
    for passed, waited, taken in ((60, 60, 0), (0, AFTER_START_S, 0), (1, 0, 1), (3_600, 0, 1), (DAY_S, 0, 2)):
        leader.machine.pass_time(passed)
        await trio.sleep(waited + 2 * LOOK_EVERY_S)
        assert len(leader.parts()) == taken


async def test_many_keys_take_several_parts_and_an_account_without_keys_one():
    leader = Leader()
    keys = [leader.key, *(leader.machine.create_key().key_id for _ in range(KEYS_PER_PART))]
    leader.announce(1, account=OTHER_ACCOUNT)
    assert await leader.maker().sign_now(OTHER_ACCOUNT)
    await leader.recorder.look()
    assert [(part["part"], part.get("parts")) for part in leader.parts()] == [(1, None), (2, 2)]
    assert [key["keyId"] for part in leader.parts() for key in part["keys"]] == sorted(keys)
    assert [(part["parts"], part["keys"]) for part in leader.parts(OTHER_ACCOUNT)] == [(1, [])]


async def test_it_omits_managed_keys_and_the_rotations_that_a_replica_has_no_record_of():
    leader = Leader()
    machine = leader.machine
    for _ in range(3):
        machine.pass_time(DAY_S)
        leader.ask("RotateKeyOnDemand", key_id=leader.key)
    *earlier, recorded, newest = machine.key(leader.key).backing_keys
    replica = replace(
        machine.key(leader.key),
        created=recorded.created - SECOND,
        backing_keys=(*earlier, recorded, replace(newest, held=True)),
        multi_region=MultiRegion("here", b"", KeyConfig("there", ("here", "there")), created_index=9),
    )
    for key in (replica, replace(machine.create_key(), aliases=("alias/aws/s3",))):
        store(machine.state, Table.KEYS, key_row(key.key_id), key)
    await leader.recorder.look()
    assert [key["rotated"] for key in leader.parts()[0]["keys"]] == [[recorded.created // SECOND]]


async def test_an_account_with_a_full_share_of_the_spool_holds_up_no_other():
    leader = Leader()
    leader.create_key(caller=leader.machine.other)
    leader.room.take("segment", ACCOUNT, 800)
    await leader.recorder.look()
    assert [record.account for record in leader.spool.records] == [OTHER_ACCOUNT]


async def test_an_erased_account_gets_none_after_the_next_day():
    leader = Leader()
    erased = load_clock(leader.machine.state).time
    closure = SuspensionRecord(AccountState.CLOSED, Moment(erased, 0), erased, erased)
    store(leader.machine.state, Table.SUSPENSIONS, ACCOUNT.encode(), closure)
    for _ in range(4):
        await leader.recorder.look()
        leader.machine.pass_time(DAY_S)
    assert len(leader.parts()) == 2


async def test_a_restore_has_nothing_to_replay_for_it(tmp_path):
    leader = Leader()
    await leader.recorder.look()
    deliver(tmp_path, leader.spool.records)
    [file], heard = list_files([DirectorySource(tmp_path)]), Heard()
    coverage = SimpleNamespace(verified={}, unsigned=[file.name])
    assert list(read_writes([file], coverage, since=DATED, reporter=heard)) == []
    assert (heard.read, heard.unreadable) == ([file.name], {})


@pytest.mark.parametrize(
    ("month", "days", "hours", "remarks"),
    [("2027-03", {"02/24", "03/16"}, 2 * 744, 0), ("2027-01", {"01/15"}, 2 * (16 * 24 + 16), 2)],
)
async def test_a_bill_reads_only_back_to_the_nearest_one(tmp_path, month, days, hours, remarks):
    leader, heard = Leader(), Heard()
    leader.ask("RotateKeyOnDemand", key_id=leader.key)
    for _ in range(7):
        await leader.recorder.look()
        leader.machine.pass_time(20 * DAY_S)
    deliver(tmp_path, leader.spool.records)
    trail = BilledTrail([DirectorySource(tmp_path)], ACCOUNT, heard)
    usage = count_usage(trail, month=Month.parse(month), now=moment("2028-01-01"))
    assert [(key.created, key.rotations, key.hours) for key in usage.keys] == [(moment("2027-01-15T08:00"), 1, hours)]
    assert {name.partition("/2027/")[2][:5] for name in heard.read} == days
    assert len(list(usage.remarks())) == remarks


async def test_an_inventory_reveals_files_that_expired_without_a_note(tmp_path):
    leader = Leader()
    for _ in range(4):
        await leader.recorder.look()
        leader.machine.pass_time(20 * DAY_S)
    deliver(tmp_path, leader.spool.records)
    trail = BilledTrail([DirectorySource(tmp_path)], ACCOUNT, Heard())

    def omissions(month):
        return " ".join(count_usage(trail, month=Month.parse(month), now=moment("2028-01-01")).omissions)

    assert omissions("2027-01") == omissions("2027-02") == ""
    for path in (*tmp_path.rglob("*_202701*.json.gz"), *tmp_path.rglob("*_20270204*.json.gz")):
        path.unlink()
    assert "Calls before 2027-02-24" in omissions("2027-02")
    assert omissions("2027-03") == ""
