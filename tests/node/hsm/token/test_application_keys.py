"""The token contract for application keys, tested with both kinds of token against `cryptography`."""

import hashlib
import os
from pathlib import Path

import pytest
import trio
import trio.testing
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa
from cryptography.hazmat.primitives.asymmetric.utils import Prehashed, encode_dss_signature
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat, load_der_public_key
from msgspec.structs import replace

from keycluster.client.hsm.wrapping import wrap_key
from keycluster.cluster.key_formats import pkcs8
from keycluster.cluster.wire.hsm_mechanisms import (
    DATA_BYTES_MAX,
    DIGEST_INFO_PREFIXES,
    HASH_BYTES,
    Hash,
    KeyType,
    Mechanism,
    Operation,
)
from keycluster.node.common.system.environment import RealEntropy
from keycluster.node.hsm.token.interface import (
    CiphertextRefused,
    KeyMissing,
    KeyNotAccepted,
    KeyOperation,
    MaskedKey,
    MechanismRefused,
    TokenFailed,
    TokenFull,
    TokenKind,
    Use,
)
from keycluster.node.hsm.token.masking import MaskingKeyId, Purpose
from keycluster.node.hsm.token.public_keys import CURVES, pairwise_test, passes_pairwise_test, public_der
from keycluster.node.hsm.token.recovery import rewrap_masking_keys
from tests.support.node.hsm.token.tokens import FOR_APPLICATIONS, new_token, opened

pytestmark = pytest.mark.slow

NAME, OTHER = bytes(16), bytes(15) + b"1"
NONCE = bytes(range(12))
FAMILIES = (KeyType.RSA_2048, KeyType.P256, KeyType.AES_128)


def name_of(key_type):
    return key_type.encode().ljust(16)


async def stored(token, key_type):
    key = await token.make_application_key(key_type)
    await token.take_application_key(name_of(key_type), key)
    return key


async def operate(token, key_type, mechanism, data, **parameters):
    [result] = await token.operate(
        [KeyOperation(name_of(key_type), key_type, Operation(mechanism, data, **parameters))]
    )
    return result


async def works(token, key):
    """Whether the token has this key under the name of its type."""
    if key.key_type.is_aes:
        sealed = await operate(token, key.key_type, Mechanism.AES_GCM_ENCRYPT, b"hello", nonce=NONCE)
        return isinstance(sealed, bytes)
    if key.key_type is KeyType.HMAC:
        return isinstance(await operate(token, key.key_type, Mechanism.HMAC_SIGN, b"hello"), bytes)
    [signature] = await token.operate([KeyOperation(name_of(key.key_type), key.key_type, pairwise_test(key.key_type))])
    return isinstance(signature, bytes) and passes_pairwise_test(load_der_public_key(key.public_key), signature)


def algorithm(hash_):
    return getattr(hashes, hash_.name)()


def point(key):
    return key.public_key().public_bytes(Encoding.X962, PublicFormat.UncompressedPoint)


@pytest.fixture
async def token(kind: TokenKind, members: list[Path], nursery):
    """An open token with all masking keys."""
    token = await new_token(kind, members[0], keys_max=len(KeyType))
    await nursery.start(token.run)
    await token.make_masking_key(FOR_APPLICATIONS)
    return token


@pytest.mark.nightly
async def test_an_existing_member_gets_the_masking_keys_and_every_type_of_key(kind, members) -> None:
    first, second = [await new_token(kind, folder) for folder in members]
    async with opened(first, second):
        tenant_key = await first.make_key()
        assert not await first.has_masking_key(FOR_APPLICATIONS)
        with pytest.raises(TokenFailed, match="no masking keys for application keys"):
            await first.make_application_key(KeyType.P256)
        await first.make_masking_key(FOR_APPLICATIONS)
        await first.make_masking_key(MaskingKeyId(0, Purpose.HMAC))
        keys = [await first.make_application_key(key_type) for key_type in KeyType]
        await first.make_masking_key(FOR_APPLICATIONS)  # A repeated call changes nothing.
        assert await first.application_keys() == []
        await second.take_masking_key(await first.wrap_masking_key(await second.make_transport_key()))
        for key in keys * 2:
            await second.take_application_key(name_of(key.key_type), key)
        await second.take_key(NAME, tenant_key)
    again = await new_token(kind, members[1])
    async with opened(again):
        assert await again.has_masking_key(FOR_APPLICATIONS)
        assert await again.keys() == [NAME]
        assert await again.application_keys() == sorted(map(name_of, KeyType))
        for key in keys:
            assert await works(again, key)
            assert key.key_type.is_symmetric or load_der_public_key(key.public_key).key_size == key.key_type.bits


