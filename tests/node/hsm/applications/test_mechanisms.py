"""Members decide which mechanisms a key has, whatever a client sends, and both kinds of token compute them alike."""

import hmac
import os
from functools import partial
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric import padding
from cryptography.hazmat.primitives.serialization import load_der_public_key
from msgspec import msgpack

from keycluster.client.hsm.wrapping import wrap_key
from keycluster.cluster.wire.hsm import HsmCode, KeyMade, MakeKey
from keycluster.cluster.wire.hsm_allowed_mechanisms import is_allowed
from keycluster.cluster.wire.hsm_applications import (
    Attributes,
    ContentType,
    DeleteCryptoUser,
    ListObjects,
    SetUserOption,
    UserOption,
)
from keycluster.cluster.wire.hsm_attributes import Extra
from keycluster.cluster.wire.hsm_mechanisms import DIGEST_INFO_PREFIXES, Hash, KeyType, Mechanism, Operation, Usage
from keycluster.cluster.wire.pkcs11 import CKA, CKM
from keycluster.node.hsm.state.objects import Account
from keycluster.node.hsm.token.interface import KeyMissing, KeyOperation, TokenKind
from tests.support.node.hsm.applications import application_cluster, code_of, sign_and_verify

CIPHER = Usage.ENCRYPT | Usage.DECRYPT
PLAIN = Attributes("key")
GCM = Operation(Mechanism.AES_GCM_ENCRYPT, bytes(16), nonce=bytes(12))
CBC = Operation(Mechanism.AES_CBC_ENCRYPT, bytes(16), nonce=bytes(16))
CTR = Operation(Mechanism.AES_CTR_ENCRYPT, bytes(16), nonce=bytes(16))

# NIST SP 800-38A, F.2.1 and F.5.1: the first two blocks.
AES_KEY = bytes.fromhex("2b7e151628aed2a6abf7158809cf4f3c")
PLAINTEXT = bytes.fromhex("6bc1bee22e409f96e93d7e117393172aae2d8a571e03ac9c9eb76fac45af8e51")
VECTORS = (
    ("cbc", bytes(range(16)), "7649abac8119b246cee98e9b12e9197d5086cb9b507219ee95db113a917678b2"),
    ("ctr", bytes(range(0xF0, 0x100)), "874d6191b620e3261bef6864990db6ce9806f66b7970fdff8617187bb9fffdff"),
)


def flagged(**flags: bool) -> Attributes:
    return Attributes("key", extra=msgpack.encode(Extra({int(CKA[name]): value for name, value in flags.items()})))


async def imported(user, key_type, usage, material, **options):
    return await user.import_key(key_type, usage, PLAIN, public_key=b"", wrap=partial(wrap_key, material), **options)


async def works(user, key, *operations):
    return [await code_of(user.use(key.name, operation)) is None for operation in operations]


@pytest.mark.parametrize(
    ("key_type", "listed", "operation", "expected"),
    [
        (
            KeyType.RSA_2048,
            CKM.SHA256_RSA_PKCS,
            Operation(Mechanism.RSA_PKCS1, DIGEST_INFO_PREFIXES[Hash.SHA256] + bytes(32)),
            True,
        ),
        (
            KeyType.RSA_2048,
            CKM.SHA256_RSA_PKCS,
            Operation(Mechanism.RSA_PKCS1, DIGEST_INFO_PREFIXES[Hash.SHA1] + bytes(20)),
            False,
        ),
        (KeyType.RSA_2048, CKM.SHA256_RSA_PKCS, Operation(Mechanism.RSA_PKCS1_DECRYPT, bytes(256)), False),
        (KeyType.RSA_2048, CKM.SHA256_RSA_PKCS_PSS, Operation(Mechanism.RSA_PSS, bytes(32)), True),
        (KeyType.RSA_2048, CKM.SHA256_RSA_PKCS_PSS, Operation(Mechanism.RSA_PSS, bytes(20), Hash.SHA1), False),
        (KeyType.P256, CKM.ECDSA_SHA256, Operation(Mechanism.ECDSA, bytes(32)), True),
        (KeyType.P256, CKM.ECDSA_SHA256, Operation(Mechanism.ECDSA, bytes(20)), False),
        (KeyType.P256, CKM.ECDSA, Operation(Mechanism.ECDH, bytes(65)), False),
        (KeyType.HMAC, CKM.SHA256_HMAC, Operation(Mechanism.HMAC_SIGN, b"", Hash.SHA1), False),
        (KeyType.AES_128, CKM.AES_CBC_PAD, CBC, True),
        (KeyType.AES_128, CKM.AES_CBC_PAD, CTR, False),
        (KeyType.AES_128, CKM.AES_KEY_WRAP, GCM, False),
    ],
)
def test_a_listed_mechanism_allows_only_its_own_operation(key_type, listed, operation, expected) -> None:
    assert is_allowed(key_type, [listed], operation) is expected


