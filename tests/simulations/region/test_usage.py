"""Compares `keycluster audit usage`, over months of a simulated region's trail, with its clients' own counts."""

import json
import random
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
import trio

from keycluster.cli.audit import usage_sources
from keycluster.cli.main import main
from keycluster.client.credentials import Credentials
from keycluster.cluster.schema.keys.records import KeyState, load_key
from keycluster.cluster.schema.limits import DAY
from keycluster.cluster.schema.records import Table
from keycluster.cluster.schema.region.clock import load_clock
from keycluster.cluster.types import SECOND, KeyId
from keycluster.cluster.wire import operations as wire
from keycluster.cluster.wire.errors import KmsError
from keycluster.node.kms.audit import write_auditor
from keycluster.simulations.region.clients import SimClient
from keycluster.simulations.region.environment.objects import StoredObject
from keycluster.simulations.region.region import SimRegion
from keycluster.simulations.workload.api_client import operation_of
from keycluster.simulations.workload.step_context import Caller
from keycluster.trail.reading.call_counts import OF_KEYS_THAT_EXIST
from tests.support.simulations.region.clients import world_of
from tests.support.simulations.region.quiet_region import SHAPE, in_region

MONTH = "2027-04"
BEGIN, END = datetime(2027, 4, 1, tzinfo=UTC), datetime(2027, 5, 1, tzinfo=UTC)
DAYS = (70, 7, 7, 8, 13, 6)
"""Gaps between the clients' working days. The first working day is 15 January, and four are in that month."""
ROTATED_AFTER_DAYS = 90
STEPS = 16
"""Steps per account per day."""
SEED = 5
"""With this seed a node crashes before reporting that it audited a rotation, so another records it days later."""
HOUR = timedelta(hours=1)
DONE_S_MAX = 120.0


