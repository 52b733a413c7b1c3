"""Requests to an HSM node over its link."""

from pathlib import Path

import pytest
import trio

from keycluster.cluster.wire.hsm import (
    ChangePassword,
    Content,
    Decrypt,
    DeleteKey,
    Encrypt,
    GenerateRandom,
    HsmCode,
    HsmRefusal,
    KeyMade,
    Keys,
    ListKeys,
    MakeKey,
    Spread,
)
from keycluster.node.hsm.token.interface import TokenKind
from tests.support.node.hsm.cluster_in_process import hsm_cluster

NAME = b"0123456789abcdef"


@pytest.mark.slow
@pytest.mark.parametrize("kind", TokenKind)
async def test_a_key_made_at_one_member_is_used_at_the_other(tmp_path: Path, kind: TokenKind) -> None:
    """A key is in two AZs once it is made, so any member serves it."""
    async with hsm_cluster(tmp_path, token_kind=kind) as cluster:
        async with cluster.link(0) as first:
            made = await first.ask(MakeKey(NAME), KeyMade)
            assert made.azs == ("a", "b")
            assert (await first.ask(ListKeys(), Keys)).keys == (NAME,)
            sealed = await first.ask(Encrypt(NAME, b"plain", b"aad"), Content)
            assert len((await first.ask(GenerateRandom(32), Content)).content) == 32
        async with cluster.link(1) as second:
            assert (await second.ask(Decrypt(NAME, sealed.content, b"aad"), Content)).content == b"plain"
            with pytest.raises(HsmRefusal) as refused:
                await second.ask(Decrypt(NAME, sealed.content, b"other"), Content)
            assert refused.value.code is HsmCode.CIPHERTEXT_INVALID
            assert (await second.ask(DeleteKey(NAME), Spread)).missing == ()
            with pytest.raises(HsmRefusal) as refused:
                await second.ask(Encrypt(NAME, b"plain", b""), Content)
            assert refused.value.code is HsmCode.KEY_NOT_FOUND


@pytest.mark.slow
async def test_a_password_changes_at_all_members(tmp_path: Path) -> None:
    async with hsm_cluster(tmp_path) as cluster:
        async with cluster.link(0) as link:
            await link.ask(ChangePassword("another password"), Spread)
        with pytest.raises(HsmRefusal):
            async with cluster.link(1):
                pass
        cluster.password = "another password"
        async with cluster.link(1):
            pass


@pytest.mark.slow
async def test_many_long_uses_at_once(tmp_path: Path) -> None:
    """Responses that don't fit into one frame are split over several, and each matches its request."""
    async with hsm_cluster(tmp_path) as cluster, cluster.link(0) as link:
        await link.ask(MakeKey(NAME), KeyMade)
        contents = [number.to_bytes(8_192, "big") for number in range(120)]
        answers: list[bytes] = []

        async def use(part: list[bytes]) -> None:
            sealed = await link.ask_all([Encrypt(NAME, content, b"") for content in part])
            opened = await link.ask_all([Decrypt(NAME, s.content, b"") for s in sealed if isinstance(s, Content)])
            answers.extend(answer.content for answer in opened if isinstance(answer, Content))

        async with trio.open_nursery() as nursery:
            for start in range(0, len(contents), 60):
                nursery.start_soon(use, contents[start : start + 60])
        assert sorted(answers) == contents
