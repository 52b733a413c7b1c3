"""A share never changes which object a label, an id or the first search result selects for its recipient."""

from pathlib import Path

import pytest
import trio
from msgspec import msgpack

from keycluster.client.hsm.pkcs11.attributes import present
from keycluster.cluster.wire.hsm import HsmCode, Spread
from keycluster.cluster.wire.hsm_applications import OBJECTS_PER_PAGE, Attributes, DeleteCryptoUser
from keycluster.cluster.wire.hsm_attributes import Extra
from keycluster.cluster.wire.hsm_facts import FactKind, ShareFact
from keycluster.cluster.wire.hsm_mechanisms import KeyType, Mechanism, Operation, Usage
from keycluster.cluster.wire.pkcs11 import CKA
from keycluster.node.hsm.applications.keys import ApplicationKeys
from keycluster.node.hsm.state.objects import Account
from tests.support.node.hsm.applications import application_cluster, certificate_of, code_of, sign_and_verify

pytestmark = [pytest.mark.virtual_time, pytest.mark.slow, pytest.mark.usefixtures("quick_polls")]

WEB, MALLORY = Account("web", 1), Account("mallory", 1)
CA = Attributes("ca", b"\1")
NAMES = {int(CKA.LABEL): b"ca", int(CKA.ID): b"\1"}


async def generate(user, attributes=CA):
    return await user.generate_key(KeyType.P256, Usage.SIGN, attributes)


async def selected(user, label=b"ca", id_=b"\1"):
    """Returns the names of all objects in which a PKCS #11 program would find this label or this id."""
    shown = (each for info in await user.objects() for each in present(info) if each)
    return {each.stored.name for each in shown if each.matches({CKA.LABEL: label}) or each.matches({CKA.ID: id_})}


async def share_as_0_3_0(cluster, key, user):
    await trio.sleep(0.005)  # Versions are times in milliseconds.
    node = cluster.hsm.running[0]
    record = await node.application_keys._store(FactKind.KEY_SHARE, key.name + user.encode(), ShareFact(1, True))
    assert (await node.others.spread(record)).missing == ()


@pytest.mark.parametrize("release", ["0.3.0", "current"])
@pytest.mark.parametrize("holder", ["web", "alice"])
async def test_no_route_gives_another_user_a_label_or_id(tmp_path: Path, holder: str, release: str) -> None:
    """The key is the recipient's own, or alice has shared it. Mallory's share is older than alice's."""
    async with application_cluster(tmp_path) as cluster:
        users = {name: await cluster.user(name) for name in ("web", "alice", "mallory")}
        web, mallory = users["web"], users["mallory"]

        async def share(owner, key):
            await (share_as_0_3_0(cluster, key, "web") if release == "0.3.0" else owner.share(key.name, "web"))

        early = await generate(mallory, Attributes("early", b"\2"))
        await share(mallory, early)
        key = await generate(users[holder])
        certificate = await users[holder].store_certificate(certificate_of(key), CA)
        if holder == "alice":
            await share(users[holder], key)
        expected = {key.name, certificate.name}
        assert await selected(web) == expected

        hidden = msgpack.encode(Extra(NAMES, NAMES))
        for attributes in (CA, Attributes("ca", b"\3"), Attributes("x", b"\1"), Attributes("y", b"\4", hidden)):
            await share(mallory, await generate(mallory, attributes))
            assert await selected(web) == expected
        for label in ("ca\0x", "ca "):  # A program in C ends a label at a NUL, or strips its padding.
            await mallory.store_certificate(certificate_of(early), Attributes(label, b"\2"))
            await share(mallory, await generate(mallory, Attributes(label, b"\5")))
            assert await selected(web, label.encode()) == expected
        for attributes in (Attributes("ca", b"\2"), Attributes("z", b"\2", hidden), CA):
            await mallory.store_certificate(certificate_of(early), attributes)
            assert await selected(web) == expected
        await mallory.set_attributes(early.name, CA)
        assert await selected(web) == expected
        assert await selected(web, b"early", b"\2") >= {early.name}
        await mallory.share(early.name, "web")
        assert await selected(web) == expected

        subject = msgpack.encode(Extra({int(CKA.SUBJECT): b"subject"}))
        await users[holder].set_attributes(key.name, Attributes("ca", b"\1", subject))
        await users[holder].share(key.name, "web" if holder == "alice" else "alice")
        assert await selected(web) == expected


async def test_a_key_without_its_label_works_by_its_name_and_yields_to_a_later_own_key(tmp_path: Path) -> None:
    async with application_cluster(tmp_path) as cluster:
        web, alice = await cluster.user("web"), await cluster.user("alice")
        first, second = await generate(alice), await generate(alice)
        for key in (first, second):
            await alice.share(key.name, "web")
        own_certificate = await web.store_certificate(certificate_of(first), CA)
        assert await selected(web) == {first.name, own_certificate.name}
        assert await selected(web, second.name.hex().encode(), second.name) == {second.name}
        await sign_and_verify(web, second)

        own = await generate(web)
        assert await selected(web) == {own.name, own_certificate.name}
        assert await selected(alice) == {first.name, second.name}


