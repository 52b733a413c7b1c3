"""Application keys through the client: mechanisms, ownership, replication and failover."""

import hashlib
import os
from functools import partial
from pathlib import Path

import pytest
import trio
from cryptography.hazmat.primitives.asymmetric import ec, padding
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA1, SHA256
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
    load_der_public_key,
)

from keycluster.client.hsm.client import HsmUnavailable
from keycluster.client.hsm.signing import sign_digest
from keycluster.client.hsm.wrapping import wrap_key
from keycluster.cluster.wire.hsm import (
    Content,
    Decrypt,
    DeleteKey,
    Encrypt,
    HsmCode,
    KeyMade,
    Keys,
    ListKeys,
    MakeKey,
    Spread,
)
from keycluster.cluster.wire.hsm_applications import (
    OBJECTS_PER_PAGE,
    Attributes,
    Creation,
    EnableApplications,
    GenerateKey,
    ListObjects,
    Objects,
    UseKey,
)
from keycluster.cluster.wire.hsm_mechanisms import Hash, KeyType, Mechanism, Operation, Usage
from keycluster.node.hsm.state.log_files import read_frames
from keycluster.node.hsm.state.objects import Account
from keycluster.node.hsm.token.interface import TokenKind
from tests.support.node.hsm.applications import PASSWORD, application_cluster, code_of, sign_and_verify
from tests.support.node.hsm.token.tokens import FOR_APPLICATIONS, KINDS_WITH_NIGHTLY_PKCS11

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quick_polls")]

ALICE = Account("alice", 1)
TLS = Attributes("tls", b"\1")
ECDSA = Operation(Mechanism.ECDSA, bytes(32))
NONCE = bytes(12)


def logged(folder: Path) -> set[tuple[str, ...]]:
    frames = (frame for log in folder.glob("*/log/*") for frame in read_frames(log.read_bytes()))
    return {(each.user, each.operation, each.subject, each.outcome) for frame in frames for each in frame.entries}


async def hang(*_arguments: object) -> None:
    await trio.sleep_forever()


@pytest.mark.parametrize("kind", KINDS_WITH_NIGHTLY_PKCS11)
async def test_keys_work_at_a_member_that_joins_later_and_after_a_restart(tmp_path: Path, kind: TokenKind) -> None:
    async with application_cluster(tmp_path, token_kind=kind) as cluster:
        alice = await cluster.user("alice", places=[0])
        rsa = await alice.generate_key(KeyType.RSA_2048, Usage.SIGN | Usage.DECRYPT, Attributes("rsa"))
        p384 = await alice.generate_key(KeyType.P384, Usage.SIGN | Usage.DERIVE, Attributes("ec"))
        secret = os.urandom(32)
        usage = Usage.ENCRYPT | Usage.DECRYPT
        aes = await alice.import_key(KeyType.AES_256, usage, TLS, public_key=b"", wrap=partial(wrap_key, secret))
        await cluster.hsm.add("c")
        await cluster.hsm.until_all_serve()
        await cluster.hsm.stop(2)
        await cluster.hsm.start(2)
        await cluster.hsm.until_all_serve()
        await cluster.hsm.stop(0)
        await cluster.hsm.stop(1)

        alice = cluster.client("alice", places=[2])
        await alice.log_in("alice", PASSWORD)
        assert await alice.objects() == sorted([rsa, p384, aes], key=lambda each: each.name)
        await sign_and_verify(alice, rsa)
        await sign_and_verify(alice, p384)
        public_key, digest = load_der_public_key(rsa.public), hashlib.sha256(b"message").digest()
        signature = await trio.to_thread.run_sync(
            partial(sign_digest, alice.blocking, rsa, digest, Hash.SHA256, pss=True)
        )
        public_key.verify(signature, b"message", padding.PSS(padding.MGF1(SHA256()), 32), SHA256())
        ciphertext = public_key.encrypt(b"plain", padding.OAEP(padding.MGF1(SHA1()), SHA1(), None))
        assert await alice.use(rsa.name, Operation(Mechanism.RSA_OAEP, ciphertext, Hash.SHA1)) == b"plain"
        peer = ec.generate_private_key(ec.SECP384R1())
        point = peer.public_key().public_bytes(Encoding.X962, PublicFormat.UncompressedPoint)
        shared = peer.exchange(ec.ECDH(), load_der_public_key(p384.public))
        assert await alice.use(p384.name, Operation(Mechanism.ECDH, point)) == shared
        sealed = await alice.use(aes.name, Operation(Mechanism.AES_GCM_ENCRYPT, b"plain", nonce=NONCE, aad=b"a"))
        assert AESGCM(secret).decrypt(NONCE, sealed, b"a") == b"plain"
        assert (
            await alice.use(aes.name, Operation(Mechanism.AES_GCM_DECRYPT, sealed, nonce=NONCE, aad=b"a")) == b"plain"
        )


