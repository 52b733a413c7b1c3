"""HSM cluster membership: admission, the loss of a member, and destroying the cluster."""

from dataclasses import replace
from pathlib import Path

import pytest
import trio

from keycluster.cluster.store.errors import DiskFull
from keycluster.cluster.types import NodeId
from keycluster.cluster.wire.frames import frame
from keycluster.cluster.wire.hsm import (
    KMS_USER,
    Content,
    Decrypt,
    Encrypt,
    GenerateRandom,
    HsmCode,
    HsmRefusal,
    KeyMade,
    MakeKey,
)
from keycluster.cluster.wire.hsm_facts import FactKind, MemberFact
from keycluster.cluster.wire.hsm_officer import ChangeMember, Facts, HsmStatus, ReadFacts, ReadStatus, TakeFacts, Taken
from keycluster.node.common.hsm_protocol.facts import RecordSigner
from keycluster.node.common.hsm_protocol.link_client import LinkLost, connected
from keycluster.node.common.identity.pki import new_private_key
from keycluster.node.hsm.config import HsmConfig
from keycluster.node.hsm.state.record_store import StoreUpdate
from keycluster.officer import OfficerFailed
from keycluster.officer.ceremony import found_cluster, join_cluster
from tests.support.node.hsm.cluster_in_process import HsmCluster, hsm_cluster
from tests.support.virtual_time import unused_address

NAME = b"0123456789abcdef"


@pytest.mark.slow
@pytest.mark.parametrize("az", ["a", "c"])
@pytest.mark.virtual_time
async def test_a_lost_member_is_replaced_and_the_other_may_die(az: str, tmp_path: Path) -> None:
    """The new member gets the masking key and every key, so existing ciphertexts still decrypt and keys still encrypt.
    This also holds if it is in the lost member's AZ."""
    async with hsm_cluster(tmp_path) as cluster:
        async with cluster.link(0) as link:
            await link.ask(MakeKey(NAME), KeyMade)
            sealed = await link.ask(Encrypt(NAME, b"plain", b""), Content)
        await cluster.stop(0)
        lost = cluster.members[0].node
        assert (await cluster.officer.remove(lost)).missing == (lost,)
        new = await cluster.add(az, name="hsm-new")
        await cluster.until(lambda: cluster.running[new].others.has_caught_up)
        await cluster.stop(1)
        async with cluster.link(new) as link:
            assert (await link.ask(Decrypt(NAME, sealed.content, b""), Content)).content == b"plain"
            await link.ask(Encrypt(NAME, b"plain", b""), Content)


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_a_removed_member_destroys_its_keys_when_it_hears_of_it(tmp_path: Path) -> None:
    """Its name isn't given to another one."""
    async with hsm_cluster(tmp_path, azs=("a", "b", "c")) as cluster:
        async with cluster.link(0) as link:
            await link.ask(MakeKey(NAME), KeyMade)
        await cluster.stop(1)
        await cluster.stop(2)
        await cluster.officer.remove(cluster.members[1].node)
        await cluster.start(1)
        removed = cluster.running[1]
        await cluster.until(lambda: removed.sharing.is_removed)
        await cluster.until(lambda: removed.sharing.materials.count == 0)
        assert not await removed.token.has_masking_key()
        async with cluster.link(1, log_in=False) as link:
            with pytest.raises(HsmRefusal) as refused:
                await link.ask(GenerateRandom(16), Content)
            assert refused.value.code is HsmCode.NOT_ALLOWED
        with pytest.raises(OfficerFailed, match="choose another name"):
            await cluster.add("b", name="hsm-b", folder="again")


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_a_member_that_hears_nobody_waits_for_the_officer(tmp_path: Path) -> None:
    """It might use a key that was deleted meanwhile. Once the officer has removed the others, it serves alone."""
    async with hsm_cluster(tmp_path) as cluster:
        async with cluster.link(0) as link:
            await link.ask(MakeKey(NAME), KeyMade)
        await cluster.stop(0)
        await cluster.stop(1)
        await cluster.start(1)
        async with cluster.link(1, log_in=False) as link:
            with pytest.raises(HsmRefusal) as refused:
                await link.log_in(KMS_USER, cluster.password)
            assert refused.value.code is HsmCode.NOT_READY
            assert refused.value.retryable
            await cluster.officer.remove(cluster.members[0].node)
            await cluster.until(lambda: cluster.running[1].others.has_caught_up)
            await link.log_in(KMS_USER, cluster.password)
            await link.ask(Encrypt(NAME, b"", b""), Content)


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_the_officer_destroys_all_keys(tmp_path: Path) -> None:
    async with hsm_cluster(tmp_path) as cluster:
        async with cluster.link(0) as link:
            await link.ask(MakeKey(NAME), KeyMade)
        await cluster.stop(1)
        officer = cluster.officer
        assert await officer.zeroise() == {cluster.members[0].node: True, cluster.members[1].node: False}
        await cluster.start(1)
        assert (await officer.zeroise())[cluster.members[1].node]
        for node in cluster.running.values():
            assert not await node.token.keys()
            assert not await node.token.has_masking_key()


