"""Writes a seeded trail of several months with the nodes' own state machine, recorders, spools, delivery and merges.

Meanwhile nodes crash while they deliver, one is cut off for weeks, writes are recorded twice, inventories are
interrupted, the region is restored, and summaries are lost or damaged.
"""

import copy
import random
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path

import trio

from keycluster.cluster.environment import ObjectTaken, StoredObject
from keycluster.cluster.schema.audit.journal import load_change
from keycluster.cluster.schema.commands import Caller
from keycluster.cluster.schema.keys.lifecycle import CompleteKeyDeletion
from keycluster.cluster.schema.limits import DAY
from keycluster.cluster.schema.records import Table
from keycluster.cluster.schema.region.clock import precise_time
from keycluster.cluster.types import SECOND
from keycluster.cluster.wire import operations as wire
from keycluster.cluster.wire.errors import AccessDeniedException, KmsError
from keycluster.node.kms.audit.call_result import BOTH, CallDetails, CallResult
from keycluster.node.kms.audit.delivery import Delivery
from keycluster.node.kms.audit.key_inventory import PAUSE_S, InventoryRecorder
from keycluster.node.kms.audit.record import EarlierCaller, RequestOrigin, RoleSession
from keycluster.node.kms.audit.recorder import AuditRecorder
from keycluster.node.kms.audit.spool import Spool
from keycluster.node.kms.audit.summaries.merge_schedule import DAY_HOURS, INTERIM_HOURS
from keycluster.simulations.disk import CrashDisk
from keycluster.simulations.region.environment.helpers import SimHelpers
from keycluster.trail.reading.sources import DirectorySource
from keycluster.trail.summarising import Summariser, close_day, days_of
from tests.support.applying_context import NODE
from tests.support.context_on_memory import ACCOUNT, OTHER_ACCOUNT, REGION
from tests.support.node.kms.audit.digests.signed_region import SignedRegion
from tests.support.trail.reading.delivered import Heard

ACCOUNTS = ACCOUNT, OTHER_ACCOUNT
ROLES = "api", "batch"
ALIAS = "alias/orders"
"""Both accounts have roles and an alias with these names."""
SPOOL = Path("/audit")
BUSY_DAYS = "02-27", "02-28", "03-01", "03-14", "03-31", "04-01", "04-12"
"""In 2027. The first keys are created in January, and the first inventory is of the first busy day."""
STEPS_A_DAY = 14


@dataclass
class TrailKey:
    account: str
    starts: list[int]
    """The times of its creation and its rotations."""
    pending_since: int | None = None
    cancelled: list[tuple[int, int]] = field(default_factory=list)
    """The start and end of each deletion that was cancelled."""
    is_deleted: bool = False


@dataclass
class Timeline:
    """The keys as the region knew them between two restores."""

    begin: int
    keys: dict[str, TrailKey] = field(default_factory=dict)
    end: int = 2**63


def _session(caller):
    """Each role has sessions of two origins."""
    _, role, session = caller.principal.split("/")
    origin = EarlierCaller(caller.account, "WebIdentityUser", f"pod{int(session[1:]) % 2}", "https://issuer.test")
    return RoleSession(f"arn:aws:iam::{caller.account}:role/{role}", 0, origin.identity, (origin,))


class Node:
    """A node's audit subsystem. It is also its own store, which can crash it after any file."""

    def __init__(self, world, name, folder):
        self.world, self.name, self.folder = world, name, folder
        self.disk, self.knows_time, self._lives = CrashDisk(world.draw.random()), True, count()

    async def start(self):
        disk, machine, self._life = self.disk.mount(), self.world.machine, trio.CancelScope()
        self._spools = [Spool(SPOOL, incarnation=f"{self.name[1:]}{next(self._lives):015x}", disk=disk) for _ in "ab"]
        self._trails = [
            AuditRecorder(spool, cluster_time=lambda: machine.time if self.knows_time else None, session_of=_session)
            for spool in self._spools
        ]
        self.spool, other = self._spools
        place = {"region": REGION, "node": self.name, "folder": SPOOL, "disk": disk}
        place |= {"others": lambda: {other.incarnation: other.opened}}
        self._delivery = Delivery(self.spool, store=self, helpers=SimHelpers(), on_stored=self._upload, **place)
        await self.world.nursery.start(self._run)

    @property
    def trail(self):
        """The recorder of either of its two processes."""
        return self.world.draw.choice(self._trails)

    async def _run(self, task_status):
        with self._life:
            async with trio.open_nursery() as nursery:
                for spool in self._spools:
                    await nursery.start(spool.run)
                task_status.started()

    async def deliver(self, crash_rate=0.0):
        for trail in self._trails:
            await trail.kept()
        self._spools[1].cut()
        self._crash_rate = crash_rate
        with trio.CancelScope() as self._delivering:
            while not await self._delivery.deliver():  # After several crashes, `create` may refuse every name.
                assert "already have the names" in self._delivery.failure
        if self._delivering.cancel_called:
            self._life.cancel()
            await trio.sleep(1)
            self.disk.crash()
            await self.start()

    async def read(self, name, **_):
        return StoredObject(b"", {}) if (self.folder / name).exists() else None

    async def create(self, name, content, **_):
        if self.world.draw.random() < 0.03:  # The upload is in flight during a merge.
            self.world.merge(rate=0.5)
        # A store that mistakes a repeated upload for another file makes the node deliver it under a second name.
        if (self.folder / name).exists() and self.world.draw.random() < 0.5:
            raise ObjectTaken(name)
        self._put(name, content)
        if self.world.draw.random() < self._crash_rate:
            self._delivering.cancel()
        await trio.lowlevel.checkpoint()

    def _upload(self, _files, summaries):
        for summary in summaries:
            if self.world.draw.random() < 0.9:
                self._put(summary.name, summary.content)

    def _put(self, name, content):
        if not (path := self.folder / name).exists():
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(content)


