"""HSM nodes with real PKCS #11 tokens."""

from pathlib import Path

import pytest

from keycluster.cluster.wire.hsm import Content, Decrypt, Encrypt, KeyMade, MakeKey
from keycluster.node.hsm.token.interface import TokenKind
from tests.support.node.hsm.cluster_in_process import hsm_cluster

NAME = b"0123456789abcdef"


@pytest.mark.parametrize("kind", [TokenKind.PKCS11])
@pytest.mark.nightly
async def test_a_member_lost_for_good_is_replaced(tmp_path: Path, kind: TokenKind) -> None:
    """A new member gets the masking key and all keys from the last one that lives, and goes on without it."""
    async with hsm_cluster(tmp_path, token_kind=kind) as cluster:
        async with cluster.link(0) as link:
            assert (await link.ask(MakeKey(NAME), KeyMade)).azs == ("a", "b")
            sealed = await link.ask(Encrypt(NAME, b"plain", b"aad"), Content)
        await cluster.stop(0)
        third = await cluster.add("c")
        await cluster.until(lambda: cluster.running[third].others.has_caught_up)
        await cluster.stop(1)
        async with cluster.link(third) as link:
            assert await link.ask(Decrypt(NAME, sealed.content, b"aad"), Content) == Content(b"plain")