@pytest.mark.slow
async def test_strangers_stay_outside(tmp_path: Path) -> None:
    """A client of another CA, a server with another key, and a member of another cluster."""
    async with hsm_cluster(tmp_path / "1", azs=("a",)) as cluster, hsm_cluster(tmp_path / "2", azs=("a",)) as other:
        with pytest.raises(LinkLost):
            async with cluster.link(0, identity=other.client):
                pass
        network, identity = cluster.environment.network, cluster.client
        with pytest.raises(LinkLost):  # Our client trusts another CA than the member's.
            async with connected(
                cluster.members[0], network=network, identity=identity, tenant_ca=other.tenant_ca
            ) as link:
                await link.log_in(KMS_USER, cluster.password)
        # A non-member with a certificate can't act as a member or admit itself.
        stranger = RecordSigner(cluster.cluster_id, "hsm-x", new_private_key(cluster.environment.entropy))
        member = MemberFact("x", "127.0.0.1:1", b"", "software")
        fact = stranger.say(FactKind.MEMBER, b"hsm-x", member)
        async with cluster.link(0, identity=cluster.new_client("hsm-x"), log_in=False) as link:
            for request, answer in ((ReadFacts(), Facts), (TakeFacts((fact,)), Taken), (ChangeMember(fact), Taken)):
                with pytest.raises(HsmRefusal) as refused:
                    await link.ask(request, answer)
                assert refused.value.code is HsmCode.NOT_ALLOWED
        async with cluster.officer.link(cluster.members[0]) as officer:
            with pytest.raises(HsmRefusal, match="only the officer may sign member records"):
                await officer.ask(ChangeMember(fact), Taken)
            status = await officer.ask(ReadStatus(), HsmStatus)
            assert [member.node for member in status.members] == [NodeId("hsm-a")]


