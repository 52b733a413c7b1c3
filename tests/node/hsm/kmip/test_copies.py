"""No KMIP object is visible before two AZs have it, and a request that failed can be retried."""

from pathlib import Path

import pytest

from keycluster.cluster.store.errors import DiskFull
from keycluster.cluster.wire.hsm import HsmCode
from keycluster.node.common.hsm_protocol.facts import KMIP_KEY, is_kmip_object
from keycluster.node.hsm.kmip.spec import Operation, ResultReason
from keycluster.node.hsm.run import HsmNode
from tests.support.node.hsm.cluster_in_process import hsm_cluster
from tests.support.node.hsm.kmip.kmip_cluster import call, create, kmip_cluster, name

pytestmark = pytest.mark.usefixtures("quick_polls")


def fill_disk(node: HsmNode, patch: pytest.MonkeyPatch, *, at=lambda _fact: True) -> None:
    """Makes the member's writes fail if they hold such a record."""
    write = node.sharing.store.write

    def refuse(change) -> None:
        if any(map(at, change.records)):
            raise DiskFull(node.config.data, "full")
        write(change)

    patch.setattr(node.sharing.store, "write", refuse)


async def located(node: HsmNode) -> tuple:
    answer = await call(node, Operation.LOCATE, [name("master")])
    assert answer.refusal is None
    return answer.payload


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_without_a_second_az_nothing_changes(tmp_path: Path) -> None:
    """The other member is first down, and then has a full disk."""
    async with kmip_cluster(tmp_path) as cluster:
        a = cluster.hsm.running[0]
        old = (await call(a, *create())).payload[-1]

        async def check_refused() -> None:
            for operation in (create(name("master")), (Operation.ACTIVATE, [old])):
                assert (await call(a, *operation)).refusal.outcome == HsmCode.TOO_FEW_COPIES

        with pytest.MonkeyPatch.context() as patch:
            fill_disk(cluster.hsm.running[1], patch)
            await check_refused()
        await cluster.hsm.stop(1)
        await check_refused()
        await cluster.hsm.start(1)
        await cluster.hsm.until_all_serve()
        for node in cluster.hsm.running.values():
            assert (await call(node, Operation.LOCATE)).payload == (old,)
        assert (await call(cluster.hsm.running[1], *create(name("master")))).refusal is None


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_an_object_stays_hidden_if_the_second_az_fails_during_the_write(tmp_path: Path) -> None:
    """It stays hidden after a restart and at another member of the same AZ. The retry gets that object."""
    async with kmip_cluster(tmp_path, azs=("a", "a2", "b")) as cluster:
        hsm = cluster.hsm
        await call(hsm.running[0], *create())
        with pytest.MonkeyPatch.context() as patch:
            fill_disk(hsm.running[2], patch, at=is_kmip_object)
            assert (await call(hsm.running[0], *create(name("master")))).refusal.outcome == HsmCode.TOO_FEW_COPIES
            await hsm.stop(0)
            await hsm.start(0)
            a, a2 = hsm.running[0], hsm.running[1]
            await hsm.until(
                lambda: (
                    a.others.has_caught_up
                    and "hsm-b" in a.others.reached
                    and a2.sharing.store.places.get("hsm-a") == a.sharing.store.last_place
                )
            )
            assert await located(a) == await located(a2) == ()
            assert (await call(a, *create(name("master")))).refusal.outcome == HsmCode.TOO_FEW_COPIES
        await hsm.until(lambda: not a.sharing.store.withheld)
        await hsm.until_all_serve()
        retried = await call(a, *create(name("master")))
        for node in hsm.running.values():
            assert await located(node) == (retried.payload[-1],)
        assert (await call(a, *create(name("master")))).refusal.reason is ResultReason.INVALID_FIELD


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_objects_are_created_after_the_keys_encryptions_are_used_up(tmp_path: Path) -> None:
    async with hsm_cluster(tmp_path, encryptions_max=4) as cluster:
        a, b = cluster.running.values()
        made = [await call(a, *create()) for _ in range(5)]
        assert len(a.sharing.keys[KMIP_KEY]) == 1  # One material for each member.
        made += [await call(b, *create()) for _ in range(2)]
        assert len(a.sharing.keys[KMIP_KEY]) == 2
        for answer in (answer for answer in made if answer.refusal is None):
            assert (await call(a, Operation.GET, [answer.payload[-1]])).refusal is None
        assert made[-1].refusal is None


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_a_copy_comes_with_the_key_that_opens_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """c is connected but hasn't polled since the first object, for which the cluster generated that key."""
    monkeypatch.setattr("keycluster.node.hsm.state.peer_connections.ASK_AGAIN_S", 600)
    async with kmip_cluster(tmp_path, azs=("a", "b", "c")) as cluster:
        a, _, c = cluster.hsm.running.values()
        with pytest.MonkeyPatch.context() as patch:
            fill_disk(c, patch)
            await call(a, *create())
        uid = (await call(a, *create())).payload[-1]
        assert (await call(c, Operation.GET, [uid])).refusal is None