async def test_shared_keys_are_listed_last_and_oldest_first(tmp_path: Path) -> None:
    async with application_cluster(tmp_path) as cluster:
        web, alice = await cluster.user("web"), await cluster.user("alice")
        own, shared = await generate(web), []
        for number in range(OBJECTS_PER_PAGE + 2):
            shared.append((await generate(alice, Attributes(str(number)))).name)
            await alice.share(shared[-1], "web")
        assert [each.name for each in await web.objects()] == [own.name, *shared]


async def test_the_recipient_removes_its_own_share_and_no_other(tmp_path: Path) -> None:
    async with application_cluster(tmp_path) as cluster:
        web, ci, alice = [await cluster.user(name) for name in ("web", "ci", "alice")]
        key = await generate(alice)
        assert await code_of(web.share(key.name, "web", is_shared=False)) is HsmCode.KEY_NOT_FOUND
        for user in ("web", "ci"):
            await alice.share(key.name, user)
        assert await code_of(web.share(key.name, "ci", is_shared=False)) is HsmCode.NOT_ALLOWED
        for _ in range(2):
            await web.share(key.name, "web", is_shared=False)
        assert await web.objects() == []
        assert await code_of(web.use(key.name, Operation(Mechanism.ECDSA, bytes(32)))) is not None
        assert await code_of(web.share(key.name, "web")) is not None
        assert [each.shared_with for each in await alice.objects()] == [("ci",)]
        await sign_and_verify(ci, key)


@pytest.mark.parametrize("hiding", ["delete", "relabel", "change id", "destroy public key"])
async def test_a_hidden_label_takes_nothing_from_a_later_share(tmp_path: Path, hiding: str) -> None:
    async with application_cluster(tmp_path) as cluster:
        web, alice, mallory = [await cluster.user(name) for name in ("web", "alice", "mallory")]
        labelled = Attributes("ca", b"m")
        if hiding == "destroy public key":
            labelled = Attributes("misc", b"m", msgpack.encode(Extra(public_key={int(CKA.LABEL): b"ca"})))
            early = holder = await generate(mallory, labelled)
        else:
            early = await generate(mallory, Attributes("misc", b"m"))
            holder = await mallory.store_certificate(certificate_of(early), labelled)
        await mallory.share(early.name, "web")
        assert await selected(web) == {holder.name}
        if hiding == "delete":
            await mallory.delete(holder.name)
        else:
            hidden = {"relabel": Attributes("misc", b"m"), "change id": Attributes("ca", b"other")}
            without_public_key = Attributes("misc", b"m", msgpack.encode(Extra(public_key=None)))
            await mallory.set_attributes(holder.name, hidden.get(hiding, without_public_key))
        key = await generate(alice, Attributes("ca", b"a"))
        await alice.share(key.name, "web")
        expected = {key.name if hiding == "delete" else holder.name}
        assert await selected(web) == expected

        if hiding != "delete":
            await mallory.set_attributes(holder.name, labelled)
        await mallory.store_certificate(certificate_of(early), Attributes("ca", b"m"))
        await mallory.set_attributes(early.name, Attributes("ca", b"m", labelled.extra))
        await mallory.share(early.name, "web")
        assert await selected(web) == expected


async def test_a_session_key_or_a_new_certificate_gains_no_place_in_a_search(tmp_path: Path) -> None:
    async with application_cluster(tmp_path) as cluster:
        web, alice, mallory = [await cluster.user(name) for name in ("web", "alice", "mallory")]
        early = await generate(mallory, Attributes("misc", b"m", msgpack.encode(Extra(is_session_key=True))))
        assert await code_of(mallory.share(early.name, "web")) is HsmCode.INVALID
        await share_as_0_3_0(cluster, early, "web")
        key = await generate(alice)
        await alice.share(key.name, "web")
        await mallory.set_attributes(early.name, Attributes("misc", b"m"))
        certificates = [
            (await owner.store_certificate(certificate_of(each), Attributes("x", each.attributes.id))).name
            for owner, each in ((mallory, early), (alice, key))
        ]
        assert [each.name for each in await web.objects()] == [key.name, early.name, *certificates]


@pytest.mark.parametrize("release", ["0.3.0", "current"])
@pytest.mark.parametrize("freeing", ["delete", "relabel"])
async def test_a_displaced_name_never_comes_back(tmp_path: Path, release: str, freeing: str) -> None:
    async with application_cluster(tmp_path) as cluster:
        web, mallory = await cluster.user("web"), await cluster.user("mallory")
        early = await generate(mallory)
        await mallory.store_certificate(certificate_of(early), CA)
        await (share_as_0_3_0(cluster, early, "web") if release == "0.3.0" else mallory.share(early.name, "web"))
        own = await generate(web)
        await (web.delete(own.name) if freeing == "delete" else web.set_attributes(own.name, Attributes("old")))
        assert await selected(web) == set()
        await mallory.share(early.name, "web")
        assert await selected(web) == set()
        await sign_and_verify(web, early)