async def test_bad_input_gets_its_own_error(tmp_path: Path) -> None:
    async with application_cluster(tmp_path) as cluster:
        alice = await cluster.user("alice")
        rsa = (await alice.generate_key(KeyType.RSA_2048, Usage.SIGN, TLS)).name
        p256 = (await alice.generate_key(KeyType.P256, Usage.SIGN | Usage.DERIVE, TLS)).name
        aes = (await alice.generate_key(KeyType.AES_128, Usage.DECRYPT, TLS)).name
        cases = [
            (p256, ECDSA, None),
            (bytes(16), ECDSA, HsmCode.KEY_NOT_FOUND),
            (rsa, ECDSA, HsmCode.MECHANISM_INVALID),
            (rsa, Operation(Mechanism.RSA_OAEP, bytes(256)), HsmCode.USAGE_NOT_ALLOWED),
            (rsa, Operation(Mechanism.RSA_PKCS1, bytes(245)), None),
            (rsa, Operation(Mechanism.RSA_PKCS1, bytes(246)), HsmCode.INVALID),
            (rsa, Operation(Mechanism.RSA_PSS, bytes(31)), HsmCode.INVALID),
            (rsa, Operation(Mechanism.RSA_PSS, bytes(32), salt_bytes=222), None),
            (rsa, Operation(Mechanism.RSA_PSS, bytes(32), salt_bytes=223), HsmCode.MECHANISM_INVALID),
            (p256, Operation(Mechanism.ECDSA, b""), HsmCode.INVALID),
            (p256, Operation(Mechanism.ECDH, b"\4" + bytes(64)), HsmCode.INVALID),
            (aes, Operation(Mechanism.AES_GCM_ENCRYPT, b"", nonce=NONCE), HsmCode.USAGE_NOT_ALLOWED),
            (aes, Operation(Mechanism.AES_GCM_DECRYPT, bytes(16)), HsmCode.MECHANISM_INVALID),
            (aes, Operation(Mechanism.AES_GCM_DECRYPT, bytes(16), nonce=NONCE), HsmCode.CIPHERTEXT_INVALID),
            (aes, Operation(Mechanism.AES_GCM_DECRYPT, bytes(70_000), nonce=NONCE), HsmCode.INVALID),
            (aes, Operation(Mechanism.AES_GCM_DECRYPT, bytes(2 << 20), nonce=NONCE), HsmCode.INVALID),
        ] * 5
        results = await alice.use_all([UseKey(name, operation) for name, operation, _ in cases])
        assert [getattr(result, "code", None) for result in results] == [code for _, _, code in cases]

        assert await code_of(alice.store_certificate(b"not DER", TLS)) is HsmCode.INVALID
        one, other = (ec.generate_private_key(ec.SECP256R1()) for _ in range(2))
        wrap = partial(wrap_key, one.private_bytes(Encoding.DER, PrivateFormat.PKCS8, NoEncryption()))
        public_key = other.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
        imported = alice.import_key(KeyType.P256, Usage.SIGN, TLS, public_key=public_key, wrap=wrap)
        assert await code_of(imported) is HsmCode.INVALID
        assert len(await alice.objects()) == 3