@pytest.mark.slow
@pytest.mark.parametrize("kind", TokenKind)
async def test_each_mechanism_gives_the_published_result_at_another_member(tmp_path: Path, kind: TokenKind) -> None:
    async with application_cluster(tmp_path, token_kind=kind) as cluster:
        alice = await cluster.user("alice", places=[0])
        await cluster.as_officer(SetUserOption("alice", UserOption.RSA_PKCS1_DECRYPT, True))
        aes = await imported(alice, KeyType.AES_128, CIPHER, AES_KEY, mechanisms=[CKM.AES_CBC, CKM.AES_CTR])
        mac = await imported(alice, KeyType.HMAC, Usage.SIGN | Usage.VERIFY, b"Jefe".ljust(64, b"\0"))
        generated = await alice.generate_key(KeyType.HMAC, Usage.SIGN, PLAIN)
        rsa = await alice.generate_key(KeyType.RSA_2048, Usage.DECRYPT, PLAIN)
        k1 = await alice.generate_key(KeyType.SECP256K1, Usage.SIGN, PLAIN)
        before = await alice.use(generated.name, Operation(Mechanism.HMAC_SIGN, b"", Hash.SHA512))
        await cluster.hsm.stop(0)

        for mode, nonce, expected in VECTORS:
            sealed = await alice.use(aes.name, Operation(Mechanism(f"aes-{mode}-encrypt"), PLAINTEXT, nonce=nonce))
            assert sealed.hex() == expected
            assert (
                await alice.use(aes.name, Operation(Mechanism(f"aes-{mode}-decrypt"), sealed, nonce=nonce)) == PLAINTEXT
            )
        for hash_ in Hash:
            for message in (b"", b"what do ya want for nothing?", os.urandom(65_536)):
                tag = await alice.use(mac.name, Operation(Mechanism.HMAC_SIGN, message, hash_))
                assert tag == hmac.digest(b"Jefe", message, hash_)
                assert await alice.use(mac.name, Operation(Mechanism.HMAC_VERIFY, message + tag, hash_)) == b""
        assert await alice.use(generated.name, Operation(Mechanism.HMAC_SIGN, b"", Hash.SHA512)) == before
        sealed = load_der_public_key(rsa.public).encrypt(b"secret", padding.PKCS1v15())
        assert await alice.use(rsa.name, Operation(Mechanism.RSA_PKCS1_DECRYPT, sealed)) == b"secret"
        assert load_der_public_key(k1.public).curve.name == "secp256k1"
        await sign_and_verify(alice, k1)

        last = b"\xff" * 16
        for key, operation, code in (
            (aes, Operation(Mechanism.AES_CBC_ENCRYPT, bytes(17), nonce=last), HsmCode.MECHANISM_INVALID),
            (aes, Operation(Mechanism.AES_CBC_DECRYPT, bytes(16), nonce=bytes(12)), HsmCode.MECHANISM_INVALID),
            (aes, Operation(Mechanism.AES_CTR_ENCRYPT, b"", nonce=last), HsmCode.INVALID),
            (aes, Operation(Mechanism.AES_CTR_ENCRYPT, bytes(16), nonce=last), None),
            (aes, Operation(Mechanism.AES_CTR_ENCRYPT, bytes(17), nonce=last), HsmCode.MECHANISM_INVALID),
            (aes, Operation(Mechanism.HMAC_SIGN, b""), HsmCode.MECHANISM_INVALID),
            (mac, CBC, HsmCode.MECHANISM_INVALID),
            (mac, Operation(Mechanism.HMAC_VERIFY, bytes(32)), HsmCode.CIPHERTEXT_INVALID),
            (mac, Operation(Mechanism.HMAC_VERIFY, bytes(31)), HsmCode.INVALID),
            (generated, Operation(Mechanism.HMAC_VERIFY, bytes(32)), HsmCode.USAGE_NOT_ALLOWED),
            (rsa, Operation(Mechanism.RSA_PKCS1_DECRYPT, b"\xff" * 256), HsmCode.CIPHERTEXT_INVALID),
        ):
            assert await code_of(alice.use(key.name, operation)) is code, operation


