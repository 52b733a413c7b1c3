"""Removing, replacing and renewing members loses no record."""

from dataclasses import replace
from pathlib import Path

import pytest

from keycluster.cluster.wire.hsm import DeleteKey, HsmRefusal, KeyMade, MakeKey, Spread
from keycluster.cluster.wire.hsm_facts import MEMBERS_MAX, FactKind, MemberFact
from keycluster.cluster.wire.hsm_officer import ChangeMember, DeleteUser, RevokeCertificate
from keycluster.node.common.hsm_protocol.link_client import LinkLost
from keycluster.node.common.identity.pki import hosts_of
from keycluster.node.hsm.kmip.spec import Operation
from keycluster.officer import OfficerFailed
from keycluster.officer.ceremony import renew_member
from tests.support.node.hsm.cluster_in_process import hsm_cluster
from tests.support.node.hsm.kmip.kmip_cluster import call, create, kmip_cluster
from tests.support.ports import free_address
from tests.support.virtual_time import unused_address

pytestmark = pytest.mark.usefixtures("quick_polls")
NAME = b"0123456789abcdef"


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_a_removal_waits_for_every_kind_of_record(tmp_path: Path) -> None:
    """b lags, and the only other holder is lost. Once b has caught up, the same removal succeeds."""
    async with hsm_cluster(tmp_path, azs=("a", "b", "c")) as cluster:
        a, b, _ = cluster.running.values()
        async with cluster.link(0) as link, cluster.officer.link(cluster.members[0]) as officer:
            await link.ask(MakeKey(NAME), KeyMade)
            await call(a, *create())
            await cluster.until(lambda: b.sharing.store.get(FactKind.OBJECT, b"member/hsm-a") is not None)
            await cluster.cut(0, 1)
            await cluster.cut(1, 2)
            uid = (await call(a, *create())).payload[-1]
            await link.ask(MakeKey(bytes(16)), KeyMade)
            await link.ask(DeleteKey(NAME), Spread)
            await officer.ask(DeleteUser("kmsuser"), Spread)
            await officer.ask(RevokeCertificate("1f"), Spread)
        await cluster.stop(2)
        with pytest.raises(OfficerFailed, match="hsm-a has records that hsm-b lacks") as refused:
            await cluster.officer.remove("hsm-a", patience_s=0)
        for kind in ("KMIP objects", "keys", "key deletions", "user records", "revocations"):
            assert f"{kind}: 1" in str(refused.value)
        assert not a.sharing.is_removed
        cluster.cuts.clear()
        assert (await cluster.officer.remove("hsm-a")).missing == ("hsm-c",)
        assert (await call(b, Operation.GET, [uid])).refusal is None


@pytest.mark.virtual_time
async def test_a_member_that_only_the_officer_cant_reach_isnt_taken_for_lost(tmp_path: Path) -> None:
    async with hsm_cluster(tmp_path) as cluster:
        officer = cluster.officer
        link = officer.link

        def behind_a_firewall(member):
            if member.node == "hsm-a":
                raise LinkLost("no route")
            return link(member)

        officer.link = behind_a_firewall
        with pytest.raises(OfficerFailed, match="still connected to hsm-b"):
            await officer.remove("hsm-a", patience_s=0)
        await officer.remove("hsm-a", force=True)
        await cluster.until(lambda: cluster.running[0].sharing.is_removed)


@pytest.mark.virtual_time
async def test_only_living_members_count_towards_the_limit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("keycluster.node.hsm.membership.MEMBERS_EVER_MAX", MEMBERS_MAX + 1)
    async with hsm_cluster(tmp_path, azs=("a",)) as cluster, cluster.officer.any_link() as link:
        address = unused_address()

        async def change(number: int, *, is_removed: bool = False) -> None:
            member = MemberFact("b", address, bytes([number]), "software", is_removed=is_removed)
            fact = cluster.tenant.signer.say(FactKind.MEMBER, b"m%d" % number, member, version=1 + is_removed)
            await link.ask(ChangeMember(fact), Spread)

        for number in range(1, MEMBERS_MAX):
            await change(number)
        with pytest.raises(HsmRefusal, match="at most 16 members"):
            await change(MEMBERS_MAX)
        await change(1, is_removed=True)
        await change(MEMBERS_MAX)
        await change(2, is_removed=True)
        with pytest.raises(HsmRefusal, match="has had 17 members"):
            await change(MEMBERS_MAX + 1)


@pytest.mark.virtual_time
async def test_a_member_that_missed_a_join_accepts_the_new_one(tmp_path: Path) -> None:
    """The only member that both know is lost."""
    async with hsm_cluster(tmp_path) as cluster:
        await cluster.stop(1)
        new = await cluster.add("c")
        await cluster.until(lambda: cluster.running[new].others.has_caught_up)
        await cluster.stop(0)
        await cluster.start(1)
        await cluster.until_all_serve()


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_the_officers_deletion_outlasts_changes_at_a_member_that_lags(tmp_path: Path) -> None:
    async with hsm_cluster(tmp_path) as cluster:
        await cluster.cut(0, 1)
        async with cluster.officer.link(cluster.members[0]) as officer:
            await officer.ask(DeleteUser("kmsuser"), Spread)
        async with cluster.link(1):
            users = cluster.running[1].users
            [client] = [client for client in users.clients if client.user]
            await users.change_password(client, "another password")
        cluster.cuts.clear()
        await cluster.until_all_serve()
        assert [node.users.names() for node in cluster.running.values()] == [[], []]


async def test_all_members_move_at_once_and_get_certificates_for_their_new_addresses(tmp_path: Path) -> None:
    async with kmip_cluster(tmp_path) as kmip:
        cluster, officer = kmip.hsm, kmip.hsm.officer
        uid = (await call(cluster.running[0], *create())).payload[-1]
        for place in (0, 1):
            await cluster.stop(place)
        for place, config in enumerate(list(cluster.configs)):
            address = free_address()
            link = replace(config.link, listen=address, advertised=address)
            cluster.configs[place] = replace(config, link=link, kmip=replace(config.kmip, advertised="localhost:5696"))
            renewal = await renew_member(cluster.configs[place], officer, environment=cluster.environment)
            assert {"localhost", "127.0.0.1"} <= set(hosts_of(renewal.certificate))
        cluster.members[:] = officer.members
        for place in (0, 1):
            await cluster.start(place)
        await cluster.until_all_serve()
        assert (await call(cluster.running[1], Operation.GET, [uid])).refusal is None
        assert (await call(cluster.running[1], *create())).refusal is None


@pytest.mark.virtual_time
async def test_a_member_whose_record_has_the_highest_version_can_be_removed(tmp_path: Path) -> None:
    async with hsm_cluster(tmp_path) as cluster:
        b = cluster.members[1]
        member = MemberFact(b.az, b.address, b.identity_key, "software", transport_key=b"sorts later")
        record = cluster.tenant.signer.say(FactKind.MEMBER, b"hsm-b", member, version=2**63 - 1)
        async with cluster.officer.link(cluster.members[0]) as link:
            await link.ask(ChangeMember(record), Spread)
            assert (await cluster.officer.remove("hsm-b")).missing == ()
            await link.ask(ChangeMember(record), Spread)
        assert list(cluster.running[0].sharing.azs()) == ["hsm-a"]
        assert cluster.running[1].sharing.is_removed