@dataclass
class Life:
    """A client's record of one of its keys."""

    created: datetime
    alias: str = ""
    rotated: list[datetime] = field(default_factory=list)
    pending_since: datetime | None = None
    blobs: list[bytes] = field(default_factory=list)

    def hours(self) -> int:
        """Counts the billable hours. A key that is never deleted, or whose deletion was cancelled, always counts."""
        charged = 0
        for number in range((END - BEGIN) // HOUR):
            hour = BEGIN + number * HOUR
            if self.pending_since is None or hour < self.pending_since:
                charged += sum(start < hour + HOUR for start in [self.created, *sorted(self.rotated)][:3])
        return charged


class Customer:
    """An account whose program makes random calls and counts them."""

    def __init__(self, region: SimRegion, account: str, *, aws: bool) -> None:
        secret = region.access_keys[account]
        credentials = Credentials(secret.access_key_id, secret.secret)
        world = replace(world_of(region, seed=account), credentials=credentials, account=account)
        self._client = SimClient(f"c{account}", world, aws=aws)
        self._region = region
        self._draw = random.Random(f"{SEED}{account}")
        self.calls, self.refused = Counter[tuple[str, str]](), Counter[tuple[str, str]]()
        self.lives: dict[str, Life] = {}
        """Keyed by ARN."""

    async def work(self) -> None:
        """Makes one day's calls."""
        ended = []

        async def steps(caller: Caller) -> None:
            for _ in range(STEPS):
                await self._step(caller)
            ended.append(True)

        await self._client.live(steps)
        assert ended

    async def learn_rotations(self) -> None:
        """Calls ListKeyRotations, the only way for clients to learn of automatic rotations."""

        async def learn(caller: Caller) -> None:
            for arn, life in self.lives.items():
                answer = await self._ask(caller, wire.ListKeyRotationsRequest(key_id=arn), arn)
                if answer is not None:
                    life.rotated = [datetime.fromtimestamp(one.rotation_date, UTC) for one in answer.rotations]

        await self._client.live(learn)

    async def _ask(self, caller: Caller, request: wire.Shape, arn: str = "") -> Any:
        """Returns the response, or None if the region rejects the request."""
        now = time_of(self._region)
        response, code = None, ""
        try:
            response, _ = await caller.client.ask(request, at=None, seconds=10.0, request_id=self._draw.randbytes(16))
        except KmsError as refusal:
            if refusal.retryable:  # The number of calls that the nodes saw would then be unknown.
                raise
            code = refusal.code
        if isinstance(response, wire.CreateKeyResponse):
            arn = response.key_metadata.arn
            self.lives[arn] = Life(now)
        if code not in OF_KEYS_THAT_EXIST and not (getattr(request, "key_id", None) or "").endswith(arn[-36:]):
            arn = ""  # Only a ciphertext or an alias identifies the key, and the error doesn't.
        if BEGIN <= now < END:
            used = arn.rpartition("/")[2], operation_of(request)
            self.calls[used] += 1
            self.refused[used] += response is None
        return response

    async def _step(self, caller: Caller) -> None:
        draw, now = self._draw, time_of(self._region)
        if len(self.lives) < 2 or draw.random() < 0.1:
            made = await self._ask(caller, wire.CreateKeyRequest())
            arn, alias = made.key_metadata.arn, f"alias/{len(self.lives)}"
            await self._ask(caller, wire.CreateAliasRequest(alias_name=alias, target_key_id=arn), arn)
            self.lives[arn].alias = alias
            if len(self.lives) == 1:
                rotating = wire.EnableKeyRotationRequest(key_id=arn, rotation_period_in_days=ROTATED_AFTER_DAYS)
                await self._ask(caller, rotating, arn)
            return
        arn = draw.choice(list(self.lives))
        life, name = self.lives[arn], draw.choice((arn, arn.rpartition("/")[2]))
        match draw.randrange(10):
            case 0 if life is not next(iter(self.lives.values())):  # The first key is reserved for rotation.
                planning = wire.ScheduleKeyDeletionRequest(key_id=name, pending_window_in_days=draw.choice((7, 30)))
                if await self._ask(caller, planning, arn) is not None:
                    life.pending_since = now
            case 1:
                if await self._ask(caller, wire.CancelKeyDeletionRequest(key_id=name), arn) is not None:
                    life.pending_since = None
                    await self._ask(caller, wire.EnableKeyRequest(key_id=name), arn)
            case 2:
                if await self._ask(caller, wire.RotateKeyOnDemandRequest(key_id=name), arn) is not None:
                    life.rotated.append(now)
            case 3:
                await self._ask(caller, wire.DescribeKeyRequest(key_id=draw.choice((name, life.alias))), arn)
            case 4:
                await self._ask(caller, wire.ListKeysRequest())
            case 5:
                mistyped = arn[:-4] + "0000"
                await self._ask(caller, wire.EncryptRequest(key_id=mistyped, plaintext=b"x"), mistyped)
            case 6 | 7 if life.blobs:
                await self._ask(caller, wire.DecryptRequest(ciphertext_blob=draw.choice(life.blobs)), arn)
            case _:
                encrypting = wire.EncryptRequest(key_id=draw.choice((name, life.alias)), plaintext=b"x")
                sealed = await self._ask(caller, encrypting, arn)
                if sealed is not None:
                    life.blobs.append(sealed.ciphertext_blob)


def time_of(region: SimRegion) -> datetime:
    """Returns the region's current time."""
    view = region.view()
    clock = None if view is None else load_clock(view)
    assert clock is not None
    return datetime.fromtimestamp(clock.time // SECOND, UTC)


async def let_pass(region: SimRegion, days: int, customers: list[Customer]) -> None:
    """Advances time, and waits for the deletions and rotations that became due."""
    then = time_of(region) + timedelta(days=days)
    for node in region.nodes.values():
        node.clock.jump_wall(days * DAY)

    def is_due(arn: str) -> bool:
        view = region.view()
        key = None if view is None else load_key(view, KeyId(arn.rpartition("/")[2]))
        if key is None:
            return False
        due = key.deletion_at if key.state is KeyState.PENDING_DELETION else key.rotation_next
        return due is not None and due // SECOND <= then.timestamp()

    with trio.fail_after(DONE_S_MAX):
        await until(lambda: time_of(region) >= then - HOUR)
        await region.operate("ConfirmTime")
        await until(lambda: not any(is_due(arn) for customer in customers for arn in customer.lives))


async def until(condition: Callable[[], bool]) -> None:
    """Polls the condition. Checking after each step of a node would cost more than the nodes' own work."""
    while not condition():  # noqa: ASYNC110
        await trio.sleep(0.5)


async def until_delivered(region: SimRegion) -> None:
    """Waits until all writes, including the region's own, are audited and the records are in the store."""

    def is_recorded() -> bool:
        view = region.view()
        return view is not None and view.count(Table.CHANGES) == 0

    with trio.fail_after(DONE_S_MAX):
        await until(is_recorded)
        for node in region.up():
            assert node.running is not None
            assert await node.running.duties.delivery.deliver()


def save(objects: Mapping[str, StoredObject], folders: tuple[Path, Path]) -> None:
    """Saves the files in two nodes' directories, some in both and some under two names, as after crashes."""
    for number, (name, stored) in enumerate(sorted(objects.items())):
        places = [folders[number % 2] / name]
        if number % 3 == 0:
            places.append(folders[(number + 1) % 2] / name)
        if number % 5 == 0:
            places.append(places[0].with_name(places[0].name.replace("Z_", "Z_AGAIN")))
        for place in places:
            place.parent.mkdir(parents=True, exist_ok=True)
            place.write_bytes(stored.content)


class Later(datetime):
    """A clock at which the month is over."""

    @classmethod
    def now(cls, tz: Any = None) -> Later:
        return cls(2027, 6, 1, tzinfo=tz)


@pytest.mark.slow
def test_a_month_is_what_clients_counted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Calls and hours match exactly, with rotations, deletions and cancellations, while the store has outages and nodes
    crash before delivering."""

    async def body(region: SimRegion) -> dict[str, Customer]:
        customers = {
            account: Customer(region, account, aws=number == 1) for number, account in enumerate(region.access_keys)
        }
        async with trio.open_nursery() as nursery:
            nursery.start_soon(region.objects.have_outages)
            for number, days in enumerate((0, *DAYS)):
                await let_pass(region, days, [*customers.values()])
                for customer in customers.values():
                    await customer.work()
                crashing = [*region.nodes.values()][number % len(region.nodes)]
                crashing.crash("a test")
                crashing.start()
                await region.all_serve(SHAPE)
            nursery.cancel_scope.cancel()
        for customer in customers.values():
            await customer.learn_rotations()
        await until_delivered(region)
        assert region.objects.suffered
        save(region.objects.objects, folders)
        return customers

    monkeypatch.setattr(write_auditor, "STAND_IN_AFTER_S", 8.0)  # Simulated seconds cost real time too.
    folders = tmp_path / "n1", tmp_path / "n2"
    customers = in_region(body)
    monkeypatch.setattr(usage_sources, "datetime", Later)
    for account, customer in customers.items():
        assert main(["audit", "usage", *map(str, folders), "--account", account, "--month", MONTH, "--json"]) == 0
        usage = json.loads(capsys.readouterr().out)
        counted = {(one["key"] or "", one["operation"]): (one["calls"], one["refused"]) for one in usage["calls"]}
        assert counted == {used: (calls, customer.refused[used]) for used, calls in customer.calls.items()}
        hours = {arn.rpartition("/")[2]: life.hours() for arn, life in customer.lives.items()}
        charged = {one["key"]: one["key_hours"] for one in usage["keys"]}
        assert charged == {key: count for key, count in hours.items() if count}
