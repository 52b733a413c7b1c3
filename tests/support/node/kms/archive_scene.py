"""A simulated region with an archive, its operator and a client."""

from contextlib import closing
from dataclasses import replace
from itertools import count

import pytest
import trio

from keycluster import errors
from keycluster.cluster.schema.keys.records import load_key
from keycluster.cluster.schema.region.archive import load_archive
from keycluster.cluster.types import SECOND
from keycluster.node.kms.config import ArchiveConfig
from keycluster.node.kms.upkeep.archive.plan import Until
from keycluster.node.kms.upkeep.archive.timeline import find_timelines
from keycluster.node.kms.upkeep.archive.verification import verify_timeline
from keycluster.node.kms.upkeep.consensus.raft_driver import LogRetention
from keycluster.simulations.region.archive import RecoveryKeys, hash_of_state
from keycluster.simulations.region.clients import SimClient
from keycluster.simulations.region.environment.objects import ARCHIVE
from keycluster.simulations.region.region import RegionShape
from tests.support.simulations.region.clients import world_of
from tests.support.simulations.region.quiet_region import in_region
from tests.support.waiting import until

ALONE = RegionShape(voters=1)
SHORT_LOG = LogRetention(kept=2, kept_longest=40, slack=2)


def shorten_logs(scene):
    for node in scene.region.up():
        node.retention = node.running.member.driver.retention = SHORT_LOG


def relative(name):
    return name.split("/", 2)[2]


def expect_error(scene, text):
    """Takes the logged error out of the region's findings."""
    failures = scene.region.checks.failures
    assert failures
    assert all(text in failure.message for failure in failures)
    failures.clear()


async def assert_no_gap(scene):
    await scene.assert_restores_exactly()
    report = await scene.verified()
    assert (len(report.ranges), report.problems) == (1, [])


async def soon(condition, seconds=20):
    await until(condition, seconds_max=seconds, every=0.02)


class ArchiveScene:
    def __init__(self, region, client, keys):
        self.region, self.client, self.keys = region, client, keys
        self.store = region.archive_objects
        self._folders = count()

    @property
    def archive(self):
        return load_archive(self.region.view())

    def key(self, key_id):
        return load_key(self.region.view(), key_id)

    def names(self, kind):
        return sorted(name for name in self.store.objects if f"/{kind}/" in name)

    async def create_key(self, **fields):
        return (await self.client.create_key(**fields)).key_metadata.key_id

    async def new_session(self):
        return (await self.client.sts.get_session_token(duration_seconds=900)).credentials.access_key_id

    async def come_to_rest(self):
        """Restarts the nodes with the default audit intervals, since the simulator's cause frequent writes."""
        for node in list(self.region.up()):
            await self.restart(node, audit=replace(node.config.audit, deliver_seconds=300, digest_seconds=3_600))
        await trio.sleep(45)  # The audit trail records the set-up.

    async def material_in_use(self, key_id):
        return (await self.client.generate_data_key(key_id=key_id, key_spec="AES_256")).key_material_id

    async def warnings(self, node):
        return [
            one.text for one in (await self.region.ask(node, "NodeStatus")).condition.warnings if one.about == "archive"
        ]

    async def caught_up(self, seconds=20):
        """Creates a key, and waits until the archive has it."""
        key_id = await self.create_key()
        index = self.key(key_id).current.index
        await soon(lambda: self.archive.chain is not None and self.archive.chain.end >= index, seconds)
        return key_id

    async def restart(self, node, **settings):
        node.crash()
        await node.is_gone()
        node.config = replace(node.config, **settings)
        self.region.start_now(node)
        await soon(lambda: node.serves)

    async def let_days_pass(self, days, *, is_confirmed=True):
        for node in self.region.nodes.values():
            node.clock.jump_wall(days * 86_400 * SECOND)
        await trio.sleep(12)
        if is_confirmed:
            await self.region.operate("ConfirmTime")

    async def timeline(self):
        (found,) = (one for one in await find_timelines(self.store) if self.archive.timeline in one.prefix)
        return found

    def _scratch(self):
        node = next(iter(self.region.up()))
        folder = node.config.data.parent / f"scratch-{next(self._folders)}"
        node.disk.make_folder(folder)
        return node.environment(folder.name), folder

    async def verified(self):
        timeline, (environment, folder) = await self.timeline(), self._scratch()
        listed = await timeline.snapshots(), await timeline.segments()
        return await verify_timeline(timeline, *listed, path=folder / "s", disk=environment.disk, progress=int)

    async def replay(self, point=None):
        return closing(await self.keys.replay(await self.timeline(), point or Until(), *self._scratch()))

    async def assert_restores_exactly(self):
        """Requires that the archive reaches the present state, and rebuilds all of its rows."""
        await self.caught_up()
        view = self.region.view()
        index, expected = view.applied_index, hash_of_state(view)
        await self.caught_up()
        with await self.replay(Until(index)) as replay:
            assert hash_of_state(replay.view) == expected


def play(body, *, keep_days=14, has_recovery_key=True, **options):
    """Runs `body` with a `ArchiveScene`, once the archive has its first snapshot. `region.checks` must find nothing."""

    async def main(region):
        keys, finished = RecoveryKeys(region, "test"), []
        if has_recovery_key:
            await keys.replace()
            await soon(lambda: (archive := load_archive(region.view())) and archive.chain)

        async def use(caller):
            await body(ArchiveScene(region, caller.client.key_client, keys))
            finished.append(True)

        await SimClient("client", world_of(region)).live(use)
        assert finished
        assert region.checks.failures == []

    in_region(main, archive=ArchiveConfig(ARCHIVE, keep_days=keep_days), **options)


async def assert_refused(call, text):
    """Requires a retryable error. If the timeout interrupts a retry, that error is the cause of the client's own."""
    with pytest.raises(errors.KeyclusterError) as raised:
        await call
    refusal = raised.value.__cause__ if isinstance(raised.value, errors.DeadlineExceeded) else raised.value
    assert refusal.retryable
    assert text in refusal.message