async def test_revoking_a_share_passes_its_names_to_no_share_of_0_3_0(tmp_path: Path) -> None:
    async with application_cluster(tmp_path) as cluster:
        web, alice, mallory = [await cluster.user(name) for name in ("web", "alice", "mallory")]
        key = await generate(alice)
        for each in (key, await generate(mallory)):
            await share_as_0_3_0(cluster, each, "web")
        await alice.share(key.name, "web", is_shared=False)
        assert await selected(web) == set()


async def isolate_third(hsm):
    await hsm.cut(0, 2)
    await hsm.cut(1, 2)


@pytest.mark.parametrize("cut", ["before the call", "during the call"])
async def test_a_share_at_a_cut_off_member_takes_no_label(tmp_path: Path, monkeypatch, cut: str) -> None:
    async with application_cluster(tmp_path, azs=("a", "b", "c")) as cluster:
        hsm = cluster.hsm
        web, alice, mallory = [await cluster.user(name, places=[0]) for name in ("web", "alice", "mallory")]
        first, third = hsm.running[0].application_keys, hsm.running[2].application_keys
        early, key = await generate(mallory), await generate(alice)
        sharing = third.share(MALLORY, early.name, WEB, is_shared=True)
        if cut == "before the call":
            await isolate_third(hsm)
            assert await code_of(sharing) is HsmCode.NOT_READY
        else:
            grant = third._grant

            async def cut_and_grant(*arguments):
                await isolate_third(hsm)
                return await grant(*arguments)

            monkeypatch.setattr(third, "_grant", cut_and_grant)
            assert (await sharing).missing == ("hsm-a", "hsm-b")
        await alice.share(key.name, "web")
        hsm.cuts.clear()
        await hsm.until_all_serve()
        await hsm.until(lambda: first.objects(WEB) == third.objects(WEB))
        assert await selected(web) == {key.name}
        await mallory.share(early.name, "web")
        assert await selected(web) == {key.name}
        assert [each.name for each in await web.objects()] == [key.name, early.name]


async def test_a_member_that_missed_the_loss_of_a_label_does_not_bring_it_back(tmp_path: Path) -> None:
    async with application_cluster(tmp_path, azs=("a", "b", "c")) as cluster:
        web, alice, mallory = [await cluster.user(name, places=[0]) for name in ("web", "alice", "mallory")]
        first = await generate(mallory)
        labels = [Attributes(f"certificate {number}", CA.id) for number in range(4)]
        certificates = [await mallory.store_certificate(certificate_of(first), each) for each in labels]
        await mallory.share(first.name, "web")
        await isolate_third(cluster.hsm)
        await web.delete((await generate(web)).name)
        second = await generate(alice)
        await alice.share(second.name, "web")
        for each in certificates:  # Each deletion raises the version of the cut-off member's record of the share.
            assert await code_of(cluster.hsm.running[2].application_keys.delete(MALLORY, each.name))
        cluster.hsm.cuts.clear()
        await cluster.hsm.until_all_serve()
        nodes = cluster.hsm.running.values()
        with trio.fail_after(20):
            while len({node.sharing.store.get(FactKind.KEY_SHARE, first.name + b"web") for node in nodes}) > 1:  # noqa: ASYNC110
                await trio.sleep(0.05)
        assert await selected(web) == {second.name}


async def test_a_slow_share_takes_no_label_from_one_that_overtook_it(tmp_path: Path, monkeypatch) -> None:
    async with application_cluster(tmp_path, azs=("a", "b", "c")) as cluster:
        web, alice, mallory = [await cluster.user(name, places=[0]) for name in ("web", "alice", "mallory")]
        early, key = await generate(mallory), await generate(alice)
        third = cluster.hsm.running[2].application_keys
        store = third._store

        async def store_late(*arguments):
            await alice.share(key.name, "web")
            assert await selected(web) == {key.name}
            return await store(*arguments)

        monkeypatch.setattr(third, "_store", store_late)
        assert (await third.share(MALLORY, early.name, WEB, is_shared=True)).missing == ()
        assert await selected(web) == {key.name}


async def test_a_key_that_outlives_its_owner_works_through_no_share(tmp_path: Path, monkeypatch) -> None:
    async with application_cluster(tmp_path) as cluster:
        web, alice = await cluster.user("web"), await cluster.user("alice")
        key = await generate(alice)
        await alice.share(key.name, "web")
        await sign_and_verify(web, key)

        async def miss_the_key(_self, _account, **_options):
            return Spread(())

        monkeypatch.setattr(ApplicationKeys, "delete_owned", miss_the_key)
        await cluster.as_officer(DeleteCryptoUser("alice", with_objects=True))
        for has_namesake in (False, True):
            if has_namesake:
                await cluster.user("alice", generation=2)
            assert await code_of(web.use(key.name, Operation(Mechanism.ECDSA, bytes(32)))) is HsmCode.KEY_NOT_FOUND
            assert await web.objects() == []
        assert [each.name for each in cluster.hsm.running[0].application_keys.objects(None)] == [key.name]