async def test_only_the_owner_and_those_it_shares_with_use_a_key_and_every_use_is_logged(tmp_path: Path) -> None:
    async with application_cluster(tmp_path) as cluster:
        alice, bob = await cluster.user("alice"), await cluster.user("bob")
        key = await alice.generate_key(KeyType.P256, Usage.SIGN, TLS)
        assert await bob.objects() == []
        for call in (bob.use(key.name, ECDSA), bob.delete(key.name), bob.share(key.name, "alice")):
            assert await code_of(call) is HsmCode.KEY_NOT_FOUND
        assert await code_of(cluster.client("alice").use(key.name, ECDSA)) is HsmCode.NOT_ALLOWED
        assert await code_of(cluster.as_officer(UseKey(key.name, ECDSA))) is HsmCode.NOT_ALLOWED
        async with cluster.hsm.link(0) as region:
            assert await region.ask(ListKeys(), Keys) == Keys(())
            assert await code_of(region.ask(ListObjects(), Objects)) is HsmCode.NOT_ALLOWED
            assert await code_of(region.ask(UseKey(key.name, ECDSA), Content)) is HsmCode.NOT_ALLOWED
            assert await code_of(region.ask(Decrypt(key.name, bytes(28), b""), Content)) is HsmCode.KEY_NOT_FOUND
            await region.ask(DeleteKey(key.name), Spread)

        assert await code_of(alice.share(key.name, "nobody")) is HsmCode.USER_NOT_FOUND
        await alice.share(key.name, "bob")
        await alice.share(key.name, "kmip/db")
        assert [each.shared_with for each in await alice.objects()] == [("bob", "kmip/db")]
        assert await bob.objects() == [key]
        await sign_and_verify(bob, key)
        for call in (bob.delete(key.name), bob.share(key.name, "alice"), bob.set_attributes(key.name, Attributes())):
            assert await code_of(call) is HsmCode.NOT_ALLOWED
        await alice.share(key.name, "bob", is_shared=False)
        assert await code_of(bob.use(key.name, ECDSA)) is HsmCode.KEY_NOT_FOUND

        await alice.delete(key.name)
        await alice.delete(key.name)
        for node in cluster.hsm.running.values():
            assert not await node.token.application_keys()
    assert logged(tmp_path) >= {
        ("alice", "GenerateKey", f"{key.name.hex()} p-256", ""),
        ("alice", "ShareKey", f"{key.name.hex()} +bob", ""),
        ("bob", "UseKey", f"{key.name.hex()} ecdsa", ""),
        ("bob", "UseKey", f"{key.name.hex()} ecdsa", "KeyNotFound"),
        ("alice", "DeleteObject", key.name.hex(), ""),
    }


@pytest.mark.virtual_time
async def test_a_key_that_one_az_has_is_neither_visible_nor_kept(tmp_path: Path, monkeypatch) -> None:
    async with application_cluster(tmp_path) as cluster:
        alice = await cluster.user("alice", places=[0])
        first, second = cluster.hsm.running.values()
        asked, seen = trio.Event(), []

        async def look_and_hang(_name, _key):
            seen.extend(first.application_keys.objects(None))
            asked.set()
            await trio.sleep_forever()

        async def stop_second() -> None:
            await asked.wait()
            await cluster.hsm.stop(1)

        monkeypatch.setattr(second.token, "take_application_key", look_and_hang)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(stop_second)
            assert await code_of(alice.generate_key(KeyType.P256, Usage.SIGN, TLS)) is HsmCode.TOO_FEW_COPIES
        assert seen == []
        assert not first.sharing.objects.by_name
        assert not await first.token.application_keys()


@pytest.mark.virtual_time
async def test_the_later_update_wins_after_a_partition(tmp_path: Path) -> None:
    async with application_cluster(tmp_path) as cluster:
        hsm, guest = cluster.hsm, Account("kmip/guest")
        one, other = (node.application_keys for node in hsm.running.values())
        kept, deleted = [
            await one.generate(
                ALICE,
                GenerateKey(Creation(cluster.hsm.environment.entropy.random_bytes(16)), KeyType.P256, Usage.SIGN, TLS),
            )
            for _ in range(2)
        ]
        await hsm.cut(0, 1)
        assert await code_of(other.delete(ALICE, deleted.name)) is HsmCode.TOO_FEW_COPIES
        for key in (kept, deleted):
            assert await code_of(one.share(ALICE, key.name, guest, is_shared=True)) is HsmCode.NOT_READY
            await one._grant(ALICE, key.name, guest)  # As if the partition had begun during the call.
            assert await one.share(ALICE, key.name, guest, is_shared=True) == Spread(("hsm-b",))
        assert await code_of(one.set_attributes(ALICE, deleted.name, Attributes("renamed"))) is HsmCode.TOO_FEW_COPIES
        await trio.sleep(0.01)
        assert await code_of(other.share(ALICE, kept.name, guest, is_shared=False)) is HsmCode.TOO_FEW_COPIES
        hsm.cuts.clear()
        await hsm.until_all_serve()
        assert one.objects(None) == other.objects(None) == [kept]
        assert one.objects(guest) == other.objects(guest) == []


