"""The token contract of `interface.py`, tested with both kinds of token."""

from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest
import trio

from keycluster.cluster.wire.hsm_mechanisms import KeyType
from keycluster.node.hsm.token.interface import (
    NONCE_BYTES,
    RANDOM_BYTES_MAX,
    TAG_BYTES,
    CiphertextRefused,
    KeyMissing,
    KeyNotAccepted,
    TokenError,
    TokenFailed,
    TokenFull,
    TokenKind,
    Use,
)
from tests.support.node.hsm.token.tokens import FOR_APPLICATIONS, new_token, opened

NAME, OTHER = bytes(16), bytes(15) + b"1"


@pytest.mark.slow
async def test_a_key_made_in_one_token_works_in_another(kind: TokenKind, members: list[Path]) -> None:
    """Each member decrypts the other's ciphertexts, also after a restart."""
    first, second = [await new_token(kind, folder) for folder in members]
    async with opened(first, second):
        wrapped = await first.make_key()
        assert await first.keys() == []  # The token that made it has no copy.
        for token in (first, second):
            await token.take_key(NAME, wrapped)
            await token.take_key(NAME, wrapped)  # A repeated one changes nothing.
        [sealed] = await first.use([Use(NAME, True, b"hello", b"aad")])
        assert isinstance(sealed, bytes)
        assert len(sealed) == NONCE_BYTES + len(b"hello") + TAG_BYTES
        assert await second.use([Use(NAME, False, sealed, b"aad")]) == [b"hello"]
    again = await new_token(kind, members[1])
    async with opened(again):
        assert await again.keys() == [NAME]
        assert await again.use([Use(NAME, False, sealed, b"aad")]) == [b"hello"]


async def test_each_use_has_its_own_answer(kind: TokenKind, members: list[Path]) -> None:
    """A bad ciphertext among many is refused, and the others are answered in their order."""
    token = await new_token(kind, members[0])
    async with opened(token):
        await token.take_key(NAME, await token.make_key())
        await token.take_key(OTHER, await token.make_key())
        plain = [b"%d" % number for number in range(200)] + [b"", bytes(8_192)]
        sealed = list(await token.use([Use(NAME, True, text, b"") for text in plain]))
        assert len({content[:NONCE_BYTES] for content in sealed if isinstance(content, bytes)}) == len(plain)
        uses = [Use(NAME, False, content, b"") for content in sealed if isinstance(content, bytes)]
        good = uses[7].content
        bad = {
            10: Use(NAME, False, good[:-1] + bytes([good[-1] ^ 1]), b""),
            20: Use(NAME, False, good, b"other data"),
            30: Use(NAME, False, good[: NONCE_BYTES + TAG_BYTES - 1], b""),
            40: Use(NAME, False, b"", b""),
            50: Use(OTHER, False, good, b""),
            60: Use(bytes(14) + b"no", False, good, b""),
        }
        for place, use in bad.items():
            uses[place] = use
        answers = await token.use(uses)
        for place, answer in enumerate(answers):
            if place in bad:
                assert isinstance(answer, KeyMissing if place == 60 else CiphertextRefused)
            else:
                assert answer == plain[place]


async def test_a_deleted_key_is_gone_and_its_name_is_free(kind: TokenKind, members: list[Path]) -> None:
    """Nobody uses a deleted key, not even if another one gets its name."""
    token = await new_token(kind, members[0])
    async with opened(token):
        await token.take_key(NAME, await token.make_key())
        [sealed] = await token.use([Use(NAME, True, b"hello", b"")])
        assert isinstance(sealed, bytes)
        await token.delete_key(NAME)
        await token.delete_key(NAME)
        assert isinstance((await token.use([Use(NAME, False, sealed, b"")]))[0], KeyMissing)
        await token.take_key(NAME, await token.make_key())
        for _ in range(10):  # More than there are processes that could remember the old one.
            assert isinstance((await token.use([Use(NAME, False, sealed, b"")]))[0], CiphertextRefused)


@pytest.mark.slow
async def test_a_key_of_another_cluster_is_not_accepted(kind: TokenKind, members: list[Path], tmp_path: Path) -> None:
    """Neither a tenant key nor a masking key comes in from elsewhere, and nothing of it stays."""
    token, stranger = await new_token(kind, members[0]), await new_token(kind, tmp_path / "stranger")
    async with opened(token, stranger):
        await stranger.make_masking_key()
        foreign, own = await stranger.make_key(), await token.make_key()
        for wrapped in (foreign, own[:-1], own + b"x", b"", bytes(len(own)), bytes([own[0] ^ 1]) + own[1:]):
            with pytest.raises(KeyNotAccepted):
                await token.take_key(NAME, wrapped)
        assert await token.keys() == []
        with pytest.raises(KeyNotAccepted, match="a different"):
            await token.take_masking_key(await stranger.wrap_masking_key(await token.make_transport_key()))
        await token.take_key(NAME, own)