async def test_a_backup_restores_all_masking_keys_to_a_new_token(kind, token, tmp_path) -> None:
    recovery_key, wrong_key = (rsa.generate_private_key(65_537, 3_072) for _ in range(2))
    keys, tenant_key = [await token.make_application_key(key_type) for key_type in FAMILIES], await token.make_key()
    backup = await token.back_up_masking_keys(public_der(recovery_key.public_key()))
    for unfit in (b"", keys[0].public_key, keys[1].public_key):
        with pytest.raises(KeyNotAccepted):
            await token.back_up_masking_keys(unfit)
    new = await new_token(kind, tmp_path / "new")
    async with opened(new):
        to = {"kind": kind, "transport_key": await new.make_transport_key(), "entropy": RealEntropy()}
        for wrapped, key in ((backup, wrong_key), (backup[:-1], recovery_key), (b"", recovery_key)):
            with pytest.raises(KeyNotAccepted, match="this recovery key"):
                rewrap_masking_keys(wrapped, key, **to)
        await new.take_masking_key(rewrap_masking_keys(backup, recovery_key, **to))
        await new.take_key(NAME, tenant_key)
        for key in keys:
            await new.take_application_key(name_of(key.key_type), key)
            assert await works(new, key)


async def test_different_application_masking_keys_are_not_accepted(kind, token, members) -> None:
    """Two members that each generated their own keep them, and reject each other's keys."""
    other = await new_token(kind, members[1])
    async with opened(other):
        await other.make_masking_key(FOR_APPLICATIONS)
        with pytest.raises(KeyNotAccepted, match="a different"):
            await token.take_masking_key(await other.wrap_masking_key(await token.make_transport_key()))
        for key_type in FAMILIES:
            with pytest.raises(KeyNotAccepted):
                await token.take_application_key(NAME, await other.make_application_key(key_type))
    assert await works(token, await stored(token, KeyType.P256))


async def test_rsa_signs_and_decrypts_with_every_hash(token) -> None:
    key_type = KeyType.RSA_2048
    public = load_der_public_key((await stored(token, key_type)).public_key)
    for hash_ in Hash:
        digest, hashing = hashlib.new(hash_, b"hello").digest(), algorithm(hash_)
        signature = await operate(token, key_type, Mechanism.RSA_PKCS1, DIGEST_INFO_PREFIXES[hash_] + digest)
        public.verify(signature, b"hello", padding.PKCS1v15(), hashing)
        for salt in (0, len(digest), 256 - len(digest) - 2):
            signature = await operate(token, key_type, Mechanism.RSA_PSS, digest, hash=hash_, salt_bytes=salt)
            public.verify(signature, b"hello", padding.PSS(padding.MGF1(hashing), salt), hashing)
        for plain, label in ((b"", b""), (b"\0a", b"label"), (os.urandom(256 - 2 * HASH_BYTES[hash_] - 2), b"")):
            sealed = public.encrypt(plain, padding.OAEP(padding.MGF1(hashing), hashing, label or None))
            assert await operate(token, key_type, Mechanism.RSA_OAEP, sealed, hash=hash_, aad=label) == plain
            for bad, aad in ((sealed, b"other"), (sealed[1:], label), (b"\xff" * 256, label), (bytes(256), label)):
                refused = await operate(token, key_type, Mechanism.RSA_OAEP, bad, hash=hash_, aad=aad)
                assert (type(refused), str(refused)) == (CiphertextRefused, "the ciphertext doesn't decrypt")
    for content in (bytes(range(36)), bytes(245)):  # TLS 1.1 signs two digests without a DigestInfo.
        signature = await operate(token, key_type, Mechanism.RSA_PKCS1, content)
        assert public.recover_data_from_signature(signature, padding.PKCS1v15(), None) == content
    for mechanism, content, salt in (
        (Mechanism.RSA_PKCS1, bytes(246), 0),
        (Mechanism.RSA_PSS, bytes(31), 0),
        (Mechanism.RSA_PSS, bytes(32), 223),
    ):
        assert isinstance(await operate(token, key_type, mechanism, content, salt_bytes=salt), MechanismRefused)