async def test_calls_fail_over_and_a_lost_response_leaves_one_key(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("keycluster.client.hsm.client.FIRST_TIMEOUT_S", 0.5)
    async with application_cluster(tmp_path, azs=("a", "b", "c")) as cluster:
        hsm = cluster.hsm
        alice = await cluster.user("alice", places=[0])  # It discovers the other members.
        keys, created = hsm.running[0].application_keys, trio.Event()
        generate = keys.generate

        async def generate_and_hang(account, request):
            await generate(account, request)
            created.set()
            await trio.sleep_forever()

        async def stop_first() -> None:
            await created.wait()
            await hsm.stop(0)

        monkeypatch.setattr(keys, "generate", generate_and_hang)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(stop_first)
            key = await alice.generate_key(KeyType.P256, Usage.SIGN, TLS)
        await hsm.start(0)
        await hsm.until_all_serve()
        assert [node.application_keys.objects(None) for node in hsm.running.values()] == [[key]] * 3

        for place in (1, 2):
            monkeypatch.setattr(hsm.running[place].token, "operate", hang)
        await sign_and_verify(alice, key)

        impatient = cluster.client("alice", timeout_s=0.1)
        for place in range(3):
            await hsm.stop(place)
        with pytest.raises(HsmUnavailable, match=r"hsm-a: .*hsm-b: .*hsm-c: "):
            await impatient.objects()


async def test_a_busy_user_delays_neither_other_users_nor_the_custom_key_store(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("keycluster.node.hsm.applications.keys.QUEUED_MAX", 100)
    async with application_cluster(tmp_path) as cluster:
        alice, bob = await cluster.user("alice"), await cluster.user("bob", places=[0])
        rsa = await alice.generate_key(KeyType.RSA_2048, Usage.SIGN, TLS)
        p256 = await bob.generate_key(KeyType.P256, Usage.SIGN, TLS)
        node, in_token = cluster.hsm.running[0], []
        operate, request = node.token.operate, UseKey(rsa.name, Operation(Mechanism.RSA_PKCS1, b""))

        async def slow_rsa(operations):
            if operations[0].key_type.is_rsa:
                in_token.extend(operations)
                await trio.sleep_forever()
            return await operate(operations)

        monkeypatch.setattr(node.token, "operate", slow_rsa)
        async with trio.open_nursery() as nursery, cluster.hsm.link(0) as region:
            nursery.start_soon(node.application_keys.use, ALICE, [request] * 100)
            await region.ask(MakeKey(bytes(16)), KeyMade)
            await region.ask(Encrypt(bytes(16), b"", b""), Content)
            await sign_and_verify(bob, p256)
            assert len(in_token) == 16
            assert (await node.application_keys.use(ALICE, [request]))[0].code is HsmCode.THROTTLED
            nursery.cancel_scope.cancel()


@pytest.mark.virtual_time
async def test_limits_and_pages(tmp_path: Path, monkeypatch) -> None:
    count = OBJECTS_PER_PAGE + 1
    monkeypatch.setattr("keycluster.node.hsm.applications.keys.OBJECTS_PER_USER_MAX", count)
    monkeypatch.setattr("keycluster.node.hsm.applications.keys.OBJECTS_MAX", count + 1)
    monkeypatch.setattr("keycluster.node.hsm.applications.keys.SHARES_MAX", 1)
    async with application_cluster(tmp_path) as cluster:
        alice, bob = await cluster.user("alice"), await cluster.user("bob")
        keys = [await alice.generate_key(KeyType.AES_128, Usage.ENCRYPT, TLS) for _ in range(count)]
        assert await alice.objects() == sorted(keys, key=lambda key: key.name)
        assert await code_of(alice.generate_key(KeyType.P256, Usage.SIGN, TLS)) is HsmCode.LIMIT_EXCEEDED
        await bob.generate_key(KeyType.P256, Usage.SIGN, TLS)
        assert await code_of(bob.generate_key(KeyType.P256, Usage.SIGN, TLS)) is HsmCode.LIMIT_EXCEEDED
        await alice.share(keys[0].name, "bob")
        assert await code_of(alice.share(keys[0].name, "kmip/db")) is HsmCode.LIMIT_EXCEEDED


@pytest.mark.virtual_time
async def test_only_one_member_generates_the_masking_keys(tmp_path: Path) -> None:
    async with application_cluster(tmp_path, azs=("a", "b", "c"), enable=False) as cluster:
        hsm = cluster.hsm
        generate = GenerateKey(Creation(bytes(16)), KeyType.P256, Usage.SIGN, TLS)
        assert await code_of(hsm.running[0].application_keys.generate(ALICE, generate)) is HsmCode.NOT_ENABLED
        assert await code_of(cluster.as_officer(EnableApplications(), 1)) is HsmCode.NOT_ENABLED
        await hsm.stop(2)
        assert await code_of(cluster.as_officer(EnableApplications(), 0)) is HsmCode.NOT_ENABLED
        await hsm.start(2)
        await hsm.until_all_serve()
        await hsm.running[1].token.make_masking_key(FOR_APPLICATIONS)  # As if an earlier run had been interrupted.
        assert await code_of(cluster.as_officer(EnableApplications(), 0)) is HsmCode.NOT_ENABLED
        assert await cluster.as_officer(EnableApplications(), 1) == Spread()
        key = await hsm.running[0].application_keys.generate(ALICE, generate)
        assert [await node.token.application_keys() for node in hsm.running.values()] == [[key.name]] * 3
