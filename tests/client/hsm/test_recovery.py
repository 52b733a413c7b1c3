"""An application keeps its client through lockouts, restarts and changes of membership."""

import threading
from dataclasses import replace

import pytest
import trio

from keycluster.cluster.wire.hsm import HsmCode, Spread
from keycluster.cluster.wire.hsm_applications import Attributes, SetCryptoUser
from keycluster.cluster.wire.hsm_mechanisms import KeyType, Usage
from keycluster.cluster.wire.hsm_officer import RevokeCertificate
from keycluster.node.common.settings.listeners import ListenerConfig
from keycluster.node.hsm.state.certificates import ClientCertificate
from keycluster.officer.ceremony import renew_member
from tests.support.node.cheap_argon2 import use_cheap_argon2
from tests.support.node.hsm.applications import PASSWORD, application_cluster, code_of, sign_and_verify
from tests.support.ports import free_address

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _cheap_argon2(monkeypatch):
    use_cheap_argon2(monkeypatch)


async def new_key(client):
    return await client.generate_key(KeyType.P256, Usage.SIGN, Attributes())


def nodes_known_to(client):
    return {member.node for member in client.blocking._members.addresses}


async def replace_all_members(hsm):
    old = list(hsm.running)
    for az in "ab":
        await hsm.add(az, name=f"new-{az}")
        await hsm.until_all_serve()
    yield
    for place in old:
        await hsm.officer.remove(hsm.members[place].node)
        await hsm.stop(place)


async def test_an_idle_client_follows_the_replacement_of_all_members(tmp_path, monkeypatch):
    monkeypatch.setattr("keycluster.client.hsm.client.DISCOVER_AGAIN_S", 0.1)
    async with application_cluster(tmp_path) as cluster, trio.open_nursery() as nursery:
        web, stop = await cluster.user("web", timeout_s=2), threading.Event()
        key = await new_key(web)
        nursery.start_soon(web.follow_members, stop)
        try:
            async for _ in replace_all_members(cluster.hsm):
                await cluster.hsm.until(lambda: len(nodes_known_to(web)) == 4)
            await sign_and_verify(web, key)
        finally:
            stop.set()


async def test_a_client_adopts_a_new_credentials_file_when_the_old_one_stops_working(tmp_path):
    async with application_cluster(tmp_path) as cluster:
        web = await cluster.user("web", timeout_s=2)
        key, path = await new_key(web), web.blocking.credentials.path
        await cluster.as_officer(RevokeCertificate(ClientCertificate.read(cluster.identity("web").certificate).serial))
        assert await code_of(sign_and_verify(web, key)) is HsmCode.NOT_ALLOWED
        await cluster.issue("web")
        cluster.credentials("web").replace(path)
        await sign_and_verify(web, key)

        async for _ in replace_all_members(cluster.hsm):
            cluster.credentials("web", places=[2]).replace(path)
        await sign_and_verify(web, key)


async def test_a_client_finds_a_member_that_has_moved(tmp_path):
    async with application_cluster(tmp_path) as cluster:
        hsm, web = cluster.hsm, await cluster.user("web", timeout_s=2)
        key, address = await new_key(web), free_address()
        await hsm.stop(1)
        hsm.configs[1] = replace(hsm.configs[1], link=ListenerConfig(address, address, tls=True, connections_max=64))
        await renew_member(hsm.configs[1], hsm.officer, environment=hsm.environment)
        await hsm.start(1)
        await hsm.until_all_serve()
        web.blocking._discover_at = 0
        await sign_and_verify(web, key)
        await hsm.stop(0)
        await sign_and_verify(web, key)


async def test_a_restarted_member_is_asked_before_a_lagging_one_is_believed(tmp_path):
    async with application_cluster(tmp_path, azs=("a", "b", "c")) as cluster:
        hsm, web = cluster.hsm, await cluster.user("web", places=[0])
        for place in (0, 1):
            await hsm.cut(place, 2)
        key = await new_key(web)
        await hsm.stop(0)
        await hsm.start(0)
        await hsm.until(lambda: hsm.running[0].others.has_caught_up)
        await hsm.stop(1)
        await sign_and_verify(web, key)


async def test_a_password_change_fails_over_to_a_member_that_has_it_already(tmp_path):
    async with application_cluster(tmp_path) as cluster:
        hsm = cluster.hsm
        await hsm.add("a", name="hsm-a2")
        await hsm.until_all_serve()
        web = await cluster.user("web", places=[0])
        web.blocking._members.addresses.sort(key=lambda member: member.node)
        await hsm.cut(0, 1)
        assert await web.change_password("a new password") == Spread()


async def test_a_client_that_reconnects_during_a_lockout_works_after_the_unlock(tmp_path):
    async with application_cluster(tmp_path) as cluster:
        hsm, web = cluster.hsm, await cluster.user("web", places=[0])
        key, guesser = await new_key(web), cluster.client("web")
        for number in range(5):
            await code_of(guesser.log_in("web", f"guess {number}"))
        await hsm.stop(0)
        assert await code_of(sign_and_verify(web, key)) is HsmCode.USER_LOCKED
        await cluster.as_officer(SetCryptoUser("web", PASSWORD, is_new=False), 1)
        await sign_and_verify(web, key)