async def test_every_curve_signs_and_agrees(token) -> None:
    for key_type, curve in CURVES.items():
        public, size = load_der_public_key((await stored(token, key_type)).public_key), (key_type.bits + 7) // 8
        for length in (1, 20, 32, 48, 64, 66, 200):
            digest = os.urandom(length)
            signature = await operate(token, key_type, Mechanism.ECDSA, digest)
            assert len(signature) == 2 * size
            der = encode_dss_signature(int.from_bytes(signature[:size]), int.from_bytes(signature[size:]))
            public.verify(der, digest, ec.ECDSA(Prehashed(hashes.SHAKE256(length))))
        # The second peer's point could be mistaken for a DER string. With the third, the secret begins with a zero.
        peers = [ec.generate_private_key(curve)]
        for wanted in (
            lambda peer: point(peer)[1] == len(point(peer)) - 2 or key_type is KeyType.P521,  # noqa: B023
            lambda peer: peer.exchange(ec.ECDH(), public)[0] == 0,  # noqa: B023
        ):
            peers.append(next(filter(wanted, iter(lambda: ec.generate_private_key(curve), None))))  # noqa: B023
        for peer in peers:
            assert await operate(token, key_type, Mechanism.ECDH, point(peer)) == peer.exchange(ec.ECDH(), public)
        good = point(peers[0])
        compressed = peers[0].public_key().public_bytes(Encoding.X962, PublicFormat.CompressedPoint)
        foreign = point(ec.generate_private_key(ec.BrainpoolP256R1()))
        for bad in (b"", b"\0", good[:-1], good[:-1] + bytes([good[-1] ^ 1]), compressed, foreign):
            assert isinstance(await operate(token, key_type, Mechanism.ECDH, bad), MechanismRefused)
        assert isinstance(await operate(token, key_type, Mechanism.ECDSA, b""), MechanismRefused)


