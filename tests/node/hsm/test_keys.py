"""Keys in an HSM cluster: replication, usage limits and deletion."""

from pathlib import Path

import pytest

from keycluster.cluster.wire.hsm import (
    Content,
    Decrypt,
    DeleteKey,
    Encrypt,
    HsmCode,
    HsmRefusal,
    KeyMade,
    Keys,
    ListKeys,
    MakeKey,
    Spread,
)
from keycluster.node.common.hsm_protocol.link_client import HsmLink
from tests.support.node.hsm.cluster_in_process import hsm_cluster

pytestmark = pytest.mark.virtual_time

NAME = b"0123456789abcdef"
OTHER = b"fedcba9876543210"


async def code_of(link: HsmLink, request: Encrypt | Decrypt | MakeKey) -> HsmCode:
    with pytest.raises(HsmRefusal) as refused:
        await link.ask(request, Content)
    return refused.value.code


@pytest.mark.slow
async def test_a_key_counts_once_two_azs_have_it(tmp_path: Path) -> None:
    """Creation fails if only one AZ can store the key. The same request succeeds once another AZ is available."""
    async with hsm_cluster(tmp_path) as cluster:
        await cluster.stop(1)
        async with cluster.link(0) as link:
            assert await code_of(link, MakeKey(NAME)) is HsmCode.TOO_FEW_COPIES
            assert await code_of(link, Encrypt(NAME, b"", b"")) is HsmCode.TOO_FEW_COPIES
            await cluster.start(1)
            await cluster.until_all_serve()
            assert (await link.ask(MakeKey(NAME), KeyMade)).azs == ("a", "b")
            sealed = await link.ask(Encrypt(NAME, b"plain", b""), Content)
        await cluster.stop(0)
        async with cluster.link(1) as link:
            assert (await link.ask(Decrypt(NAME, sealed.content, b""), Content)).content == b"plain"


async def test_two_members_in_one_az_are_too_few(tmp_path: Path) -> None:
    async with hsm_cluster(tmp_path, azs=()) as cluster:
        await cluster.add("a", name="hsm-1")
        await cluster.add("a", name="hsm-2")
        await cluster.until_all_serve()
        async with cluster.link(0) as link:
            assert await code_of(link, MakeKey(NAME)) is HsmCode.TOO_FEW_COPIES


@pytest.mark.slow
async def test_keys_made_apart_under_one_name_both_open_what_they_encrypted(tmp_path: Path) -> None:
    """A request may be retried at another member that can't reach the first one. No ciphertext is lost."""
    async with hsm_cluster(tmp_path, azs=("a", "b", "c", "d")) as cluster:
        sealed = []
        for living in ((0, 1), (2, 3)):
            away = {0, 1, 2, 3} - set(living)
            for place in away & cluster.running.keys():
                await cluster.stop(place)
            for place in set(living) - cluster.running.keys():
                await cluster.start(place)
            for place in living:  # As if the others had only been cut off.
                cluster.running[place].others.has_caught_up = True
            await cluster.until(lambda: all(len(node.others.reached) == 1 for node in cluster.running.values()))
            async with cluster.link(living[0]) as link:
                await link.ask(MakeKey(NAME), KeyMade)
                sealed.append((await link.ask(Encrypt(NAME, b"plain", b""), Content)).content)
        for place in (0, 1):
            await cluster.start(place)
        await cluster.until_all_serve()
        for place in cluster.running:
            async with cluster.link(place) as link:
                assert (await link.ask(ListKeys(), Keys)).keys == (NAME,)
                for content in sealed:
                    assert (await link.ask(Decrypt(NAME, content, b""), Content)).content == b"plain"


@pytest.mark.slow
async def test_a_deleted_key_is_gone_everywhere_for_ever(tmp_path: Path) -> None:
    """Members that were down learn of the deletion before they serve. The name is never reused."""
    async with hsm_cluster(tmp_path) as cluster:
        async with cluster.link(0) as link:
            for name in (NAME, OTHER):
                await link.ask(MakeKey(name), KeyMade)
            await cluster.stop(1)
            assert await code_of(link, DeleteKey(NAME)) is HsmCode.TOO_FEW_COPIES
            assert await code_of(link, Encrypt(NAME, b"", b"")) is HsmCode.KEY_NOT_FOUND
        await cluster.start(1)
        await cluster.until_all_serve()
        assert len(await cluster.running[1].token.keys()) == 1
        async with cluster.link(1) as link:
            assert (await link.ask(ListKeys(), Keys)).keys == (OTHER,)
            assert await code_of(link, Encrypt(NAME, b"", b"")) is HsmCode.KEY_NOT_FOUND
            assert await code_of(link, MakeKey(NAME)) is HsmCode.INVALID
            assert (await link.ask(DeleteKey(NAME), Spread)).missing == ()


@pytest.mark.slow
async def test_members_together_never_exceed_a_keys_encryptions(tmp_path: Path) -> None:
    """The limit holds over members and restarts. The key goes on decrypting."""
    limit = 128
    async with hsm_cluster(tmp_path, encryptions_max=limit) as cluster:
        async with cluster.link(0) as link:
            await link.ask(MakeKey(NAME), KeyMade)
        done, sealed = 0, b""
        for place in (0, 1, 0, 1):
            async with cluster.link(place) as link:
                answers = await link.ask_all([Encrypt(NAME, b"plain", b"")] * (limit // 4 + 1))
                good = [answer for answer in answers if isinstance(answer, Content)]
                done, sealed = done + len(good), good[-1].content if good else sealed
                refused = {answer.code for answer in answers if isinstance(answer, HsmRefusal)}
                assert refused <= {HsmCode.KEY_EXHAUSTED}
            await cluster.stop(place)
            await cluster.start(place)
            await cluster.until_all_serve()
        assert limit * 0.8 < done <= limit
        async with cluster.link(0) as link:
            assert (await link.ask(Decrypt(NAME, sealed, b""), Content)).content == b"plain"


@pytest.mark.slow
async def test_uses_are_limited_in_their_rate(tmp_path: Path) -> None:
    async with hsm_cluster(tmp_path, azs=()) as cluster:
        await cluster.add("a", uses_per_second=10)
        await cluster.add("b")
        await cluster.until_all_serve()
        async with cluster.link(0) as link:
            await link.ask(MakeKey(NAME), KeyMade)
            answers = await link.ask_all([Encrypt(NAME, b"", b"")] * 60)
            refused = [answer for answer in answers if isinstance(answer, HsmRefusal)]
            assert {answer.code for answer in refused} == {HsmCode.THROTTLED}
            assert len(refused) >= 39


@pytest.mark.slow
async def test_a_member_with_a_full_token_serves_the_keys_that_it_has(tmp_path: Path) -> None:
    """It refers requests for other keys to another member, and fetches those keys once it has space."""
    async with hsm_cluster(tmp_path, azs=("a", "b", "c")) as cluster:
        full = cluster.running[2]
        async with cluster.link(0) as link:
            await link.ask(MakeKey(NAME), KeyMade)
            full.token._keys_max = 1  # type: ignore[attr-defined]
            assert (await link.ask(MakeKey(OTHER), KeyMade)).azs == ("a", "b")
        async with cluster.link(2) as link:
            await link.ask(Encrypt(NAME, b"", b""), Content)
            assert await code_of(link, Encrypt(OTHER, b"", b"")) is HsmCode.NOT_READY
            assert await code_of(link, MakeKey(bytes(16))) is HsmCode.TOKEN_FULL