@pytest.mark.slow
@pytest.mark.parametrize("kind", TokenKind)
async def test_no_mechanism_reaches_a_key_of_a_custom_key_store(tmp_path: Path, kind: TokenKind) -> None:
    async with application_cluster(tmp_path, token_kind=kind) as cluster:
        alice, token = await cluster.user("alice"), cluster.hsm.running[0].token
        async with cluster.hsm.link(0) as region:
            await region.ask(MakeKey(bytes(16)), KeyMade)
        [material] = await token.keys()
        for key_type, operation in (
            (KeyType.AES_256, CBC),
            (KeyType.AES_256, CTR),
            (KeyType.HMAC, Operation(Mechanism.HMAC_SIGN, b"")),
        ):
            for name in (bytes(16), material):
                assert await code_of(alice.use(name, operation)) is not None
                assert await code_of(alice.copy_key(name, CIPHER, PLAIN)) is not None
                assert isinstance((await token.operate([KeyOperation(name, key_type, operation)]))[0], KeyMissing)


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_an_aes_key_has_one_family_unless_its_creator_or_the_officer_asks_for_both(tmp_path: Path) -> None:
    async with application_cluster(tmp_path) as cluster:
        alice, bob = await cluster.user("alice"), await cluster.user("bob")

        def generate(user, *mechanisms):
            return user.generate_key(KeyType.AES_128, CIPHER, PLAIN, mechanisms=mechanisms)

        earlier = await generate(alice)
        await cluster.as_officer(SetUserOption("alice", UserOption.ALL_AES_MODES, True))
        for user, key, expected in (
            (alice, earlier, [True, False, False]),
            (bob, await generate(bob), [True, False, False]),
            (bob, await generate(bob, CKM.AES_CTR), [False, False, True]),
            (bob, await generate(bob, CKM.AES_GCM, CKM.AES_CBC), [True, True, False]),
            (alice, await generate(alice), [True, True, True]),
            (alice, await generate(alice, CKM.AES_GCM), [True, False, False]),
        ):
            assert await works(user, key, GCM, CBC, CTR) == expected
        assert await code_of(generate(bob, CKM.ECDSA)) is HsmCode.INVALID


