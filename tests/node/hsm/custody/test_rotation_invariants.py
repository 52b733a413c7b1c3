"""The invariants of docs/internals/decisions/hsm-rotation.md, under partitions and the loss of members."""

import shutil

import pytest
import trio

from keycluster.cluster.wire.hsm import (
    HSM_LINK_VERSION,
    DeleteKey,
    Done,
    Encrypt,
    HsmCode,
    HsmRefusal,
    KeyMade,
    MakeKey,
    Spread,
)
from keycluster.cluster.wire.hsm_applications import Attributes, Creation, DeleteObject, GenerateKey, SetCryptoUser
from keycluster.cluster.wire.hsm_custody import SetQuorum
from keycluster.cluster.wire.hsm_facts import FactKind, MemberFact, UserFact
from keycluster.cluster.wire.hsm_mechanisms import KeyType, Usage
from keycluster.cluster.wire.hsm_officer import (
    DeleteUser,
    Facts,
    Introduce,
    ReadFacts,
    RevokeCertificate,
    SetPassword,
)
from keycluster.node.common.hsm_protocol.facts import KMIP_KEY, content_of, masking_generation
from keycluster.node.common.identity.pki import public_key_of
from keycluster.node.hsm.custody.quorum_record import stored_quorum
from keycluster.node.hsm.state.objects import Account
from keycluster.officer import OfficerFailed
from keycluster.officer.backup_client import fetch_backup
from keycluster.officer.rotation import continue_rotation, plan_rotation, remove_members
from tests.support.node.hsm.applications import PASSWORD, application_cluster, code_of
from tests.support.node.hsm.cluster_in_process import hsm_cluster
from tests.support.node.hsm.custody import begin, officer_with, quorum_of, require_two_of_three, rotate, send
from tests.support.node.hsm.rotations import (
    EARLIER,
    LATER,
    as_officer,
    begin_at_a_member_that_is_cut_off,
    decrypts,
    make_key,
    partition,
    reconnect,
    set_a_key_aside,
)

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quick_polls")]


@pytest.mark.virtual_time
async def test_members_that_took_no_part_create_no_key_under_the_retired_masking_keys(tmp_path):
    async with application_cluster(tmp_path, azs="abc") as cluster:
        hsm, web = cluster.hsm, await cluster.user("web", places=[2])
        await hsm.running[0].keys.make(MakeKey(KMIP_KEY), b"")
        await partition(hsm, [0, 1], [2])
        async with hsm.link(0):
            await begin(hsm)
        await hsm.stop(1)
        await hsm.officer.remove("hsm-b", force=True)
        await reconnect(hsm)
        await hsm.add("b", name="hsm-e")
        await hsm.until_all_serve()
        await partition(hsm, [0], [2, 3])
        progress = await continue_rotation(hsm.officer, environment=hsm.environment, patience_s=0.5)
        request = GenerateKey(Creation(bytes(16)), KeyType.P256, Usage.SIGN, Attributes("early"))
        for place in (2, 3):
            async with hsm.link(place) as link:
                assert await code_of(link.ask(MakeKey(LATER), KeyMade)) is HsmCode.NOT_READY
            with pytest.raises(HsmRefusal, match="unfinished"):
                await hsm.running[place].application_keys.generate(Account("web", 1), request)
            with pytest.raises(HsmRefusal, match="unfinished"):
                await hsm.running[place].keys._prepare(Encrypt(KMIP_KEY, b"a data key", b""))
            assert "unfinished" in await hsm.running[place].members.public_trouble()
        assert not progress.is_complete
        new_user = SetCryptoUser("other", PASSWORD, is_new=True)
        assert isinstance(await as_officer(hsm.officer, hsm.members[2], new_user), Spread)
        hsm.cuts.clear()
        await hsm.until_all_serve()
        assert (await continue_rotation(hsm.officer, environment=hsm.environment)).waiting == {}
        await make_key(hsm, LATER, 2)
        await web.generate_key(KeyType.P256, Usage.SIGN, Attributes("tls"))
        assert [*map(masking_generation, hsm.running[0].sharing.keys[LATER].values())] == [1]


