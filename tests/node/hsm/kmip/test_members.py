"""Several members serve one client's objects at the same time."""

from pathlib import Path

import pytest
import trio

from keycluster.cluster.wire.hsm import Spread
from keycluster.cluster.wire.hsm_officer import DeleteUser
from keycluster.node.hsm.kmip.clients import KmipClient
from keycluster.node.hsm.kmip.messages import Response, read_request
from keycluster.node.hsm.kmip.spec import Operation, ResultReason, State, Tag
from keycluster.node.hsm.kmip.ttlv import Item, decode, enumeration, structure, text
from keycluster.node.hsm.token.interface import TokenKind
from tests.support.full import FULL
from tests.support.node.hsm.kmip.kmip_cluster import KmipCluster, attribute, create, kmip_cluster, name, named, request
from tests.support.node.hsm.token.tokens import KINDS_WITH_NIGHTLY_PKCS11

CLIENT = KmipClient("kmip/db", "db")
ROUNDS = 200 if FULL else 10


async def ask(cluster: KmipCluster, place: int, operation: int, *fields: Item) -> Response:
    message = decode(request((operation, fields)))
    [answer] = await cluster.hsm.running[place].kmip.carry_out(CLIENT, read_request(message))
    return answer


async def state(cluster: KmipCluster, place: int, uid: Item) -> object:
    answer = await ask(cluster, place, Operation.GET_ATTRIBUTES, uid, text(Tag.ATTRIBUTE_NAME, "State"))
    return answer.payload[-1]


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_a_destroyed_object_stays_so(tmp_path: Path) -> None:
    """Once Destroy is acknowledged, concurrent updates at another member can't undo it."""
    destroyed = attribute("State", enumeration(0, State.DESTROYED))
    acknowledged = 0
    async with kmip_cluster(tmp_path) as cluster:
        for _ in range(ROUNDS):
            operation, fields = create()
            made = await ask(cluster, 0, operation, *fields)
            uid = named(str(made.payload[-1].value))
            answers: list[Response] = []

            async def destroy(uid: Item = uid, answers: list[Response] = answers) -> None:
                answers.append(await ask(cluster, 0, Operation.DESTROY, uid))

            async with trio.open_nursery() as nursery:
                nursery.start_soon(destroy)
                for mark in ("x-one", "x-two"):
                    added = attribute(mark, text(0, ""))
                    nursery.start_soon(ask, cluster, 1, Operation.ADD_ATTRIBUTE, uid, added)
            if answers[0].refusal is None:
                assert [await state(cluster, place, uid) for place in (0, 1)] == [destroyed] * 2
                acknowledged += 1
    assert acknowledged


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS_WITH_NIGHTLY_PKCS11)
async def test_objects_outlive_restarts(tmp_path: Path, kind: TokenKind) -> None:
    """A member that was down catches up before it serves again."""
    async with kmip_cluster(tmp_path, token_kind=kind) as cluster:
        operation, fields = create(attribute("Name", structure(0, text(Tag.NAME_VALUE, "first"))))
        first = named(str((await ask(cluster, 0, operation, *fields)).payload[-1].value))
        await cluster.hsm.stop(1)
        assert (await ask(cluster, 0, Operation.GET, first)).refusal is None
        await cluster.hsm.start(1)
        await cluster.hsm.until_all_serve()
        second = named(str((await ask(cluster, 1, operation, *create()[1])).payload[-1].value))
        await cluster.hsm.stop(0)
        await cluster.hsm.start(0)
        await cluster.hsm.until_all_serve()
        for place in (0, 1):
            assert (await ask(cluster, place, Operation.LOCATE)).payload == (second, first)
            assert (await ask(cluster, place, Operation.GET, second)).refusal is None


async def created_at(cluster: KmipCluster, place: int) -> Item:
    operation, fields = create()
    return named(str((await ask(cluster, place, operation, *fields)).payload[-1].value))


@pytest.mark.virtual_time
@pytest.mark.parametrize("operation", [Operation.GET, Operation.GET_ATTRIBUTES, Operation.ACTIVATE, Operation.DESTROY])
async def test_a_member_fetches_an_object_that_it_wasnt_sent(tmp_path: Path, operation: Operation) -> None:
    """The creator can't reach the third member, as when that one has just restarted. Its next poll is seconds away."""
    async with kmip_cluster(tmp_path, azs="abc") as cluster:
        await cluster.hsm.cut(0, 2)
        uid = await created_at(cluster, 0)
        assert (await ask(cluster, 2, operation, uid)).refusal is None