@pytest.mark.slow
async def test_pkcs1_decryption_needs_the_officers_option_at_creation_and_at_each_use(tmp_path: Path) -> None:
    async with application_cluster(tmp_path) as cluster:
        alice, option = await cluster.user("alice"), partial(SetUserOption, "alice", UserOption.RSA_PKCS1_DECRYPT)

        async def decrypts(key):
            sealed = load_der_public_key(key.public).encrypt(b"secret", padding.PKCS1v15())
            return await works(alice, key, Operation(Mechanism.RSA_PKCS1_DECRYPT, sealed)) == [True]

        generate = partial(alice.generate_key, KeyType.RSA_2048, Usage.DECRYPT, flagged(COPYABLE=True))
        earlier = await generate()
        assert await code_of(alice._write(option(True))) is HsmCode.NOT_ALLOWED
        await cluster.as_officer(option(True))
        later, only_oaep = await generate(), await generate(mechanisms=[CKM.RSA_PKCS_OAEP])
        copy = await alice.copy_key(earlier.name, Usage.DECRYPT, PLAIN, mechanisms=[CKM.RSA_PKCS])
        assert [await decrypts(key) for key in (earlier, copy, only_oaep, later)] == [False, False, False, True]
        await cluster.as_officer(option(False))
        assert not await decrypts(later)

        await cluster.as_officer(option(True))
        await cluster.as_officer(DeleteCryptoUser("alice", with_objects=True))
        assert cluster.hsm.running[0].application_keys.options(Account("alice", 2)) == ()


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_only_the_owner_copies_a_key_and_the_copy_loosens_nothing(tmp_path: Path) -> None:
    async with application_cluster(tmp_path) as cluster:
        alice, bob = await cluster.user("alice"), await cluster.user("bob")
        fixed = flagged(COPYABLE=True, MODIFIABLE=False, DESTROYABLE=False)
        key = await alice.generate_key(KeyType.AES_128, Usage.ENCRYPT, fixed, mechanisms=[CKM.AES_CBC, CKM.AES_CTR])
        of_0_3_0 = await alice.generate_key(KeyType.AES_128, Usage.ENCRYPT, PLAIN)
        only_gcm = await alice.generate_key(KeyType.AES_128, Usage.ENCRYPT, flagged(COPYABLE=True))
        await alice.share(key.name, "bob")
        for call in (
            bob.copy_key(key.name, Usage.ENCRYPT, fixed),
            alice.copy_key(key.name, CIPHER, fixed),
            alice.copy_key(key.name, Usage.ENCRYPT, fixed, mechanisms=[CKM.AES_GCM]),
            alice.copy_key(key.name, Usage.ENCRYPT, flagged(MODIFIABLE=False)),
            alice.copy_key(key.name, Usage.ENCRYPT, flagged(DESTROYABLE=False)),
            alice.copy_key(only_gcm.name, Usage.ENCRYPT, PLAIN, mechanisms=[CKM.AES_CBC]),
            alice.copy_key(of_0_3_0.name, Usage.ENCRYPT, PLAIN),
            alice.set_attributes(of_0_3_0.name, flagged(COPYABLE=True)),
        ):
            assert await code_of(call) is HsmCode.NOT_ALLOWED
        same = await alice.copy_key(key.name, Usage.ENCRYPT, fixed)
        narrower = await alice.copy_key(key.name, Usage.ENCRYPT, fixed, mechanisms=[CKM.AES_CBC])
        assert await works(alice, same, GCM, CBC, CTR) == [False, True, True]
        assert await works(alice, narrower, GCM, CBC, CTR) == [False, True, False]
        assert await alice.use(narrower.name, CBC) == await alice.use(key.name, CBC)
        assert [each.name for each in await bob.objects()] == [key.name]


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_data_is_shown_only_to_its_owner_and_if_private_only_after_a_login(tmp_path: Path) -> None:
    async with application_cluster(tmp_path) as cluster:
        alice, bob = await cluster.user("alice"), await cluster.user("bob")
        key = await alice.generate_key(KeyType.P256, Usage.SIGN, Attributes("key", b"\1"))
        public = await alice.store(ContentType.DATA, b"public", Attributes("key", b"\1"))
        private = await alice.store(ContentType.DATA, b"a secret", flagged(PRIVATE=True))
        lone = await alice.store(ContentType.PUBLIC_KEY, key.public, Attributes("key", b"\1"))
        await alice.share(key.name, "bob")
        assert set(await cluster.client("alice").objects()) >= {public, lone}
        assert private not in await cluster.client("alice").objects()
        assert private in await alice.objects()
        assert await bob.objects() == [key]
        assert "a secret" not in repr(private)
        listed = (await cluster.as_officer(ListObjects())).objects
        assert [each.public for each in listed if each.content_type is ContentType.DATA] == [b"", b""]
        for call in (alice.store(ContentType.PUBLIC_KEY, b"not DER", PLAIN), alice.share(private.name, "bob")):
            assert await code_of(call) is HsmCode.INVALID
