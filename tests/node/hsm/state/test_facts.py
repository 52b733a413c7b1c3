"""The state of HSM members doesn't depend on the order in which they receive signed records."""

import random
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import msgspec
import pytest
import trio
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from hypothesis import given, settings
from hypothesis import strategies as st

from keycluster.cluster.types import NodeId
from keycluster.cluster.wire.hsm_facts import OFFICER, Fact, FactKind, KeyFact, MemberFact, PasswordHash, UserFact
from keycluster.node.common.hsm_protocol.facts import (
    RecordRefused,
    RecordSigner,
    check_record,
    key_record_name,
    material_name,
    supersedes,
)
from keycluster.node.common.identity.pki import new_private_key, public_key_of_private
from keycluster.node.common.system.environment import RealDisk, RealEntropy
from keycluster.node.hsm.state.record_store import RecordStore, StoreUpdate
from keycluster.node.hsm.state.replicated_state import MemberIdentity, ReplicatedState
from keycluster.node.hsm.tenant import new_tenant
from keycluster.node.hsm.token.software import SoftwareToken
from tests.support.format_vectors import format_vectors
from tests.support.full import FULL

CLUSTER = "cluster-test"
NAMES = 3
ORIGINS = ("hsm-a", "hsm-b")
ENTROPY = RealEntropy()
CA = new_tenant(entropy=ENTROPY, now=0).authority
KEYS = {OFFICER: CA.private_key} | {name: new_private_key(ENTROPY) for name in (*ORIGINS, "stranger")}
SIGNERS = {name: RecordSigner(CLUSTER, name, key) for name, key in KEYS.items()}
PUBLIC = {name: public_key_of_private(key) for name, key in KEYS.items()}
MEMBERS = [
    SIGNERS[OFFICER].say(FactKind.MEMBER, name.encode(), MemberFact(name[-1], "127.0.0.1:1", PUBLIC[name], "software"))
    for name in ORIGINS
]


def user_fact(name: bytes, origin: str, version: int, epoch: int) -> Fact:
    return SIGNERS[origin].say(FactKind.USER, name, UserFact(PasswordHash(b"", b""), epoch), version=version)


users = st.builds(
    user_fact,
    name=st.sampled_from([b"x", b"y"]),
    origin=st.sampled_from(ORIGINS),
    version=st.integers(1, 3),
    epoch=st.integers(0, 1),
)


@given(facts=st.lists(users, min_size=1, max_size=12), seed=st.randoms(use_true_random=False))
@settings(max_examples=100)
def test_the_same_fact_counts_in_every_order(facts: list[Fact], seed: random.Random) -> None:
    def merged(facts: Sequence[Fact]) -> dict[bytes, Fact]:
        known: dict[bytes, Fact] = {}
        for fact in facts:
            if supersedes(fact, known.get(fact.name)):
                known[fact.name] = fact
        return known

    shuffled = seed.sample(facts, len(facts))
    assert merged(facts) == merged(shuffled) == merged([*shuffled, *facts])


@contextmanager
def member(folder: Path, name: str) -> Iterator[tuple[ReplicatedState, SoftwareToken]]:
    disk = RealDisk()
    store = RecordStore.open(folder / name / "facts", key=bytes(32), disk=disk, entropy=ENTROPY)
    token = SoftwareToken(folder / name, secret=bytes(32), disk=disk, entropy=ENTROPY)
    me = MemberIdentity(CLUSTER, NodeId(name), name[-1], CA.certificate)
    try:
        yield ReplicatedState(me, store=store, token=token, disk=disk, signer=SIGNERS[name]), token
    finally:
        store.close()