@pytest.mark.slow
async def test_malformed_requests_end_one_connection_at_most(tmp_path: Path) -> None:
    """An invalid frame closes its connection with an error. An invalid request is only rejected."""
    async with hsm_cluster(tmp_path, azs=("a",)) as cluster, cluster.link(0) as witness:
        for content in (b"\xff" * 16, frame(b"\xc1"), frame(b"\x91" * 5_000), frame(b"\x91\x95\x00\xa1x\x01\xc0\x90")):
            stream = await cluster.environment.network.dial_peer(
                cluster.members[0].address,
                identity=cluster.client,
                peer_ca=cluster.tenant_ca,
                expected_public_key=cluster.members[0].identity_key,
            )
            await stream.send_all(content)
            with trio.fail_after(5):
                answer = b""
                while received := await stream.receive_some(65_536):
                    answer += received
            assert HsmCode.INVALID.encode() in answer
            await stream.aclose()
        too_long = [Encrypt(NAME, bytes(8_193), b""), Encrypt(b"short", b"", b""), GenerateRandom(4_097), MakeKey(b"")]
        for answer_ in await witness.ask_all(too_long):
            assert isinstance(answer_, HsmRefusal)
            assert answer_.code is HsmCode.INVALID
        await witness.ask(GenerateRandom(1), Content)


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_a_member_with_a_full_disk_refuses_changes_and_goes_on(tmp_path: Path) -> None:
    """It doesn't acknowledge writes that it can't store. Its existing keys still work."""
    async with hsm_cluster(tmp_path) as cluster, cluster.link(0) as link:
        await link.ask(MakeKey(NAME), KeyMade)
        await link.ask(Encrypt(NAME, b"", b""), Content)
        store = cluster.running[0].sharing.store
        write = store.write

        def refuse(_change: StoreUpdate) -> None:
            raise DiskFull(tmp_path, "full")

        store.write = refuse  # type: ignore[method-assign]
        with pytest.raises(HsmRefusal, match="disk is full") as refused:
            await link.ask(MakeKey(bytes(16)), KeyMade)
        assert refused.value.code is HsmCode.NOT_READY
        await link.ask(Encrypt(NAME, b"", b""), Content)
        store.write = write  # type: ignore[method-assign]
        await link.ask(MakeKey(bytes(16)), KeyMade)


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_a_member_moves_to_another_address(tmp_path: Path) -> None:
    """The others find it there, and it finds them."""
    async with hsm_cluster(tmp_path) as cluster:
        await cluster.stop(1)
        address = unused_address()
        listener = replace(cluster.configs[1].link, listen=address, advertised=address)
        cluster.configs[1] = replace(cluster.configs[1], link=listener)
        cluster.members[1] = await join_cluster(cluster.configs[1], cluster.officer, environment=cluster.environment)
        await cluster.start(1)
        await cluster.until_all_serve()
        async with cluster.link(0) as link:
            assert (await link.ask(MakeKey(NAME), KeyMade)).azs == ("a", "b")
        with pytest.raises(OfficerFailed, match="holds an HSM node already"):
            await join_cluster(cluster.configs[1], cluster.officer, environment=cluster.environment)


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_what_was_cut_off_while_a_member_was_made_goes_on(tmp_path: Path) -> None:
    """Creation can be retried: for the first member until the officer records it, for others until they have the
    masking key."""
    async with hsm_cluster(tmp_path, azs=()) as cluster:
        config, environment = cluster.config("a", "hsm-a"), cluster.environment
        made = await found_cluster(config, cluster.tenant, password="a lost password", environment=environment)
        assert made == await found_cluster(config, cluster.tenant, password=cluster.password, environment=environment)
        cluster.members.append(made)
        cluster.configs.append(config)
        await cluster.start(0)
        joining = cluster.config("b", "hsm-b")
        await _cut_off(cluster, joining)
        cluster.members.append(await join_cluster(joining, cluster.officer, environment=environment))
        cluster.configs.append(joining)
        await cluster.start(1)
        await cluster.until_all_serve()
        async with cluster.link(1) as link:
            await link.ask(MakeKey(NAME), KeyMade)


async def _cut_off(cluster: HsmCluster, joining: HsmConfig) -> None:
    """The cluster has admitted it, but its token never got the masking key."""
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr("keycluster.node.hsm.token.software.SoftwareToken.take_masking_key", _refuse)
        with pytest.raises(OfficerFailed, match="full"):
            await join_cluster(joining, cluster.officer, environment=cluster.environment)


@pytest.mark.virtual_time
async def test_a_join_goes_on_though_the_only_member_has_restarted(tmp_path: Path) -> None:
    """That member waits to hear from the new one, which needs the masking key from it first."""
    async with hsm_cluster(tmp_path, azs=("a",)) as cluster:
        joining = cluster.config("b", "hsm-b")
        await _cut_off(cluster, joining)
        await cluster.stop(0)
        await cluster.start(0)
        cluster.members.append(await join_cluster(joining, cluster.officer, environment=cluster.environment))
        cluster.configs.append(joining)
        await cluster.start(1)
        await cluster.until_all_serve()


@pytest.mark.virtual_time
async def test_a_member_that_may_have_missed_something_makes_no_other(tmp_path: Path) -> None:
    """It would hear from the new one, and take that for having caught up."""
    async with hsm_cluster(tmp_path, azs=("a", "b")) as cluster:
        await cluster.stop(0)
        await cluster.stop(1)
        await cluster.start(0)
        with pytest.raises(OfficerFailed, match="no other member has responded"):
            await join_cluster(cluster.config("c", "hsm-c"), cluster.officer, environment=cluster.environment)


async def _refuse(_token: object, _wrapped: bytes, **_: object) -> None:
    raise OfficerFailed("the disk is full")
