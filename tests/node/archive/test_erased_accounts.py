"""The region says that its archive has lost an erased account's keys only once that is so (accounts.md, A7)."""

import pytest
import trio

from keycluster.cluster.environment import ObjectStoreFailed
from keycluster.cluster.schema.accounts.records import load_suspension
from keycluster.node.archive import archiver
from keycluster.node.archive.names import parse_part, parse_segment
from tests.support.node.archive_scene import ALONE, play, relative, soon

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("deletions", ["work", "are ignored", "are denied"])
def test_the_evidence_follows_the_store_of_an_idle_region(monkeypatch, deletions):
    monkeypatch.setattr(archiver, "CHECK_EVERY_S", 5)
    monkeypatch.setattr(archiver, "PRUNE_EVERY_S", 5)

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
        await trio.sleep(11)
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