@pytest.mark.virtual_time
async def test_a_member_adopts_its_peers_rules_together_with_the_ca(tmp_path):
    async with application_cluster(tmp_path, azs="abc") as cluster:
        hsm, web = cluster.hsm, await cluster.user("web")
        key = await web.generate_key(KeyType.P256, Usage.SIGN, Attributes("tls"))
        await make_key(hsm, EARLIER)
        await send(hsm.officer, SetPassword("gone", PASSWORD))
        await send(hsm.officer, DeleteUser("gone"))
        await require_two_of_three(hsm)
        absent, stolen = hsm.running[2], officer_with(hsm, "alice", "bob", "carol")
        say = absent.sharing.say

        async def cut_first(kind, *arguments, **named):
            """Peers fetch a record as soon as it is stored, so the cut can't wait until it is sent."""
            if kind is FactKind.QUORUM:
                absent.sharing.say = say
                await partition(hsm, [0, 1], [2])
            return await say(kind, *arguments, **named)

        absent.sharing.say = cut_first
        async with stolen.link(hsm.members[2]) as link:
            await link.ask(SetQuorum(quorum_of(3, "alice", "bob", "carol")), Spread)
            await rotate(hsm, officer=officer_with(hsm, "alice", "bob"), patience_s=0.3)
            await link.ask(SetPassword("gone", PASSWORD), Spread)
        async with officer_with(hsm, "alice", "bob").link(hsm.members[0]) as link:
            for request in (DeleteKey(EARLIER), DeleteObject(key.name), RevokeCertificate("ab" * 16)):
                await link.ask(request, Spread)
        adopt, adopted = absent.sharing.adopt, trio.Event()

        async def then_hang(*arguments, **named):
            await adopt(*arguments, **named)
            hsm.cuts += [{"hsm-a", "hsm-c"}, {"hsm-b", "hsm-c"}]
            adopted.set()
            await trio.sleep_forever()

        absent.sharing.adopt = then_hang
        hsm.cuts.clear()
        await hsm.until(adopted.is_set)
        await hsm.stop(2)
        await hsm.start(2)
        restarted = hsm.running[2]
        state = restarted.sharing
        assert stored_quorum(state.store.get).threshold == 2
        assert content_of(state.store.get(FactKind.USER, b"gone"), UserFact).is_deleted
        assert any(state.store.of(FactKind.REVOCATION))
        assert (state.keys, state.objects.by_name) == ({}, {})
        assert not await restarted.token.application_keys()
        assert restarted.token.masking_generation == 1


async def test_a_connection_loses_its_role_when_the_rotation_erases_its_member(tmp_path):
    async with hsm_cluster(tmp_path) as hsm:
        identity = hsm.new_client("hsm-x")
        member = MemberFact("x", hsm.members[0].address, public_key_of(identity.certificate), "software")
        record = hsm.tenant.signer.say(FactKind.MEMBER, b"hsm-x", member)
        async with hsm.link(1, identity=identity, log_in=False) as stranger:
            adopt = hsm.running[0].sharing.adopt

            async def introduce_first(records):
                await hsm.cut(0, 1)
                await stranger.ask(Introduce(record), Done)
                await stranger.ask(ReadFacts(link_version=HSM_LINK_VERSION), Facts)
                await adopt(records)

            hsm.running[0].sharing.adopt = introduce_first
            await begin(hsm)
            await reconnect(hsm, 1)
            assert list(hsm.running[1].sharing.members()) == ["hsm-a", "hsm-b"]
            assert await code_of(stranger.ask(ReadFacts(link_version=HSM_LINK_VERSION), Facts)) is HsmCode.NOT_ALLOWED


async def test_a_member_that_starts_from_an_earlier_disk_has_missed_the_rotation(tmp_path):
    async with hsm_cluster(tmp_path / "members", azs="abc") as hsm:
        ciphertext, thief, data = await make_key(hsm, EARLIER), hsm.officer, hsm.configs[2].data
        await hsm.stop(2)
        shutil.copytree(data, tmp_path / "copy")
        await hsm.start(2)
        await hsm.until_all_serve()
        async with hsm.link(0):
            await rotate(hsm)
        await hsm.stop(2)
        await partition(hsm, [0, 1], [2])
        shutil.rmtree(data)
        shutil.copytree(tmp_path / "copy", data)
        await hsm.start(2)
        for request in (SetPassword("mallory", PASSWORD), DeleteKey(EARLIER)):
            assert isinstance(await as_officer(thief, hsm.members[2], request), Spread)
        await reconnect(hsm)
        for place, node in hsm.running.items():
            assert node.sharing.store.get(FactKind.USER, b"mallory") is None
            assert await decrypts(hsm, EARLIER, ciphertext, place)


