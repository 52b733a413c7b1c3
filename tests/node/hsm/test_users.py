"""Access control for an HSM cluster's keys."""

from pathlib import Path

import pytest

from keycluster.cluster.wire.hsm import (
    KMS_USER,
    ChangePassword,
    Content,
    GenerateRandom,
    HsmCode,
    HsmRefusal,
    Keys,
    ListKeys,
    Spread,
)
from keycluster.cluster.wire.hsm_officer import DeleteUser, ReadStatus, SetPassword
from keycluster.node.common.hsm_protocol.link_client import HsmLink
from keycluster.node.hsm.users import FAILURES_MAX
from tests.support.node.hsm.cluster_in_process import HsmCluster, hsm_cluster

pytestmark = pytest.mark.virtual_time


async def refusal(link: HsmLink, user: str, password: str) -> HsmCode:
    with pytest.raises(HsmRefusal) as refused:
        await link.log_in(user, password)
    return refused.value.code


async def set_password(cluster: HsmCluster, place: int, password: str) -> Spread:
    async with cluster.officer.link(cluster.members[place]) as officer:
        return await officer.ask(SetPassword(KMS_USER, password), Spread)


@pytest.mark.slow
async def test_wrong_passwords_lock_the_user_at_all_members(tmp_path: Path) -> None:
    """Five wrong attempts lock the user. Open sessions continue, and the officer can unlock the user."""
    async with hsm_cluster(tmp_path) as cluster, cluster.link(1) as open_session:
        async with cluster.link(0, log_in=False) as link:
            assert await refusal(link, "nobody", "password") is HsmCode.USER_NOT_FOUND
            for guess in ["a guess"] * FAILURES_MAX + [f"guess {number}" for number in range(1, FAILURES_MAX)]:
                assert await refusal(link, KMS_USER, guess) is HsmCode.WRONG_PASSWORD  # The same one counts once.
            assert await refusal(link, KMS_USER, cluster.password) is HsmCode.USER_LOCKED
        async with cluster.link(1, log_in=False) as link:
            assert await refusal(link, KMS_USER, cluster.password) is HsmCode.USER_LOCKED
        await open_session.ask(GenerateRandom(16), Content)
        cluster.password = "a new password"
        assert (await set_password(cluster, 0, cluster.password)).missing == ()
        with pytest.raises(HsmRefusal, match="the officer has revoked this session"):
            await open_session.ask(GenerateRandom(16), Content)
        async with cluster.link(1):
            pass


@pytest.mark.slow
async def test_a_user_belongs_to_one_client_at_a_time(tmp_path: Path) -> None:
    """A region's nodes share a client key. Another client must wait, at whatever member it asks."""
    async with hsm_cluster(tmp_path) as cluster:
        other = cluster.new_client("another region")
        async with cluster.link(0), cluster.link(1):
            for place in (0, 1):
                async with cluster.link(place, identity=other, log_in=False) as link:
                    assert await refusal(link, KMS_USER, cluster.password) is HsmCode.USER_LOGGED_IN
                    with pytest.raises(HsmRefusal):
                        await link.ask(GenerateRandom(16), Content)
        await cluster.until(lambda: not any(node.users.logged_in(KMS_USER) for node in cluster.running.values()))
        async with cluster.link(0, identity=other):
            pass


@pytest.mark.slow
async def test_a_changed_password_reaches_a_member_that_was_away(tmp_path: Path) -> None:
    async with hsm_cluster(tmp_path) as cluster:
        await cluster.stop(1)
        async with cluster.link(0) as link:
            spread = await link.ask(ChangePassword("another password"), Spread)
            assert spread.missing == (cluster.members[1].node,)
        await cluster.start(1)
        await cluster.until_all_serve()
        async with cluster.link(1, log_in=False) as link:
            assert await refusal(link, KMS_USER, cluster.password) is HsmCode.WRONG_PASSWORD
            await link.log_in(KMS_USER, "another password")


async def test_each_role_has_its_own_commands(tmp_path: Path) -> None:
    """Users can't manage the cluster, the officer can't use keys, and nothing works before login."""
    async with hsm_cluster(tmp_path, azs=("a",)) as cluster:
        async with cluster.link(0, log_in=False) as link:
            for request in (GenerateRandom(16), ReadStatus(), DeleteUser(KMS_USER)):
                with pytest.raises(HsmRefusal) as refused:
                    await link.ask(request, Content)
                assert refused.value.code is HsmCode.NOT_ALLOWED
            await link.log_in(KMS_USER, cluster.password)
            with pytest.raises(HsmRefusal) as refused:
                await link.ask(SetPassword(KMS_USER, "password"), Spread)
            assert refused.value.code is HsmCode.NOT_ALLOWED
        async with cluster.officer.link(cluster.members[0]) as officer:
            assert (await officer.ask(ListKeys(), Keys)).keys == ()
            with pytest.raises(HsmRefusal) as refused:
                await officer.ask(GenerateRandom(16), Content)
            assert refused.value.code is HsmCode.NOT_ALLOWED
            for password in ("short", "x" * 33):
                with pytest.raises(HsmRefusal, match="7 to 32 characters"):
                    await officer.ask(SetPassword("user", password), Spread)
