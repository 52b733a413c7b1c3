"""Brings a lost region back on a new machine, and replays its revocations from the audit trail.

The steps are those of `keycluster region restore --until` and `keycluster region confirm-restore --trail --replay`. The
restored region has its own checks, because it reuses the lost one's log indexes.
"""

import random
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Final

import trio

from keycluster.cluster.environment import StoredObject
from keycluster.cluster.schema.records import Table
from keycluster.cluster.schema.region.members import MemberRole
from keycluster.cluster.types import SECOND, LogIndex
from keycluster.node.kms.audit.digests.signing_key import to_pem
from keycluster.node.kms.upkeep.membership.restoring import restore_region
from keycluster.simulations.region.archive import ArchiveScenario
from keycluster.simulations.region.region import ACCESS_KEY, ACCOUNT, REGION, SimRegion, Site, az_name
from keycluster.trail.checking.coverage import check_coverage
from keycluster.trail.checking.digest_files import load_public_keys
from keycluster.trail.reading.files import ALWAYS, Period, TrailFile, list_files
from keycluster.trail.reading.sources import Span
from keycluster.trail.replay.plan import MARGIN, Status, Task, plan_replay
from keycluster.trail.replay.rounds import in_rounds
from keycluster.trail.replay.writes import read_writes

CHECKER: Final = "restore"
RESTORED_SITE: Final = Site(REGION, "r", 1)
DELIVERED_S_MAX: Final = 120.0
SERVES_S_MAX: Final = 10.0
LOOK_AGAIN_S: Final = 0.25
CRASH_CHANCE: Final = 0.2
"""The chance that the restored node crashes before a revocation is sent to it."""


async def deliver_trail(region: SimRegion) -> None:
    """Waits until the trail has every write so far, since a replay can't know the others. Raises `TooSlowError`."""
    with trio.fail_after(DELIVERED_S_MAX):
        written = _journal(region)
        while written & _journal(region):  # noqa: ASYNC110  # No event signals this, so poll.
            await trio.sleep(LOOK_AGAIN_S)
        for node in region.serving():
            while not (await region.ask(node, "DeliverAuditRecords")).is_delivered:  # noqa: ASYNC110
                await trio.sleep(LOOK_AGAIN_S)


def _journal(region: SimRegion) -> set[bytes]:
    view = region.view()
    return set() if view is None else {event for event, _ in view.scan(Table.CHANGES, limit=1_000_000)}


async def restore(region: SimRegion, lost: SimRegion, archive: ArchiveScenario, index: LogIndex) -> None:
    """Founds the empty `region` on the state that `lost` had at `index`. Raises `BackupRefused` and `TooSlowError`."""
    region.objects, region.archive_objects = lost.objects, lost.archive_objects
    region.archive, region.processes = lost.archive, lost.processes
    node = region.add_machine(region.new_name(), az=az_name(0), role=MemberRole.VOTER)
    node.clock.jump_wall(max(one.clock.wall() for one in lost.nodes.values()) - node.clock.wall())
    environment = node.environment("restore")
    backup = await archive.backup_at(index, environment, node.config.data.with_name("restore"))
    restored = restore_region(node.config, backup, account=ACCOUNT, access_key=ACCESS_KEY, environment=environment)
    region.client_ca = restored.client_ca
    node.start()
    with trio.fail_after(SERVES_S_MAX):
        await region.until(lambda: node.serves)


async def replay_revocations(region: SimRegion, rng: random.Random) -> None:
    """Replays the lost revocations, while the node crashes now and then. Raises the errors of `SimRegion.operate`."""
    (node,) = region.nodes.values()
    for due in in_rounds(await _plan(region)):
        for task in rng.sample(due, len(due)):  # The command sends a round's tasks concurrently.
            if rng.random() < CRASH_CHANCE:
                node.crash()
                region.start_after(node, SECOND)
            step = task.step
            await region.operate(
                "ReplayRevocation",
                kind=step.kind.value,
                account=step.account or None,
                target=step.target or None,
                name=step.name or None,
                value=step.value,
                time=step.time,
            )


async def _plan(region: SimRegion) -> list[Task]:
    """Accepts unsigned records, as an operator must whose region was lost before its next digest."""
    described = await region.operate("DescribeRestore")
    backup_time, restore_time = (
        datetime.fromtimestamp(t, UTC) for t in (described.backup_time, described.restore_time)
    )
    trail, since = _Trail(region), backup_time - MARGIN
    keys = load_public_keys([to_pem(described.public_key)])
    coverage = check_coverage([trail], region=REGION, keys=keys, since=since, until=restore_time)
    files = list_files([trail], period=Period(since, ALWAYS.end))
    records = read_writes(
        files, coverage, since=since, reporter=trail, era=described.era, restored_era=described.restored_era
    )
    writes = plan_replay(records, backup_time=backup_time, restore_time=restore_time, accepts_unsigned=True)
    return [task for write in writes for task in write.tasks if task.status is Status.TO_REPLAY]


@dataclass(frozen=True, slots=True)
class _Trail:
    """The simulated bucket as a read-only `Source`, and a `Reporter` for which an unreadable file is a finding."""

    region: SimRegion

    def folders(self, prefixes: Iterable[str], *, with_files: bool = False) -> Iterator[str]:
        for prefix in prefixes:
            yield from self.region.objects.entries(prefix, with_objects=with_files)

    def names(self, spans: Iterable[Span]) -> Iterator[str]:
        for prefix, after, before in spans:
            names = (name for name in self.region.objects.objects if name.startswith(prefix) and name > after)
            yield from sorted(name for name in names if not before or name < before)

    def expect(self, names: Iterable[str]) -> None:
        pass

    def read(self, name: str, bytes_max: int) -> bytes:
        return self._object(name).content

    def metadata(self, name: str) -> Mapping[str, str]:
        return self._object(name).metadata

    def create(self, name: str, content: bytes) -> None:
        raise PermissionError(name)

    def place(self, name: str) -> str:
        return name

    def reads(self, file: TrailFile) -> None:
        pass

    def cannot_read(self, file: TrailFile, why: str) -> None:
        self.region.checks.found(CHECKER, f"the replay can't read {file.name}: {why}")

    def _object(self, name: str) -> StoredObject:
        if (stored := self.region.objects.objects.get(name)) is None:
            raise FileNotFoundError(name)
        return stored
