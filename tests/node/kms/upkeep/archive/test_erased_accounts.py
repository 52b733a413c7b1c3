"""The region says that an erased account's keys are gone only once that is so (accounts.md, A7)."""

import pytest
import trio

from keycluster.cluster.environment import ObjectStoreFailed
from keycluster.cluster.schema.accounts.records import load_suspension
from keycluster.cluster.store.database import Database
from keycluster.node.kms.audit.write_auditor import WriteAuditor
from keycluster.node.kms.upkeep.archive import archiver
from keycluster.node.kms.upkeep.archive.names import parse_part, parse_segment
from keycluster.simulations.region.environment.objects import Outage
from tests.support.node.kms.archive_scene import ALONE, play, relative, soon

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def frequent_pruning(monkeypatch):
    monkeypatch.setattr(archiver, "CHECK_EVERY_S", 5)
    monkeypatch.setattr(archiver, "PRUNE_EVERY_S", 5)


@pytest.mark.parametrize("deletions", ["work", "are ignored", "are denied"])
def test_the_evidence_follows_the_store_of_an_idle_region(deletions):
    async def keep(_name):
        if deletions == "are denied":
            raise ObjectStoreFailed("AccessDenied")

    async def body(scene):
        operate = scene.region.operate

        async def erasure():
            return (await operate("DescribeAccount", account=account)).erasure

        def older_objects():
            index = load_suspension(scene.region.view(), account).erased_index
            snapshots = [name for name in scene.names("snapshots") if parse_part(relative(name)).snapshot.index < index]
            return snapshots + [name for name in scene.names("changes") if parse_segment(relative(name)).first <= index]

        if deletions != "work":
            scene.store.remove = keep
        await scene.come_to_rest()
        account = (await operate("CreateAccount", name="acme")).account
        await operate("CloseAccount", account=account, pending_window_in_days=7)
        await scene.let_days_pass(7)
        await trio.sleep(45)  # The leader records the account's creation first.
        promised = await erasure()
        assert promised.archive_loses_keys - promised.erased == pytest.approx(2 * 86_400)
        for _ in range(2):
            assert older_objects()
            assert (await erasure()).is_archive_pruned is False
            await scene.let_days_pass(1)
            await trio.sleep(11)
        if deletions != "work":
            await scene.let_days_pass(2)
            await trio.sleep(11)
            assert (await erasure()).is_archive_pruned is False
            for name in older_objects():  # As the bucket's administrator would. Other expired objects stay.
                del scene.store.objects[name]

        async def is_pruned():
            return (await erasure()).is_archive_pruned

        await soon(is_pruned)
        assert older_objects() == []
        await scene.assert_restores_exactly()

    play(body, keep_days=1, shape=ALONE)


async def erased_account(scene):
    """Returns a function that gives the kinds and texts of the places that may have the account's keys."""

    async def holders():
        erasure = (await scene.region.operate("DescribeAccount", account=account)).erasure
        found = {one.kind: one.text for one in erasure.remaining_copies if not one.is_outside}
        assert erasure.is_gone_from_region == (not found)
        return found

    await scene.come_to_rest()
    account = (await scene.region.operate("CreateAccount", name="acme")).account
    await scene.region.operate("CloseAccount", account=account, pending_window_in_days=7)
    for days in (7, 1, 1, 1):
        await scene.let_days_pass(days)
        await trio.sleep(45)
    return holders


async def do_daily_work(scene):
    for node in scene.region.up():
        node.running.member.upkeep.make_due()
    await trio.sleep(30)


def test_an_archive_that_cannot_be_listed_is_unknown():
    async def body(scene):
        holders = await erased_account(scene)
        await do_daily_work(scene)
        assert await holders() == {}
        for scene.store.outage in (Outage.REFUSES, Outage.HANGS):
            assert (await holders()).keys() == {"unknown-archive"}
        scene.store.outage = None
        assert await holders() == {}
        objects, scene.store.objects = scene.store.objects, {}  # Like a mount that is absent.
        assert (await holders()).keys() == {"unknown-archive"}
        scene.store.objects = objects | scene.store.objects
        scene.region.checks.failures.clear()  # The leader may have noticed too.

    play(body, keep_days=1, shape=ALONE)


def test_an_archive_that_has_lost_its_objects_may_have_moved():
    async def body(scene):
        holders = await erased_account(scene)
        scene.store.objects = {}
        await scene.restart(*scene.region.up())
        await trio.sleep(120)
        assert "any other server" in (await holders())["changed-archive"]
        scene.region.checks.failures.clear()

    play(body, keep_days=1, shape=ALONE)


def test_a_file_that_pruning_skips_is_named():
    async def body(scene):
        holders = await erased_account(scene)
        oldest = min(name for name in scene.store.objects if name.endswith(".kcchanges"))
        stray = f"{oldest.rpartition('/')[0]}/0.new"
        scene.store.objects[stray] = scene.store.objects[oldest]
        assert stray in (await holders())["stray-file"]
        del scene.store.objects[stray]

    play(body, keep_days=1, shape=ALONE)


def test_a_stopped_archive_is_named_until_its_wipe_is_attested():
    async def body(scene):
        holders = await erased_account(scene)
        [own] = {name.partition("/")[0] for name in scene.store.objects if ".kcchanges" in name}
        name = f"archive:{scene.archive.place}/{own}/"  # Other regions may share the place.
        await do_daily_work(scene)
        await scene.restart(*scene.region.up(), archive=None)
        assert "isn't configured" in (await holders())["unknown-archive"]
        await scene.region.operate("StopArchive")
        assert name in (await holders())["former-archive"]
        await scene.region.operate("ConfirmWipe", name=name)
        assert await holders() == {}

    play(body, keep_days=1, shape=ALONE)


@pytest.mark.parametrize("obstacle", ["a copy of the state", "a reader of the WAL", "a full disk"])
def test_a_node_reports_no_scrub_while_a_file_may_have_the_keys(monkeypatch, obstacle):
    async def body(scene):
        (node,) = scene.region.up()
        holders = await erased_account(scene)
        assert (await holders()).keys() == {"node"}
        with monkeypatch.context() as patch:
            if obstacle == "a copy of the state":
                node.disk.replace(node.running.member.stores.outgoing, b"a snapshot")
            else:
                patch.setattr(Database, "fits_rewrite" if obstacle == "a full disk" else "empty_wal", lambda _: False)
            await do_daily_work(scene)
            assert (await holders()).keys() == {"node"}
        node.disk.remove(node.running.member.stores.outgoing)
        await do_daily_work(scene)
        assert await holders() == {}

    play(body, keep_days=1, shape=ALONE)


def test_an_erasure_waits_until_the_journal_has_lost_the_accounts_writes(monkeypatch):
    """A journalled command has the tokens of the keys that it created."""

    async def forget_nothing(*_arguments):
        return False

    async def body(scene):
        async def erasure():
            return (await scene.region.operate("DescribeAccount", account=account)).erasure

        with monkeypatch.context() as patch:
            patch.setattr(WriteAuditor, "_forget", forget_nothing)
            account = (await scene.region.operate("CreateAccount", name="acme")).account
            await trio.sleep(1)
            await scene.region.operate("CloseAccount", account=account, pending_window_in_days=7)
            await scene.let_days_pass(7)
            await trio.sleep(11)
            assert "audit records" in (await erasure()).waiting
        await trio.sleep(45)
        assert (await erasure()).erased

    play(body, shape=ALONE)