@given(seed=st.randoms(use_true_random=False), deleted=st.sets(st.integers(0, NAMES - 1)), page=st.integers(1, 5))
@settings(max_examples=100 if FULL else 4)
def test_members_that_learn_in_another_order_have_the_same_keys(
    seed: random.Random, deleted: set[int], page: int
) -> None:
    """Keys, their deletions, and keys of one name from two members, in whatever order and however often they come."""

    async def run(folder: Path) -> None:
        with member(folder, ORIGINS[0]) as (first, token), member(folder, ORIGINS[1]) as (second, other):
            async with trio.open_nursery() as nursery:
                await nursery.start(token.run)
                await nursery.start(other.run)
                await token.make_masking_key()
                await other.take_masking_key(await token.wrap_masking_key(await other.make_transport_key()))
                facts = await key_facts(first, second)
                gone = [SIGNERS[ORIGINS[0]].say(FactKind.KEY_DELETED, number.to_bytes(16, "big")) for number in deleted]
                for sharing in (first, second):
                    told = [*seed.sample(facts, len(facts)), *seed.sample(facts, 2)]
                    for fact in gone:
                        told.insert(seed.randint(0, len(told)), fact)
                    for start in range(0, len(told), page):
                        learnt = await sharing.learn([*MEMBERS, *told[start : start + page]])
                        assert (learnt.refused, learnt.postponed) == ([], [])
                names = {number.to_bytes(16, "big") for number in range(NAMES) if number not in deleted}
                assert first.keys.keys() == second.keys.keys() == names
                assert await token.keys() == await other.keys()
                assert len(await token.keys()) == 2 * len(names)
                assert {fact.name for _, fact in first.store.after(0)} == {
                    fact.name for _, fact in second.store.after(0)
                }
                nursery.cancel_scope.cancel()

    with TemporaryDirectory(dir="/dev/shm") as folder:  # In memory: hundreds of syncs take no time there.
        trio.run(run, Path(folder))


async def key_facts(*members: ReplicatedState) -> list[Fact]:
    """Returns records in which both members created a key for each name, as relayed after both disks were lost."""
    facts = []
    for sharing in members:
        for number in range(NAMES):
            name = number.to_bytes(16, "big")
            wrapped, check = await sharing.materials.make(key_record_name(name, sharing.me.node))
            content = KeyFact(wrapped, check, 0, b"", tuple(map(NodeId, ORIGINS)))
            facts.append(SIGNERS[sharing.me.node].say(FactKind.KEY, key_record_name(name, sharing.me.node), content))
            await sharing.materials.remove(material_name(facts[-1]))
    return facts


def refusal(fact: Fact) -> str:
    with pytest.raises(RecordRefused) as refused:
        check_record(fact, cluster_id=CLUSTER, key_of=lambda name: None if name == "stranger" else PUBLIC.get(name))
    return str(refused.value)


def test_nobody_speaks_for_others() -> None:
    """A record is accepted only if its origin is authorised to issue it and has signed it for this cluster."""
    good = user_fact(b"x", "hsm-a", 1, 0)
    check_record(good, cluster_id=CLUSTER, key_of=PUBLIC.get)
    assert "isn't validly signed" in refusal(msgspec.structs.replace(good, origin="hsm-b"))
    assert "isn't validly signed" in refusal(msgspec.structs.replace(good, version=2))
    assert "isn't validly signed" in refusal(
        RecordSigner("cluster-other", "hsm-a", KEYS["hsm-a"]).say(FactKind.USER, b"x")
    )
    assert "is not a member" in refusal(SIGNERS["stranger"].say(FactKind.USER, b"x"))
    assert "only the officer" in refusal(SIGNERS["hsm-a"].say(FactKind.MEMBER, b"hsm-c"))
    assert "must end with the member" in refusal(SIGNERS["hsm-a"].say(FactKind.KEY, bytes(16) + b"hsm-b"))
    assert "malformed content" in refusal(SIGNERS["hsm-a"].say(FactKind.USER, b"x", b"\x01"))


def test_facts_are_as_documented() -> None:
    [vector] = format_vectors("hsm fact")
    fact = msgspec.msgpack.decode(vector["fact"], type=Fact)
    assert (fact.kind, fact.name, fact.origin) == (FactKind.KEY, vector["name"], vector["origin"])
    key = serialization.load_der_public_key(vector["public key"])
    assert isinstance(key, ec.EllipticCurvePublicKey)
    signed = [b"keycluster/hsm/fact/1", vector["cluster"], 3, fact.name, fact.version, fact.origin, fact.content]
    key.verify(fact.signature, msgspec.msgpack.encode(signed), ec.ECDSA(hashes.SHA256()))
    assert material_name(fact) == vector["material"]


def test_rewrites_keep_the_index_small_and_disturb_neither_readers_nor_sequence_numbers(tmp_path: Path) -> None:
    first, second = MEMBERS
    with member(tmp_path, ORIGINS[0]) as (state, _):
        store = state.store
        store.remember(StoreUpdate([first, first, second]))
        reader = store.after(0)
        assert next(reader) == (2, first)

        store.remember(StoreUpdate([first] * 97))
        assert len(store._order) == 2
        assert list(reader) == [(3, second)]
        assert list(store.after(3)) == [(100, first)]

        store.remember(StoreUpdate([first], erased=[(first.kind, first.name)]))
        assert store.last_place == 101