async def test_imported_keys_work_and_mismatched_ones_are_not_accepted(token) -> None:
    with pytest.raises(KeyNotAccepted, match="no import key"):
        await token.mask_imported_key(KeyType.AES_128, bytes(408), b"")
    to = await token.import_key()
    assert await token.import_key() == to
    pairs = {key_type: ec.generate_private_key(curve) for key_type, curve in CURVES.items()}
    pairs[KeyType.RSA_2048] = rsa.generate_private_key(65_537, 2_048)
    for key_type, pair in pairs.items():
        key = await token.mask_imported_key(key_type, wrap_key(pkcs8(pair), to), public_der(pair.public_key()))
        assert key.public_key == public_der(pair.public_key())
        await token.take_application_key(name_of(key_type), key)
        assert await works(token, key)
    for key_type in (KeyType.AES_128, KeyType.AES_192, KeyType.AES_256):
        secret = os.urandom(key_type.bits // 8)
        key = await token.mask_imported_key(key_type, wrap_key(secret, to), b"")
        await token.take_application_key(name_of(key_type), key)
        for plain, aad in ((b"", b""), (b"hello", b"aad"), (bytes(DATA_BYTES_MAX), bytes(DATA_BYTES_MAX))):
            sealed = await operate(token, key_type, Mechanism.AES_GCM_ENCRYPT, plain, nonce=NONCE, aad=aad)
            assert sealed == AESGCM(secret).encrypt(NONCE, plain, aad)
            assert await operate(token, key_type, Mechanism.AES_GCM_DECRYPT, sealed, nonce=NONCE, aad=aad) == plain
            for bad in (sealed, sealed[:15]):
                refused = await operate(token, key_type, Mechanism.AES_GCM_DECRYPT, bad, nonce=NONCE, aad=b"other")
                assert isinstance(refused, CiphertextRefused)
    p256, p384, rsa_pair = pairs[KeyType.P256], pairs[KeyType.P384], pairs[KeyType.RSA_2048]
    good, public = wrap_key(pkcs8(p256), to), public_der(p256.public_key())
    for key_type, wrapped, public_key in (
        (KeyType.P256, good, public_der(ec.generate_private_key(ec.SECP256R1()).public_key())),
        (KeyType.P256, good, b""),
        (KeyType.P384, good, public),
        (KeyType.P384, good, public_der(p384.public_key())),
        (KeyType.RSA_2048, good, public_der(rsa_pair.public_key())),
        (KeyType.RSA_3072, wrap_key(pkcs8(rsa_pair), to), public_der(rsa_pair.public_key())),
        (KeyType.P256, wrap_key(pkcs8(rsa_pair), to), public),
        (KeyType.P256, wrap_key(pkcs8(p256)[:-9], to), public),
        (KeyType.P256, good[:-1], public),
        (KeyType.P256, good[:384], public),
        (KeyType.P256, good[:392], public),
        (KeyType.P256, bytes([good[0] ^ 1]) + good[1:], public),
        (KeyType.P256, b"", public),
        (KeyType.AES_256, good, b""),
        (KeyType.AES_256, wrap_key(bytes(16), to), b""),
        (KeyType.AES_128, wrap_key(bytes(32), to), b""),
        (KeyType.AES_128, wrap_key(bytes(16), to), public),
    ):
        with pytest.raises(KeyNotAccepted):
            await token.mask_imported_key(key_type, wrapped, public_key)
    await token.mask_imported_key(KeyType.P256, good, public)  # The import key has survived the failures.


async def test_a_changed_masked_key_is_not_accepted(token) -> None:
    """Its type and public key must match, and tenant keys and application keys can't be exchanged."""
    key, other = [await token.make_application_key(KeyType.P256) for _ in range(2)]
    aes, p384 = await token.make_application_key(KeyType.AES_256), await token.make_application_key(KeyType.P384)
    for bad in (
        replace(key, public_key=other.public_key),
        replace(key, public_key=b""),
        replace(key, key_type=KeyType.P384, public_key=p384.public_key),
        replace(key, key_type=KeyType.AES_256, public_key=b""),
        replace(key, wrapped=key.wrapped[:-1]),
        replace(key, wrapped=b""),
        replace(aes, key_type=KeyType.AES_128),
        replace(aes, wrapped=b""),
        MaskedKey(KeyType.AES_256, await token.make_key(), b""),
    ):
        with pytest.raises(KeyNotAccepted):
            await token.take_application_key(NAME, bad)
    with pytest.raises(KeyNotAccepted):
        await token.take_key(NAME, aes.wrapped)
    assert await token.application_keys() == []


async def test_names_limits_deletion_and_zeroising(kind, token, members) -> None:
    """Application keys have their own names and limit. A deleted key's name is free, and zeroising leaves nothing."""
    name, old = name_of(KeyType.P256), await stored(token, KeyType.P256)
    assert isinstance((await token.use([Use(name, True, b"", b"")]))[0], KeyMissing)
    for number in range(len(KeyType) - 1):
        await token.take_application_key(bytes([number]) * 16, old)
    with pytest.raises(TokenFull, match=f"{len(KeyType)} application keys"):
        await token.take_application_key(OTHER, old)
    await token.take_key(name, await token.make_key())
    await token.delete_key(name)
    test = pairwise_test(KeyType.P256)
    batch = [KeyOperation(name, KeyType.P256, test)] * 150
    batch[7], batch[99] = KeyOperation(OTHER, KeyType.P256, test), KeyOperation(name, KeyType.P384, test)
    results = await token.operate(batch)
    assert [(at, type(result)) for at, result in enumerate(results) if not isinstance(result, bytes)] == [
        (7, KeyMissing),
        (99, KeyMissing),
    ]
    await token.delete_application_key(name)
    await token.delete_application_key(name)
    assert isinstance((await token.operate(batch[:1]))[0], KeyMissing)
    new = await stored(token, KeyType.P256)
    for _ in range(10):  # More than there are processes that could remember the old one.
        assert await works(token, new)
    await token.zeroise()
    assert not await token.has_masking_key(FOR_APPLICATIONS)
    assert not await works(token, new)
    again = await new_token(kind, members[0])
    async with opened(again):
        assert not await again.has_masking_key(FOR_APPLICATIONS)
        assert await again.application_keys() == []


async def test_rsa_generation_delays_nothing_else(token) -> None:
    """Other work completes while RSA keys that were requested earlier are still being generated."""
    key, generated = await stored(token, KeyType.P256), []

    async def generate() -> None:
        generated.append(await token.make_application_key(KeyType.RSA_4096))

    async with trio.open_nursery() as nursery:
        for _ in range(20):
            nursery.start_soon(generate)
        await trio.testing.wait_all_tasks_blocked()
        await token.take_key(NAME, await token.make_key())
        assert isinstance((await token.use([Use(NAME, True, b"", b"")]))[0], bytes)
        assert await works(token, key)
        await stored(token, KeyType.P384)
        assert len(generated) < 20
        nursery.cancel_scope.cancel()
