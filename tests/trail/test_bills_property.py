"""Accounts live for months, through closures, erasures and restores. Each month's bill equals a simple model's when
the month ends, and for ever after.

The trail comes from the real state machine, maintenance, inventories and recorder.
"""

import copy
import random
from collections import Counter
from dataclasses import dataclass, field
from datetime import UTC, datetime
from itertools import count

import pytest
import trio
import trio.testing

from keycluster.cluster.schema.accounts.lifecycle import CloseAccount, CreateAccount, ResumeAccounts, SuspendAccount
from keycluster.cluster.schema.audit.journal import load_change
from keycluster.cluster.schema.keys.lifecycle import CancelKeyDeletion, ScheduleKeyDeletion
from keycluster.cluster.schema.limits import DAY
from keycluster.cluster.schema.records import Table
from keycluster.cluster.schema.region.clock import precise_time
from keycluster.cluster.schema.region.restore import ConfirmRestore
from keycluster.cluster.schema.replay.revocations import Revocation
from keycluster.cluster.types import SECOND
from keycluster.cluster.wire.errors import KmsError
from keycluster.node.kms.audit.key_inventory import InventoryRecorder
from keycluster.node.kms.audit.recorder import AuditRecorder
from keycluster.node.kms.audit.spool_capacity import SpoolCapacity
from keycluster.node.kms.upkeep.maintenance import Maintenance
from keycluster.simulations.benchmarks.trail_search import deliver
from keycluster.trail.reading.lifecycles import Month
from keycluster.trail.reading.sources import DirectorySource
from keycluster.trail.reading.usage import BilledTrail, count_usage
from keycluster.trail.summarising import Summariser, days_of
from tests.support.applying_context import NODE, ApplyingContext
from tests.support.context_on_memory import ACCOUNT
from tests.support.identity_machine import IdentityMachine
from tests.support.key_machine import caller_of, new_access_key
from tests.support.node.kms.serving.api.region import KeptAtOnce
from tests.support.replay_steps import restore, revocation
from tests.support.trail.reading.delivered import Heard

MONTHS = [Month.parse(f"2027-0{number}") for number in range(1, 6)]
CUSTOMERS = [f"55550000000{number}" for number in range(4)]
HOUR = 3_600 * SECOND
NEVER = 2**63


@dataclass
class Key:
    account: str
    starts: list[int]
    """The times of its creation and its rotations."""
    pending_since: int = NEVER


@dataclass
class Timeline:
    """What the region knew between two restores."""

    begin: int = 0
    end: int = NEVER
    keys: dict[str, Key] = field(default_factory=dict)
    closing_since: dict[str, int] = field(default_factory=dict)


def model_bill(timelines, account, month):
    """Returns the hours of each key. `timelines` must be as they were at the month's end."""
    begin, end = (int(moment.timestamp()) * SECOND for moment in (month.begin, month.end))
    billed = set()
    for timeline in timelines:
        for key_id, key in timeline.keys.items():
            stop = min(end, timeline.end, key.pending_since, timeline.closing_since.get(account, NEVER))
            for number, start in enumerate(key.starts[:3] if key.account == account else ()):
                first = max(begin, start, timeline.begin) // HOUR * HOUR
                billed.update((key_id, number, hour) for hour in range(first, stop, HOUR))
    return dict(Counter(key_id for key_id, _, _ in billed))


