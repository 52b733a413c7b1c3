"""No call of an `HsmClient` outlasts its timeout, whatever it waits for."""

import socket
import ssl
from functools import partial
from types import SimpleNamespace

import freezegun
import pytest
import trio

from keycluster.client.hsm.client import CONNECTIONS_MAX, HsmClient, HsmUnavailable
from keycluster.client.hsm.credentials import MemberAddress
from keycluster.cluster.wire.hsm_applications import Attributes
from keycluster.cluster.wire.hsm_mechanisms import KeyType, Usage
from tests.support.node.hsm.applications import application_cluster, sign_and_verify


async def hang(*_arguments, **_options):
    await trio.sleep_forever()


@pytest.mark.virtual_time
@pytest.mark.parametrize("timeout_s", [1, 20])
async def test_hung_members_cost_at_most_the_timeout(tmp_path, monkeypatch, timeout_s):
    async with application_cluster(tmp_path, azs=("a", "b", "c")) as cluster:
        alice = await cluster.user("alice", places=[0], timeout_s=timeout_s)
        key = await alice.generate_key(KeyType.P256, Usage.SIGN, Attributes(label="tls"))
        for place, node in cluster.hsm.running.items():
            monkeypatch.setattr(node.token, "operate", hang)
            monkeypatch.setattr(node.application_keys, "delete", hang)
            if place == 0:
                await sign_and_verify(alice, key)
        for call, text in (
            (lambda: sign_and_verify(alice, key), "in time"),
            (lambda: alice.delete(key.name), "may be in effect"),
        ):
            began = trio.current_time()
            with pytest.raises(HsmUnavailable, match=text):
                await call()
            assert trio.current_time() - began < timeout_s + 0.01


@pytest.mark.virtual_time
@pytest.mark.parametrize("threads", [1, 4])
@pytest.mark.parametrize("timeout_s", [0.25, 2])
async def test_a_hung_member_is_left_if_half_the_timeout_is_too_short(tmp_path, monkeypatch, timeout_s, threads):
    async def slowly(operate, *arguments, **options):
        await trio.sleep(0.3 * timeout_s)
        return await operate(*arguments, **options)

    async def sign_at_the_second_attempt():
        with pytest.raises(HsmUnavailable):
            await sign_and_verify(alice, key)
        await sign_and_verify(alice, key)

    async with application_cluster(tmp_path, azs=("a", "b", "c")) as cluster:
        alice = await cluster.user("alice", places=[0], timeout_s=timeout_s)
        key = await alice.generate_key(KeyType.P256, Usage.SIGN, Attributes())
        for place, node in cluster.hsm.running.items():
            monkeypatch.setattr(node.token, "operate", partial(slowly, node.token.operate) if place else hang)
        async with trio.open_nursery() as nursery:
            for _ in range(threads):
                nursery.start_soon(sign_at_the_second_attempt)


@pytest.mark.virtual_time
async def test_an_operation_may_take_a_quarter_of_the_timeout(tmp_path, monkeypatch):
    async def slowly(operate, *arguments, **options):
        await trio.sleep(5)
        return await operate(*arguments, **options)

    async with application_cluster(tmp_path, azs=("a", "b", "c")) as cluster:
        alice = await cluster.user("alice", timeout_s=20)
        key = await alice.generate_key(KeyType.P256, Usage.SIGN, Attributes(label="tls"))
        for node in cluster.hsm.running.values():
            monkeypatch.setattr(node.token, "operate", partial(slowly, node.token.operate))
        await sign_and_verify(alice, key)


@pytest.fixture
def client_of_a_silent_member():
    with socket.create_server(("127.0.0.1", 0)) as server:
        member = MemberAddress("hsm-a", f"127.0.0.1:{server.getsockname()[1]}", b"")
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls.check_hostname = False
        yield HsmClient(
            SimpleNamespace(members=[member], tls=tls, path=None, digest=b"", cluster_id="c"), timeout_s=0.2
        )


@pytest.mark.slow
def test_a_frozen_clock_does_not_stop_the_timeout(client_of_a_silent_member):
    with freezegun.freeze_time("2040-01-01"), pytest.raises(HsmUnavailable):
        client_of_a_silent_member.objects()


def test_the_wait_for_a_free_connection_counts(client_of_a_silent_member):
    for _ in range(CONNECTIONS_MAX):
        client_of_a_silent_member._calls.acquire()
    with pytest.raises(HsmUnavailable, match="other threads"):
        client_of_a_silent_member.objects()