@pytest.mark.slow
async def test_a_transport_pair_serves_once(kind: TokenKind, members: list[Path]) -> None:
    """A wrapped masking key opens only in the token that waits for it, and only one time."""
    first, second = [await new_token(kind, folder) for folder in members]
    async with opened(first, second):
        with pytest.raises(KeyNotAccepted, match="has no transport key"):
            await second.take_masking_key(bytes(384))
        wrapped = await first.wrap_masking_key(await second.make_transport_key())
        with pytest.raises(KeyNotAccepted):
            await second.take_masking_key(wrapped[:-1] + bytes([wrapped[-1] ^ 1]))
        with pytest.raises(KeyNotAccepted, match="has no transport key"):
            await second.take_masking_key(wrapped)
        # The response to a join may be lost, so the same masking key may arrive again.
        await second.take_masking_key(await first.wrap_masking_key(await second.make_transport_key()))
        await second.take_key(NAME, await first.make_key())


async def test_only_transport_keys_get_the_masking_key(kind: TokenKind, members: list[Path]) -> None:
    """Whatever else is offered in the place of a transport key is refused."""
    token = await new_token(kind, members[0])
    async with opened(token):
        for offered in (b"", bytes(32), bytes(384), b"\xff" * 383 + b"\xfe", b"\xff" * 256):
            with pytest.raises(KeyNotAccepted):
                await token.wrap_masking_key(offered)


async def test_a_full_token_says_so(kind: TokenKind, members: list[Path]) -> None:
    """A full token rejects new keys, still serves existing ones, and accepts another once there is space."""
    token = await new_token(kind, members[0], keys_max=2)
    async with opened(token):
        wrapped = await token.make_key()
        await token.take_key(NAME, wrapped)
        await token.take_key(OTHER, wrapped)
        with pytest.raises(TokenFull, match="2 keys"):
            await token.take_key(b"a third name ...", wrapped)
        assert isinstance((await token.use([Use(NAME, True, b"", b"")]))[0], bytes)
        await token.delete_key(OTHER)
        await token.take_key(b"a third name ...", wrapped)


async def test_a_zeroised_token_is_empty(kind: TokenKind, members: list[Path]) -> None:
    """All keys are gone, wrapped keys no longer unwrap, and the token can be initialised again."""
    token = await new_token(kind, members[0])
    async with opened(token):
        wrapped = await token.make_key()
        await token.take_key(NAME, wrapped)
        await token.zeroise()
        assert not await token.has_masking_key()
        assert await token.keys() == []
        assert isinstance((await token.use([Use(NAME, True, b"", b"")]))[0], KeyMissing)
        with pytest.raises(TokenFailed, match="no masking key"):
            await token.make_key()
        await token.make_masking_key()
        with pytest.raises(KeyNotAccepted):
            await token.take_key(NAME, wrapped)
        await token.take_key(NAME, await token.make_key())
    again = await new_token(kind, members[0])
    async with opened(again):
        assert await again.keys() == [NAME]


@pytest.mark.slow
@pytest.mark.parametrize("imported", ["tenant key", "application key", "masking key"])
async def test_an_import_during_zeroising_leaves_no_key(kind: TokenKind, members: list[Path], imported: str) -> None:
    """A member may be replicating a key when it learns of its removal."""
    token, other = [await new_token(kind, folder) for folder in members]
    async with opened(token, other):
        if imported == "tenant key":
            take = partial(token.take_key, NAME, await token.make_key())
        elif imported == "application key":
            await token.make_masking_key(FOR_APPLICATIONS)
            take = partial(token.take_application_key, NAME, await token.make_application_key(KeyType.AES_256))
        else:
            take = partial(token.take_masking_key, await other.wrap_masking_key(await token.make_transport_key()))

        async def zeroise(task_status) -> None:
            task_status.started()
            await token.zeroise()

        async with trio.open_nursery() as nursery:
            await nursery.start(zeroise)
            with suppress(TokenError):
                await take()
    again = await new_token(kind, members[0])
    async with opened(again):
        assert not await again.has_masking_key()
        assert await again.keys() == await again.application_keys() == []


async def test_status_tells_kind_and_keys(kind: TokenKind, members: list[Path]) -> None:
    """The officer sees the token's kind, and that it isn't open."""
    token = await new_token(kind, members[0])
    assert (await token.status()).trouble
    async with opened(token):
        await token.take_key(NAME, await token.make_key())
        status = await token.status()
        assert (status.kind, status.keys, status.trouble) == (kind, 1, "")
        assert ("SoftHSM" if kind is TokenKind.PKCS11 else "software") in status.model


async def test_another_secret_opens_nothing(kind: TokenKind, members: list[Path]) -> None:
    """A token doesn't open with another secret, and says so in one line without it."""
    token = await new_token(kind, members[0], secret=bytes(32))
    with pytest.raises(TokenFailed) as caught:
        await token.run()
    assert "\n" not in str(caught.value)
    assert bytes(32).hex() not in str(caught.value)


async def test_random_bytes_are_counted(kind: TokenKind, members: list[Path]) -> None:
    """The token returns the requested number of fresh bytes, up to the limit."""
    token = await new_token(kind, members[0])
    async with opened(token):
        drawn = [await token.random_bytes(count) for count in (16, 16, 1, RANDOM_BYTES_MAX)]
        assert [len(random) for random in drawn] == [16, 16, 1, RANDOM_BYTES_MAX]
        assert drawn[0] != drawn[1]
        for count in (0, RANDOM_BYTES_MAX + 1):
            with pytest.raises(ValueError, match="random bytes"):
                await token.random_bytes(count)
