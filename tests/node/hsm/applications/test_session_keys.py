"""Destroyed session keys leave nothing behind, and no member brings one back."""

import pytest
import trio
from msgspec import msgpack

from keycluster.cluster.wire.hsm_applications import Attributes
from keycluster.cluster.wire.hsm_attributes import Extra
from keycluster.cluster.wire.hsm_facts import FactKind
from keycluster.cluster.wire.hsm_mechanisms import KeyType, Usage
from keycluster.node.hsm.state.session_tombstones import SWEEP_S
from keycluster.officer.backup_client import fetch_backup
from keycluster.officer.client import lacking_after_wait
from keycluster.officer.relay import read_access_records, relay
from tests.support.node.hsm.applications import application_cluster
from tests.support.node.hsm.custody import opened_backup, rotate, set_recovery_key

pytestmark = pytest.mark.virtual_time
SESSION = Attributes("", b"", msgpack.encode(Extra(is_session_key=True)))
LONG_S = 4 * SWEEP_S


async def generate(user, attributes=SESSION):
    return (await user.generate_key(KeyType.AES_256, Usage.ENCRYPT, attributes)).name


def traces(hsm, names):
    """Returns the kinds of the records about these objects, by member."""
    return [
        {each.kind for _, each in node.sharing.store.after(0) if each.name in names} for node in hsm.running.values()
    ]


async def test_only_a_permanent_keys_tombstone_stays_in_members_and_backups(tmp_path):
    async with application_cluster(tmp_path) as cluster:
        hsm, user = cluster.hsm, await cluster.user("web")
        await set_recovery_key(hsm.officer, hsm)
        sessions, permanent = [await generate(user) for _ in range(3)], await generate(user, Attributes("k", b"k"))
        for name in (*sessions, permanent):
            await user.delete(name)
        in_backup = {each.name for each in opened_backup(hsm, (await fetch_backup(hsm.officer)).content).records}
        assert in_backup & {*sessions, permanent} == {permanent}
        await trio.sleep(LONG_S)
        assert (traces(hsm, sessions), traces(hsm, [permanent])) == ([set()] * 2, [{FactKind.OBJECT_DELETED}] * 2)


@pytest.mark.parametrize("absence", ["stopped", "cut off"])
async def test_a_member_that_was_away_brings_none_back(tmp_path, absence):
    async with application_cluster(tmp_path, azs=("a", "b", "c")) as cluster:
        hsm, user = cluster.hsm, await cluster.user("web", places=[0])
        name = await generate(user)
        await hsm.until(lambda: name in hsm.running[2].sharing.objects.by_name)
        if absence == "stopped":
            await hsm.stop(2)
        else:
            await hsm.cut(0, 2)
            await hsm.cut(1, 2)
        await user.delete(name)
        await generate(user)
        await trio.sleep(LONG_S)
        assert traces(hsm, [name])[:2] == [{FactKind.OBJECT_DELETED}] * 2
        await hsm.start(2) if absence == "stopped" else hsm.cuts.clear()
        await hsm.until_all_serve()
        await generate(user)
        await trio.sleep(LONG_S)
        await hsm.add("a", name="hsm-new")
        await hsm.until_all_serve()
        assert traces(hsm, [name]) == [set()] * 4


async def test_a_place_is_not_used_again_after_a_restart(tmp_path):
    async with application_cluster(tmp_path) as cluster:
        hsm, user = cluster.hsm, await cluster.user("web")
        await user.delete(await generate(user))
        await trio.sleep(LONG_S)
        last = hsm.running[0].sharing.store.last_place
        await hsm.stop(0)
        await hsm.start(0)
        assert hsm.running[0].sharing.store.last_place >= last


async def test_the_officer_relays_a_deletion_across_a_partition(tmp_path):
    async with application_cluster(tmp_path, azs=("a", "b", "c")) as cluster:
        hsm, user = cluster.hsm, await cluster.user("web", places=[0])
        name = await generate(user)
        await hsm.cut(0, 2)
        await hsm.cut(1, 2)
        await user.delete(name)
        async with hsm.officer.link(hsm.members[0]) as source, hsm.officer.link(hsm.members[2]) as target:
            assert await relay(target, await read_access_records(source))
        assert traces(hsm, [name]) == [{FactKind.OBJECT_DELETED}] * 3


async def test_a_backup_or_removal_does_not_wait_for_one_that_was_forgotten_meanwhile(tmp_path):
    async with application_cluster(tmp_path) as cluster:
        hsm, user = cluster.hsm, await cluster.user("web")
        name = await generate(user)
        records = [each for _, each in hsm.running[0].sharing.store.after(0)]
        await user.delete(name)
        await generate(user)
        await trio.sleep(LONG_S)
        async with hsm.officer.link(hsm.members[1]) as link:
            assert not await lacking_after_wait(link, records, 1)


async def test_a_suspended_member_is_not_said_to_have_the_only_copy(tmp_path):
    async with application_cluster(tmp_path, azs=("a", "b", "c")) as cluster:
        hsm, user = cluster.hsm, await cluster.user("web", places=[0])
        name = await generate(user)
        await hsm.stop(2)
        await user.delete(name)
        await hsm.officer.remove("hsm-c")
        await trio.sleep(LONG_S)
        await hsm.cut(0, 2)
        await hsm.cut(1, 2)
        await hsm.start(2)
        lines = []
        await hsm.officer.remove("hsm-c", report=lines.append)
        assert (lines, traces(hsm, [name])[:2]) == ([], [set()] * 2)
        assert hsm.running[2].sharing.materials.is_zeroised


async def test_a_member_that_missed_a_rotation_brings_none_back(tmp_path):
    async with application_cluster(tmp_path, azs=("a", "b", "c")) as cluster:
        hsm, user = cluster.hsm, await cluster.user("web", places=[0])
        await set_recovery_key(hsm.officer, hsm)
        name = await generate(user)
        await hsm.stop(2)
        await user.delete(name)
        await rotate(hsm)
        await trio.sleep(LONG_S)
        await hsm.start(2)
        await hsm.until_all_serve()
        await trio.sleep(LONG_S)
        assert traces(hsm, [name]) == [set()] * 3
        assert not hsm.running[2].sharing.store.set_aside