@pytest.mark.virtual_time
async def test_a_member_that_learns_of_the_rotation_from_an_absent_one_lists_its_updates(tmp_path):
    async with application_cluster(tmp_path, azs="abc") as cluster:
        hsm, web = cluster.hsm, await cluster.user("web", places=[1])
        key = await web.generate_key(KeyType.P256, Usage.SIGN, Attributes("tls"))
        await hsm.stop(2)
        await hsm.until(lambda: "hsm-c" not in hsm.running[0].others.reached)
        await begin_at_a_member_that_is_cut_off(hsm)
        await hsm.start(2)
        await hsm.until(lambda: hsm.running[2].others.has_caught_up and "hsm-c" in hsm.running[1].others.reached)
        await web.delete(key.name)
        hsm.cuts.remove({"hsm-a", "hsm-c"})
        await hsm.until(lambda: hsm.running[1].sharing.chain.generation == 1)
        await reconnect(hsm)
        progress = await continue_rotation(hsm.officer, environment=hsm.environment)
        listed = progress.set_aside["hsm-b"].set_aside_listed
        assert listed == (f"undone: the deletion of application object {key.name.hex()}",)


@pytest.mark.virtual_time
async def test_an_absent_member_passes_an_incomplete_rotation_on(tmp_path):
    async with hsm_cluster(tmp_path, azs="abc") as hsm:
        await hsm.stop(2)
        await hsm.until(lambda: "hsm-c" not in hsm.running[0].others.reached)
        await begin_at_a_member_that_is_cut_off(hsm)
        hsm.cuts.remove({"hsm-a", "hsm-c"})
        await hsm.start(2)
        await hsm.until(lambda: "hsm-c" in hsm.running[0].others.reached)
        async with hsm.link(0) as link:
            await link.ask(MakeKey(LATER), KeyMade)
        await hsm.stop(0)
        officer = hsm.officer
        await officer.remove("hsm-a", force=True)
        progress = await continue_rotation(officer, environment=hsm.environment)
        assert (progress.is_complete, progress.set_aside) == (True, {})
        await hsm.until(lambda: all(LATER in node.sharing.keys for node in hsm.running.values()))


@pytest.mark.virtual_time
async def test_a_rotation_suspends_the_removed_members_that_do_not_respond(tmp_path):
    async with hsm_cluster(tmp_path, azs="abc") as hsm:
        await partition(hsm, [0, 1], [2])
        await make_key(hsm, EARLIER)
        for place in (0, 1):
            await hsm.stop(place)
        officer = hsm.officer
        await remove_members(officer, await plan_rotation(officer, remove=["hsm-a", "hsm-b"], now_s=0), progress=print)
        await rotate(hsm, officer=officer)
        hsm.cuts.clear()
        await hsm.start(0)
        await hsm.until(lambda: hsm.running[0].sharing.is_removed)
        await officer.remove("hsm-a", keeps_keys=True)
        assert EARLIER in hsm.running[2].sharing.keys


@pytest.mark.virtual_time
async def test_a_running_member_that_missed_the_rotation_is_removed_only_by_force(tmp_path):
    async with hsm_cluster(tmp_path, azs="abc") as hsm:
        await partition(hsm, [0, 1], [2])
        await begin(hsm)
        with pytest.raises(OfficerFailed, match="hsm-c is running"):
            await hsm.officer.remove("hsm-c")


@pytest.mark.virtual_time
async def test_deleting_a_key_erases_the_copy_that_is_set_aside(tmp_path):
    async with hsm_cluster(tmp_path, azs="abcd") as hsm:
        await set_a_key_aside(hsm)
        assert any(kind is FactKind.KEY for kind, _ in hsm.running[2].sharing.store.set_aside)
        await hsm.officer.update(DeleteKey(LATER))
        await hsm.stop(2)
        await hsm.start(2)
        assert not any(kind is FactKind.KEY for kind, _ in hsm.running[2].sharing.store.set_aside)


@pytest.mark.parametrize("checked", ["backup", "progress"])
@pytest.mark.virtual_time
async def test_a_member_that_is_cut_off_again_does_not_hold_up_the_rotation(tmp_path, checked):
    async with hsm_cluster(tmp_path, azs="abc") as hsm:
        await partition(hsm, [0, 1], [2])
        await begin(hsm)
        await reconnect(hsm)
        await partition(hsm, [0, 1], [2])
        lines = []
        progress = await continue_rotation(
            hsm.officer, environment=hsm.environment, patience_s=1, progress=lines.append
        )
        assert progress.is_complete
        if checked == "progress":
            assert len(lines) == 3
        else:
            await fetch_backup(hsm.officer)
