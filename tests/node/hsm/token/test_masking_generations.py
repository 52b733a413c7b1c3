"""Generations of masking keys, in both kinds of token."""

from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context

import pytest
from cryptography.hazmat.primitives.asymmetric import rsa
from hypothesis import given
from hypothesis import strategies as st

from keycluster.cluster.wire.hsm_mechanisms import KeyType
from keycluster.node.common.system.environment import RealEntropy
from keycluster.node.hsm.token.interface import KeyNotAccepted, TokenFailed, TokenKind
from keycluster.node.hsm.token.masking import MAGIC, PKCS11_NAMES, MaskingKeyId, Purpose, pack, unpack
from keycluster.node.hsm.token.pkcs11.token import TokenSecrets
from keycluster.node.hsm.token.public_keys import public_der
from keycluster.node.hsm.token.recovery import rewrap_masking_keys
from tests.support.node.hsm.token import crypto_user
from tests.support.node.hsm.token.tokens import FOR_APPLICATIONS, SECRET, new_token, opened, settings

EARLIER, LATER = bytes(16), bytes(15) + b"1"
SECOND_GENERATION = {MaskingKeyId(2, purpose) for purpose in Purpose}


async def send(source, target, generation_max=2):
    wrapped = await source.wrap_masking_key(await target.make_transport_key())
    await target.take_masking_key(wrapped, generation_max=generation_max)


@pytest.mark.slow
async def test_a_later_key_needs_the_later_generation(kind, members, tmp_path):
    first, second = [await new_token(kind, folder) for folder in members]
    async with opened(first, second):
        await first.make_masking_key(FOR_APPLICATIONS)
        await send(first, second)
        keys = {EARLIER: (await first.make_key(), await first.make_application_key(KeyType.P256))}
        first.masking_generation = 2
        for make in (first.make_key, lambda: first.make_application_key(KeyType.P256)):
            with pytest.raises(TokenFailed, match="no masking key"):
                await make()
        for id_ in sorted(SECOND_GENERATION):
            await first.make_masking_key(id_)
        keys[LATER] = await first.make_key(), await first.make_application_key(KeyType.P256)
        with pytest.raises(KeyNotAccepted):
            await second.take_key(LATER, keys[LATER][0])
        with pytest.raises(KeyNotAccepted):
            await second.take_application_key(LATER, keys[LATER][1])
        with pytest.raises(KeyNotAccepted, match="hasn't happened"):
            await send(first, second, generation_max=1)
        await send(first, second)
        recovery_key = rsa.generate_private_key(65_537, 3_072)
        backup = await second.back_up_masking_keys(public_der(recovery_key.public_key()))
    reopened, restored = await new_token(kind, members[1]), await new_token(kind, tmp_path / "restored")
    async with opened(reopened, restored):
        transport_key = await restored.make_transport_key()
        await restored.take_masking_key(
            rewrap_masking_keys(backup, recovery_key, kind=kind, transport_key=transport_key, entropy=RealEntropy()),
            generation_max=2,
        )
        for token in (reopened, restored):
            assert await token.masking_keys() == {MaskingKeyId(), FOR_APPLICATIONS, *SECOND_GENERATION}
            for name, (store_key, application_key) in keys.items():
                await token.take_key(name, store_key)
                await token.take_application_key(name, application_key)
            assert list(await token.keys()) == list(await token.application_keys()) == [EARLIER, LATER]


@pytest.mark.slow
async def test_a_different_key_of_the_same_generation_is_not_accepted(kind, members):
    first, second = [await new_token(kind, folder) for folder in members]
    async with opened(first, second):
        for token in (first, second):
            await token.make_masking_key(MaskingKeyId(1))
        with pytest.raises(KeyNotAccepted, match="a different"):
            await send(first, second)


@pytest.mark.slow
async def test_a_transfer_replaces_the_unrestricted_masking_key_of_release_0_2_0(tmp_path):
    folder = tmp_path / "old"
    await new_token(TokenKind.PKCS11, folder)
    with ProcessPoolExecutor(1, mp_context=get_context("spawn")) as keeper:
        secrets, weakness = TokenSecrets.derive(SECRET), crypto_user.masking_key_allows_every_mechanism
        keeper.submit(crypto_user.open_keeper, settings(folder), secrets, weakness).result()
    old, new = await new_token(TokenKind.PKCS11, folder), await new_token(TokenKind.PKCS11, tmp_path / "new")
    async with opened(old, new):
        wrapped = await old.make_key()
        await send(old, new)
        assert [await token.has_unrestricted_masking_key() for token in (old, new)] == [True, False]
        await send(new, old)
        assert not await old.has_unrestricted_masking_key()
        await old.take_key(EARLIER, wrapped)
    async with opened(again := await new_token(TokenKind.PKCS11, folder)):
        assert not await again.has_unrestricted_masking_key()
        await again.take_key(LATER, wrapped)


def test_the_keys_of_release_0_3_0_keep_its_format():
    keys = {(0, name): name[:2].encode() for name in PKCS11_NAMES}
    assert pack(keys, PKCS11_NAMES) == b"strsecae"
    assert unpack(b"strsecae", PKCS11_NAMES, size=2) == keys


@given(
    st.dictionaries(
        st.tuples(st.integers(0, 3), st.sampled_from([*PKCS11_NAMES, "hmac"])),
        st.binary(min_size=32, max_size=32),
        min_size=1,
    )
)
def test_packed_keys_unpack(keys):
    assert unpack(pack(keys, PKCS11_NAMES), PKCS11_NAMES, size=32) == keys


@given(st.binary(max_size=24))
def test_other_bytes_do_not_unpack(content):
    with pytest.raises(ValueError, match="not masking keys"):
        unpack(MAGIC + content, PKCS11_NAMES, size=32)