class BilledRegion(ApplyingContext):
    """It starts on 15 January 2027."""

    def __init__(self, folder, seed):
        super().__init__(IdentityMachine())
        self.folder, self.draw, self.timelines = folder, random.Random(seed), [Timeline()]
        self.spool, self.segments, self.late, self.backups, self.recorded = KeptAtOnce(), count(1), [], [], Counter()
        self.trail = AuditRecorder(self.spool, cluster_time=self.consensus.cluster_time)
        leader = {"node": NODE, "consensus": self.consensus}
        self.inventories = InventoryRecorder(**leader, trail=self.trail, room=SpoolCapacity(1 << 30))
        self.maintenance = Maintenance(**leader, keyring=self.keyring, entropy=self.context.entropy)

    @property
    def known(self):
        return self.timelines[-1]

    def succeeds(self, body, **how):
        self.context.clear()
        return self.machine.apply(body, **how).error_code is None

    def root(self, account):
        return self.machine.caller if account == ACCOUNT else caller_of(account, f"AKIAROOT{account}")

    def change_key(self):
        draw, now, keys = self.draw, self.machine.time, self.known.keys
        self.context.clear()
        try:
            if len(keys) < 4 or draw.random() < 0.25:
                account = draw.choice((ACCOUNT, *CUSTOMERS))
                keys[self.create_key(caller=self.root(account))] = Key(account, [now])
                return
            key_id, key = draw.choice(list(keys.items()))
            caller = self.root(key.account)
            if key.pending_since != NEVER:
                if self.succeeds(CancelKeyDeletion(key_id), caller=caller):
                    key.pending_since = NEVER
            elif draw.random() < 0.6:
                if self.succeeds(ScheduleKeyDeletion(key_id, draw.choice((7, 30))), caller=caller):
                    key.pending_since = now
            else:
                self.ask("RotateKeyOnDemand", caller=caller, key_id=key_id)
                key.starts.append(now)
        except KmsError:
            pass  # The account doesn't exist yet, or is suspended.

    def change_account(self):
        account, closing = self.draw.choice(CUSTOMERS), self.known.closing_since
        self.succeeds(CreateAccount(f"c{account}", account, True, new_access_key(f"AKIAROOT{account}", account), None))
        if not any(key.account == account for key in self.known.keys.values()):
            return
        match self.draw.randrange(5):
            case 0:
                self.succeeds(SuspendAccount(account))
            case 1 if self.succeeds(CloseAccount(account, self.draw.choice((7, 30, 30)))):
                closing.setdefault(account, self.machine.time)
            case 2 | 3 if self.succeeds(ResumeAccounts((account,))):
                closing.pop(account, None)

    def back_up(self):
        self.backups.append(copy.deepcopy((self.machine.time, self.machine.rows(), self.known)))

    def restore(self):
        """The replay repeats the closures and resumptions that the backup lacks."""
        machine, lost = self.machine, self.known
        time, machine.state.tables, kept = copy.deepcopy(self.draw.choice(self.backups[-3:]))
        restore(machine)
        machine.state.tables[Table.CHANGES].clear()
        lost.end = kept.begin = machine.time
        self.timelines.append(kept)
        shown = {"BackupTime": precise_time(time)}
        self.trail.note_region_event("RestoreRegion", event=self.draw.randbytes(16), time=machine.time, shown=shown)
        machine.pass_time(self.draw.choice((1, 7_200)))
        for account in sorted(lost.closing_since.keys() - kept.closing_since.keys()):
            machine.ok(revocation(Revocation.CLOSE_ACCOUNT, account, time=(machine.time + 7 * DAY) // SECOND))
            kept.closing_since[account] = machine.time
        for account in sorted(kept.closing_since.keys() - lost.closing_since.keys()):
            if self.succeeds(revocation(Revocation.CANCEL_CLOSURE, account)):
                del kept.closing_since[account]
        machine.ok(ConfirmRestore())

    def record(self):
        state = self.machine.state
        for event in list(journal := state.tables.setdefault(Table.CHANGES, {})):
            self.trail.note_change(event, load_change(state, event))
        journal.clear()

    def deliver(self, *, is_all):
        """Some records arrive days late."""
        self.late += self.spool.records
        self.recorded.update(record.operation for record in self.spool.records)
        self.spool.records.clear()
        if is_all or self.draw.random() < 0.5:
            deliver(self.folder, [self.late.pop() for _ in list(self.late)][::-1], segment=next(self.segments))

    async def live_a_day(self):
        draw, machine = self.draw, self.machine
        midnight = machine.time // DAY * DAY + DAY
        machine.pass_time(1)
        await self.maintenance.look()
        self.record()
        if draw.random() < 0.8:
            await self.inventories.look()
        steps = {self.change_key: 30, self.change_account: 16, self.back_up: 3, self.restore: bool(self.backups)}
        for step in draw.choices(list(steps), steps.values(), k=3):
            machine.pass_time(draw.choice((1, 60, 3_600, 20_000)))
            step()
            self.record()
        machine.pass_time((midnight - machine.time) // SECOND)

    def bill(self, account, month):
        now = datetime.fromtimestamp(self.machine.time // SECOND, UTC)
        usage = count_usage(BilledTrail([DirectorySource(self.folder)], account, Heard()), month=month, now=now)
        return {key.key.key_id: key.hours for key in usage.keys}


async def live(region):
    expected = {}
    for month in MONTHS:
        while (left := month.end.timestamp() * SECOND - region.machine.time) > 0:
            await region.live_a_day()
            region.deliver(is_all=left <= DAY)
        for account in (ACCOUNT, *CUSTOMERS):
            expected[account, month] = model_bill(region.timelines, account, month)
            assert region.bill(account, month) == expected[account, month], (account, month)
    return expected


@pytest.mark.parametrize(
    "seed", [pytest.param(n, marks=pytest.mark.slow if n < 6 else pytest.mark.nightly) for n in range(60)]
)
def test_each_bill_equals_the_models_and_stays(tmp_path, seed):
    region = BilledRegion(tmp_path, seed)
    expected = trio.run(live, region, clock=trio.testing.MockClock(autojump_threshold=0))
    for files in days_of(DirectorySource(tmp_path), first=None, last=None):
        Summariser(Heard()).merge_day(files)
    assert {name: region.bill(*name) for name in expected} == expected
    if seed == 0:
        happened = {"EraseAccount", "ResumeAccounts", "CancelKeyDeletion", "DeleteKey", "ReplayRevocation"}
        assert happened <= region.recorded.keys()