@pytest.mark.virtual_time
async def test_only_a_member_that_can_know_says_that_an_object_doesnt_exist(tmp_path: Path) -> None:
    async with kmip_cluster(tmp_path, azs="abc") as cluster:
        older = await created_at(cluster, 0)
        await cluster.hsm.cut(0, 2)
        assert (await ask(cluster, 2, Operation.GET, named("unknown"))).refusal.reason is ResultReason.ITEM_NOT_FOUND
        await cluster.hsm.cut(1, 2)
        newer = await created_at(cluster, 0)
        assert (await ask(cluster, 2, Operation.GET, newer)).refusal.reason is ResultReason.GENERAL_FAILURE
        assert (await ask(cluster, 2, Operation.GET, older)).refusal is None


@pytest.mark.virtual_time
async def test_locate_finds_an_object_that_the_member_wasnt_sent(tmp_path: Path, monkeypatch) -> None:
    """The third member reaches both others, but the creator hasn't reconnected to it. A client that found nothing
    would create a second key."""
    async with kmip_cluster(tmp_path, azs="abc") as cluster:
        others = cluster.hsm.running[0].others
        monkeypatch.setattr(others, "tell", lambda records, only=None, tell=others.tell: tell(records, only={"hsm-b"}))
        uid = await created_at(cluster, 0)
        assert (await ask(cluster, 2, Operation.LOCATE)).payload == (uid,)


@pytest.mark.virtual_time
async def test_a_creator_that_missed_the_acknowledgement_doesnt_deny_the_object(tmp_path: Path, monkeypatch) -> None:
    """It withholds its own copy, while the other members serve theirs."""
    async with kmip_cluster(tmp_path, azs="abc") as cluster:
        await created_at(cluster, 0)
        creator = cluster.hsm.running[0]
        tell = creator.others.tell

        async def lose_acknowledgements(records, *, only=None):
            told = await tell(records, only=only)
            if not any(map(creator.sharing.store.is_withheld, records)):
                return told
            await cluster.hsm.cut(0, 1)
            await cluster.hsm.cut(0, 2)
            return set()

        monkeypatch.setattr(creator.others, "tell", lose_acknowledgements)
        operation, fields = create(name("new"))
        assert (await ask(cluster, 0, operation, *fields)).refusal is not None
        await ask(cluster, 1, operation, *fields)  # The client's retry.
        [uid] = (await ask(cluster, 1, Operation.LOCATE, name("new"))).payload
        assert (await ask(cluster, 0, Operation.GET, uid)).refusal.reason is ResultReason.GENERAL_FAILURE


@pytest.mark.virtual_time
async def test_a_stray_identifier_is_invalid_also_at_a_member_that_is_cut_off(tmp_path: Path) -> None:
    async with kmip_cluster(tmp_path, azs="abc") as cluster:
        await cluster.hsm.cut(0, 2)
        await cluster.hsm.cut(1, 2)
        for operation, fields in (create(), (Operation.QUERY, ()), (Operation.LOCATE, ())):
            answer = await ask(cluster, 2, operation, *fields, named("stray"))
            assert answer.refusal.reason is ResultReason.INVALID_FIELD


@pytest.mark.virtual_time
@pytest.mark.parametrize("operation", [Operation.GET, Operation.LOCATE])
async def test_a_poll_that_brings_the_clients_revocation_doesnt_serve_it(tmp_path: Path, operation: Operation) -> None:
    """The third member has missed both the object and the revocation, so it admits the request."""
    async with kmip_cluster(tmp_path, azs="abc") as cluster:
        await cluster.hsm.cut(0, 2)
        uid = await created_at(cluster, 0)
        async with cluster.hsm.officer.link(cluster.hsm.members[0]) as link:
            await link.ask(DeleteUser(CLIENT.name), Spread)
        assert not cluster.hsm.running[2].users.is_shut_out(CLIENT.name)
        answer = await ask(cluster, 2, operation, *([uid] if operation is Operation.GET else []))
        assert answer.refusal.reason is ResultReason.PERMISSION_DENIED
