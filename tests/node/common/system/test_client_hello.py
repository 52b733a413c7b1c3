"""A port steers clients from a costly key exchange group to a cheap one, and locks none out."""

import re
import shutil
import ssl
import subprocess
from contextlib import suppress
from functools import partial

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st

from keycluster.node.common.system.client_hello import (
    P256,
    X25519,
    Groups,
    cheap_group,
    groups_in,
    system_groups,
)
from keycluster.node.common.system.network import RealNetwork
from tests.support.node.common.system.tls_parties import new_parties

P384, HYBRID, LARGE_HYBRID, GREASE = 24, 0x11EC, 0x11ED, 0x1A1A
CLASSICAL = Groups(frozenset({P256, P384, X25519}), (X25519,))
MODERN = Groups(CLASSICAL.supported | {HYBRID}, (HYBRID, X25519))


def hello(newest=ssl.TLSVersion.TLSv1_3):
    context, sent = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), ssl.MemoryBIO()
    context.maximum_version = newest
    context.set_ecdh_curve("secp384r1")
    with suppress(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), sent, server_hostname="kms.example").do_handshake()
    return sent.read()


HELLO = hello()


def test_groups_are_read_only_from_a_whole_hello_of_tls_1_3():
    assert groups_in(HELLO) == Groups(frozenset({P384}), (P384,))
    assert groups_in(hello(ssl.TLSVersion.TLSv1_2)) is None
    assert groups_in(HELLO + HELLO) is None, "the second could ask for a costly group in the same step"
    assert {groups_in(HELLO[:end]) for end in range(len(HELLO))} == {None}


@given(st.lists(st.tuples(st.integers(0, len(HELLO) - 1), st.binary(max_size=3)), max_size=4))
def test_a_damaged_hello_raises_nothing(edits):
    damaged = bytearray(HELLO)
    for position, content in edits:
        damaged[position : position + 1] = content
    assert isinstance(groups_in(bytes(damaged)), Groups | None)


@pytest.mark.parametrize(
    ("supported", "shared", "server", "expected"),
    [
        ({P384, P256}, (P384,), CLASSICAL, P256),
        ({GREASE, P384, P256}, (GREASE, P384), MODERN, P256),
        ({P384, P256}, (), CLASSICAL, P256),
        ({P384}, (P384,), CLASSICAL, None),
        ({X25519, P384, P256}, (P384, P256), CLASSICAL, P256),
        ({HYBRID, X25519, P256}, (HYBRID, X25519), CLASSICAL, X25519),
        ({HYBRID, P384, P256}, (HYBRID, P384), CLASSICAL, P256),
        ({HYBRID, P384, P256}, (HYBRID, P384), MODERN, HYBRID),
        ({HYBRID, X25519}, (X25519,), MODERN, HYBRID),
        ({LARGE_HYBRID, X25519}, (X25519,), Groups(frozenset({LARGE_HYBRID, X25519}), ()), None),
        ({P384, P256}, (P384,), Groups(frozenset({P384}), (P384,)), None),
        ({P384, P256}, (P384,), None, None),
    ],
)
def test_a_cheap_group_is_chosen_but_never_instead_of_a_post_quantum_one(supported, shared, server, expected):
    assert cheap_group(Groups(frozenset(supported), shared), server) == expected


@pytest.mark.skipif(not shutil.which("openssl"), reason="needs openssl")
@pytest.mark.parametrize(
    ("offered", "agreed"), [("P-384:P-256", "prime256v1"), ("P-384", "secp384r1"), ("X25519:P-384:P-256", "X25519")]
)
async def test_openssl_gets_the_cheapest_group_that_it_offers(offered, agreed):
    assert {P256, P384, X25519} <= system_groups().supported
    parties = new_parties()
    serve = partial(RealNetwork().serve_native, identity=parties.node("n1", parties.client_ca).identity)
    with trio.fail_after(20):
        async with trio.open_nursery() as nursery:
            address = await nursery.start(serve, "127.0.0.1:0", lambda stream: stream.send_all(b"hello"))
            command = ["openssl", "s_client", "-connect", address, "-groups", offered, "-ign_eof"]
            done = await trio.run_process(command, capture_stdout=True, stderr=subprocess.DEVNULL, check=False)
            nursery.cancel_scope.cancel()
    assert re.search(rf"Temp Key: (ECDH, )?{agreed}".encode(), done.stdout)
    assert b"hello" in done.stdout