class EventfulTrail:
    def __init__(self, root, seed):
        """With an odd seed, one node has a directory of its own."""
        self.draw, self._region = random.Random(seed), SignedRegion()
        self.machine, self.timelines = self._region.machine, [Timeline(0)]
        self.folders = [root / "shared", root / "own"][: 1 + seed % 2]
        self._nodes = [Node(self, f"n{number}", self.folders[-(number == 1)]) for number in range(3)]
        self._seed, self._recent, self._backups = seed, [], []

    def queries(self, name):
        """Returns random numbers that don't depend on which other tests have run."""
        return random.Random(f"{self._seed} {name}")

    async def write(self):
        async with trio.open_nursery() as self.nursery:
            for node in self._nodes:
                await node.start()
            for _ in range(16):
                self._write()
            restores = self.draw.sample(BUSY_DAYS[1:], self.draw.choice((1, 1, 2)))
            for day in BUSY_DAYS:
                while not precise_time(self.machine.time).startswith(f"2027-{day}"):
                    self.machine.pass_time((DAY - self.machine.time % DAY) // SECOND + 1)
                if not self._backups:
                    await self._take_inventory(may_fail=False)
                    self._back_up()
                await self._busy_day(is_restored=day in restores)
            self.merge(rate=0.7)
            for node in self._nodes:
                await node.deliver()
            self.merge(rate=0.4)
            self.nursery.cancel_scope.cancel()

    async def _busy_day(self, *, is_restored):
        usual = (self._write, self._write, self._record_again, self._back_up, self._spoil_summary, self.merge)
        steps = self.draw.choices((*usual, self._deliver, self._deliver, self._take_inventory), k=STEPS_A_DAY)
        if is_restored:
            steps[self.draw.randrange(STEPS_A_DAY)] = self._restore
        for step in steps:
            for _ in range(self.draw.randrange(6)):
                self._read()
            if (waiting := step()) is not None:
                await waiting
            self.machine.pass_time(self.draw.choice((0.2, 1, 40, 5_000)))
        self.machine.pass_time((DAY - self.machine.time % DAY) / SECOND - 0.5)
        self._read()
        self._write()

    @property
    def _keys(self):
        return {key_id: key for key_id, key in self.timelines[-1].keys.items() if not key.is_deleted}

    def _read(self):
        draw, node = self.draw, self.draw.choice(self._nodes)
        key_id, key = draw.choice(list(self._keys.items())[-4:])  # Older keys are billed without any use.
        account, role, session = draw.choice((key.account, *ACCOUNTS)), draw.choice(ROLES), draw.randrange(4)
        principal = f"arn:aws:sts::{account}:assumed-role/{role}/s{session}"
        caller = Caller(account, principal, f"ASIA{account}{role[:3].upper()}{session}", 1, "", f"AROA{account}{role}")
        arn, operation = self.machine.arn(key_id, key.account), draw.choice(("DescribeKey", "GenerateDataKey"))
        name = draw.choice((arn, key_id if account == key.account else arn))
        request = getattr(wire, f"{operation}Request")(key_id=name)
        error = AccessDeniedException("denied") if draw.random() < 0.2 else None
        answer = CallResult(1, operation, caller, None, error, request, details=CallDetails({arn: BOTH}))
        node.trail.note(answer, caller, RequestOrigin("192.0.2.1"), draw.randbytes(16).hex())
        if draw.random() < 0.2:  # These reads aren't billed.
            other = CallResult(1, draw.choice(("LogIn", "ListNodes", "sts:GetCallerIdentity")), caller, None, None)
            node.trail.note(other, caller, RequestOrigin("192.0.2.1"), "")
        if error is not None and draw.random() < 0.3:
            node.trail.note_refusals(account, "192.0.2.1", "ThrottlingException", draw.randrange(2, 90))
            node.knows_time = False
            node.trail.note(answer, caller, RequestOrigin("192.0.2.1"), "")
            node.knows_time = True

    def _write(self):
        """Tries a write, and has a node record it from the journal."""
        self.machine.pass_time(0.001)
        journal = self.machine.state.tables.setdefault(Table.CHANGES, {})
        journal.clear()
        with suppress(KmsError):
            self._change_key()
        for event in list(journal):
            self._recent = [*self._recent[-2:], (event, load_change(self.machine.state, event))]
            self.draw.choice(self._nodes).trail.note_change(*self._recent[-1])

    def _change_key(self):
        draw, machine, ask = self.draw, self.machine, self._region.ask
        if len(self._keys) < 6 or draw.random() < 0.15:
            caller = (machine.caller, machine.other)[len(self._keys) % 2]
            self.timelines[-1].keys[self._region.create_key(caller=caller)] = TrailKey(caller.account, [machine.time])
            return
        key_id, key = draw.choice(list(self._keys.items()))
        caller = machine.caller if key.account == ACCOUNT else machine.other
        if key.pending_since and (due := machine.key(key_id).deletion_at) < machine.time:
            machine.ok(CompleteKeyDeletion(key_id, due), caller=machine.region_speaks)
            self._region.context.clear()
            key.is_deleted = True
        elif key.pending_since:
            ask("CancelKeyDeletion", caller=caller, key_id=key_id)
            ask("EnableKey", caller=caller, key_id=key_id)
            key.cancelled.append((key.pending_since, machine.time))
            key.pending_since = None
        elif (choice := draw.randrange(4)) == 0:
            ask("ScheduleKeyDeletion", caller=caller, key_id=key_id, pending_window_in_days=draw.choice((7, 30, 30)))
            key.pending_since = machine.time
        elif choice == 1:
            ask(draw.choice(("CreateAlias", "UpdateAlias")), caller=caller, alias_name=ALIAS, target_key_id=key_id)
        else:
            ask("RotateKeyOnDemand", caller=caller, key_id=key_id)
            key.starts.append(machine.time)

    def _record_again(self):
        """As after a client's retry at another node, or if the leader stands in for a slow one."""
        self.draw.choice(self._nodes).trail.note_change(*self.draw.choice(self._recent))

    async def _take_inventory(self, *, may_fail=True):
        """Writes go on between its parts, and the node may lose its leadership."""
        node, consensus = self.draw.choice(self._nodes), self._region.consensus
        recorder = InventoryRecorder(node=NODE, consensus=consensus, trail=node.trail, room=node.spool.room)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(recorder.look)
            for _ in range(3):
                await trio.sleep(0.9 * PAUSE_S)
                self._write()
                if may_fail and self.draw.random() < 0.25:
                    consensus.leader = None
        consensus.leader = NODE

    def _back_up(self):
        self._backups.append((self.machine.time, self.machine.rows(), copy.deepcopy(self.timelines[-1].keys)))
        self.machine.pass_time(0.001)

    def _restore(self):
        time, self.machine.state.tables, keys = copy.deepcopy(self.draw.choice(self._backups))
        self._region.context.clear()
        self.machine.pass_time(600)
        self.timelines[-1].end = now = self.machine.time
        self.timelines.append(Timeline(now, keys))
        shown, trail = {"BackupTime": precise_time(time)}, self.draw.choice(self._nodes).trail
        trail.note_region_event("RestoreRegion", event=self.draw.randbytes(16), time=now, shown=shown)

    async def _deliver(self):
        [node] = self.draw.choices(self._nodes, weights=(10, 10, 1))
        await node.deliver(crash_rate=0.15)

    def merge(self, rate=0.15):
        """Merges whole days, and their first hours as an interim merge does. It closes even a day that isn't over."""
        for source in map(DirectorySource, self.folders):
            days = sorted({files[0].newest.date() for files in days_of(source, first=None, last=None)})
            closed = [day for day in days if self.draw.random() < rate]
            for day in closed:
                close_day(source, REGION, day)
            for of_day in days_of(source, first=None, last=None):
                for hour in (self.draw.randrange(INTERIM_HOURS, DAY_HOURS, INTERIM_HOURS), DAY_HOURS):
                    if self.draw.random() < rate and (files := [one for one in of_day if one.newest.hour < hour]):
                        Summariser(Heard()).merge_day(files)
                if of_day[0].newest.date() in closed:
                    Summariser(Heard()).finish_day(of_day)

    def _spoil_summary(self):
        paths = sorted(path for folder in self.folders for path in folder.glob("Summaries/**/*.gz"))
        if paths:
            content = bytearray((path := self.draw.choice(paths)).read_bytes())
            content[(at := self.draw.randrange(len(content)))] ^= 1
            path.write_bytes(self.draw.choice((content, content[: at + 1])))
            if self.draw.random() < 0.4:
                path.unlink()
