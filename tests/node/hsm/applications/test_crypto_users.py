"""Crypto users' logins, lockouts and deletion, and what their certificates allow."""

from contextlib import AsyncExitStack
from dataclasses import replace
from pathlib import Path

import msgspec
import pytest
import trio

from keycluster.client.hsm.client import HsmClient, HsmUnavailable
from keycluster.client.hsm.credentials import CredentialsError, read_credentials
from keycluster.cluster.wire.hsm import KMS_USER, Content, Encrypt, HsmCode, Keys, ListKeys, Session
from keycluster.cluster.wire.hsm_applications import (
    Attributes,
    DeleteCryptoUser,
    ListCryptoUsers,
    ListObjects,
    LogInCryptoUser,
    Objects,
    SetCryptoUser,
)
from keycluster.cluster.wire.hsm_mechanisms import KeyType, Usage
from keycluster.cluster.wire.hsm_officer import Facts, ReadFacts
from keycluster.node.hsm.users import FAILURES_MAX
from tests.support.node.hsm.applications import PASSWORD, ThreadedClient, application_cluster, code_of, sign_and_verify


@pytest.mark.slow
async def test_many_clients_log_in_as_one_user_until_it_is_locked(tmp_path: Path) -> None:
    async with application_cluster(tmp_path) as cluster:
        first = await cluster.user("web", places=[0])
        key = await first.generate_key(KeyType.P256, Usage.SIGN, Attributes())
        workers = [cluster.client("web") for _ in range(8)]
        async with trio.open_nursery() as nursery:
            for worker in workers:
                nursery.start_soon(worker.log_in, "web", PASSWORD)

        guesser = cluster.client("web", places=[0])
        for number in range(FAILURES_MAX):
            assert await code_of(guesser.log_in("web", f"guess {number}")) is HsmCode.WRONG_PASSWORD
        assert await code_of(cluster.client("web", places=[1]).log_in("web", PASSWORD)) is HsmCode.USER_LOCKED
        for worker in workers:
            await sign_and_verify(worker, key)

        await cluster.as_officer(SetCryptoUser("web", PASSWORD, is_new=False))
        await sign_and_verify(first, key)
        await cluster.as_officer(SetCryptoUser("web", "another password", is_new=False))
        assert await code_of(sign_and_verify(first, key)) is HsmCode.WRONG_PASSWORD


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_a_new_user_inherits_nothing_from_a_deleted_one_of_its_name(tmp_path: Path) -> None:
    async with application_cluster(tmp_path) as cluster:
        alice, bob = await cluster.user("alice"), await cluster.user("bob")
        shared = await alice.generate_key(KeyType.P256, Usage.SIGN, Attributes())
        await alice.share(shared.name, "bob")
        await bob.generate_key(KeyType.P256, Usage.SIGN, Attributes())
        assert await code_of(cluster.as_officer(SetCryptoUser("bob", PASSWORD, is_new=True))) is HsmCode.INVALID
        assert await code_of(cluster.as_officer(DeleteCryptoUser("bob"))) is HsmCode.INVALID
        await cluster.as_officer(DeleteCryptoUser("bob", with_objects=True))
        assert await cluster.hsm.running[1].token.application_keys() == [shared.name]

        successor = await cluster.user("bob", generation=2)
        assert await successor.objects() == []
        assert await alice.objects() == [shared]
        assert await code_of(sign_and_verify(successor, shared)) is HsmCode.KEY_NOT_FOUND
        assert await code_of(bob.objects()) is HsmCode.USER_NOT_FOUND


@pytest.mark.slow
async def test_a_certificate_is_good_for_its_own_user_only(tmp_path: Path) -> None:
    async with application_cluster(tmp_path) as cluster:
        hsm = cluster.hsm
        alice, _ = await cluster.user("alice"), await cluster.user("bob")
        assert await code_of(alice.log_in("bob", PASSWORD)) is HsmCode.WRONG_PASSWORD
        assert await code_of(alice.delete(bytes(16))) is HsmCode.NOT_ALLOWED
        assert await code_of(cluster.as_officer(SetCryptoUser(KMS_USER, PASSWORD, is_new=True))) is HsmCode.INVALID
        async with hsm.link(0, log_in=False) as region:
            assert await code_of(region.ask(LogInCryptoUser("bob", PASSWORD), Session)) is HsmCode.NOT_ALLOWED
        async with hsm.link(0, identity=cluster.identity("alice"), log_in=False) as link:
            await link.ask(LogInCryptoUser("alice", PASSWORD), Session)
            for call in (
                link.log_in(KMS_USER, hsm.password),
                link.ask(ListKeys(), Keys),
                link.ask(Encrypt(bytes(16), b"", b""), Content),
                link.ask(ReadFacts(), Facts),
                link.ask(ListCryptoUsers(), Objects),
            ):
                assert await code_of(call) is HsmCode.NOT_ALLOWED

        credentials = read_credentials(cluster.credentials("alice"))
        one, other = credentials.members
        swapped = replace(credentials, members=(msgspec.structs.replace(one, address=other.address),))
        with pytest.raises(HsmUnavailable, match="is not hsm-a"):
            await ThreadedClient(HsmClient(swapped, timeout_s=0)).log_in("alice", PASSWORD)


@pytest.mark.slow
async def test_applications_leave_connections_for_each_other_and_for_regions(tmp_path: Path) -> None:
    async with application_cluster(tmp_path) as cluster, AsyncExitStack() as stack:
        admitted = {}
        for name in ("alice", "bob"):
            await cluster.as_officer(SetCryptoUser(name, PASSWORD, is_new=True))
            identity, admitted[name] = cluster.identity(name), 0
            while True:
                link = await stack.enter_async_context(cluster.hsm.link(0, identity=identity, log_in=False))
                if code := await code_of(link.ask(ListObjects(), Objects)):
                    break
                admitted[name] += 1
            assert code is HsmCode.THROTTLED
            await link.lost.wait()
        assert admitted == {"alice": 32, "bob": 16}  # Of 64.
        async with cluster.hsm.link(0) as region:
            await region.ask(ListKeys(), Keys)
        await stack.aclose()
        await cluster.hsm.until(lambda: not cluster.hsm.running[0].crypto_users.connections)


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_a_user_whose_updates_are_throttled_can_still_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("keycluster.node.hsm.applications.commands.WRITES_PER_SECOND", 0)
    async with application_cluster(tmp_path) as cluster:
        await cluster.user("alice")
        alice = cluster.client("alice", timeout_s=0)
        await alice.log_in("alice", PASSWORD)
        with pytest.raises(HsmUnavailable, match="updates per second"):
            await alice.generate_key(KeyType.P256, Usage.SIGN, Attributes())
        assert await alice.objects() == []


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (None, "can't be read"),
        (b"\xff", "is not an HSM credentials file"),
        (b"format = 1", "is not an HSM credentials file"),
        (b'format = 2\ncluster_id = ""\nuser = ""\nca = ""\nmembers = []', "newer release"),
        (b'format = 1\ncluster_id = ""\nuser = ""\nca = ""\nmembers = []', "no members"),
        (
            b'format = 1\ncluster_id = ""\nuser = ""\nca = "x"\nmembers = [{node="a",address="",identity_key=""}]',
            "damaged",
        ),
    ],
)
def test_a_bad_credentials_file_is_explained(tmp_path: Path, content: bytes | None, message: str) -> None:
    if content is not None:
        (tmp_path / "file").write_bytes(content)
    with pytest.raises(CredentialsError, match=message):
        read_credentials(tmp_path / "file")
