"""Steps that the tests of rotations share."""

from contextlib import contextmanager
from itertools import combinations, product
from unittest.mock import patch

from keycluster.cluster.wire.hsm import (
    Content,
    Decrypt,
    Encrypt,
    KeyMade,
    MakeKey,
)
from keycluster.node.hsm.state.replicated_state import ReplicatedState
from keycluster.officer.rotation import (
    continue_rotation,
)
from tests.support.node.hsm.custody import (
    begin,
    rotate,
)

EARLIER, LATER = bytes(16), bytes(15) + b"1"


async def make_key(cluster, name, place=0):
    """Returns a ciphertext under a new key of a custom key store."""
    async with cluster.link(place) as link:
        await link.ask(MakeKey(name), KeyMade)
        return (await link.ask(Encrypt(name, b"secret", b""), Content)).content


async def decrypts(cluster, name, ciphertext, place=0):
    async with cluster.link(place) as link:
        return (await link.ask(Decrypt(name, ciphertext, b""), Content)).content == b"secret"


async def as_officer(officer, member, request):
    async with officer.link(member) as link:
        [response] = await link.ask_all([request])
        return response


async def partition(hsm, side, other_side):
    for one, other in product(side, other_side):
        await hsm.cut(one, other)
    await hsm.until(lambda: all(len(hsm.running[place].others.reached) < len(side) for place in side))


async def reconnect(hsm, place=2):
    hsm.cuts.clear()
    await hsm.until(lambda: hsm.running[place].sharing.chain.ca == hsm.tenant.ca)
    await hsm.until(lambda: hsm.running[place].others.has_caught_up)


@contextmanager
def isolated_at_adoption(hsm, places):
    """Cuts all these members off from each other when one of them is about to store a rotation that it coordinates."""
    adopt = ReplicatedState.adopt

    async def cut_first(state, records, **named):
        for one, other in () if named else combinations(list(places), 2):
            await hsm.cut(one, other)
        await adopt(state, records, **named)

    with patch.object(ReplicatedState, "adopt", cut_first):
        yield


async def begin_at_a_member_that_is_cut_off(hsm, **how):
    adopt = hsm.running[0].sharing.adopt

    async def cut_first(*arguments, **named):
        await partition(hsm, [0], [1, 2])
        await adopt(*arguments, **named)

    hsm.running[0].sharing.adopt = cut_first
    async with hsm.link(0):
        await begin(hsm, **how)


async def set_a_key_aside(hsm):
    await partition(hsm, [0, 1], [2, 3])
    async with hsm.link(0):
        await rotate(hsm, remove=["hsm-d"], patience_s=0.3)
    await make_key(hsm, LATER, 2)
    await reconnect(hsm)
    await continue_rotation(hsm.officer, environment=hsm.environment)
