"""Under a quorum, a member executes the officer's commands only with M approvals, each good for one request."""

import pytest
import trio
from msgspec.structs import replace

from keycluster.cluster.crypto.approvals import ApprovalFailed, check_quorum
from keycluster.cluster.wire.approvals import ApprovalRequest, Approver, Quorum
from keycluster.cluster.wire.hsm import DeleteKey, Done, HsmCode, HsmRefusal, HsmRole, Spread
from keycluster.cluster.wire.hsm_applications import DeleteCryptoUser, DeleteObject, EnableApplications, SetCryptoUser
from keycluster.cluster.wire.hsm_custody import BeginBackup, SetQuorum, SubmitApprovals
from keycluster.cluster.wire.hsm_facts import FactKind, MemberFact
from keycluster.cluster.wire.hsm_officer import (
    ALL_ANSWERS,
    ChangeMember,
    DeleteUser,
    Introduce,
    RecordCertificate,
    RevokeCertificate,
    SetPassword,
    WrapMaskingKey,
)
from keycluster.node.common.hsm_protocol.facts import supersedes
from keycluster.node.common.identity.pki import public_key_of
from keycluster.node.common.seals.source import open_seal
from keycluster.node.hsm.custody import quorum as gate
from keycluster.node.hsm.kmip.client_access import ClientAccess
from keycluster.node.hsm.kmip.clients import client_of
from keycluster.node.hsm.state.certificates import ClientCertificate
from keycluster.node.hsm.state.secrets import open_hsm_secrets, open_records
from keycluster.officer.ceremony import join_cluster, renew_member
from keycluster.officer.link import request_challenge
from tests.support.node.hsm.cluster_in_process import hsm_cluster
from tests.support.node.hsm.custody import approvals_by, officer_with, quorum_of, require_two_of_three, send
from tests.support.ports import free_address

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quick_polls")]

DELETE = DeleteKey(bytes(16))


async def refusal(link, request):
    """Sends a request without collecting approvals."""
    [answer] = await link.ask_all([request])
    assert isinstance(answer, HsmRefusal), answer
    return answer


async def challenged(cluster, link, request):
    return ApprovalRequest(cluster.cluster_id, (await request_challenge(link, request),))


def submission(request, *names):
    return SubmitApprovals(request.challenges[0].nonce, request, approvals_by(request, *names))


async def test_the_tenant_directory_alone_changes_nothing(tmp_path):
    async with hsm_cluster(tmp_path) as cluster:
        await require_two_of_three(cluster)
        newcomer = cluster.new_client("hsm-x")
        member = MemberFact("x", free_address(), public_key_of(newcomer.certificate), "software", bytes(32))
        record = cluster.tenant.signer.say(FactKind.MEMBER, b"hsm-x", member)
        outdated = cluster.tenant.signer.say(FactKind.MEMBER, b"hsm-b", replace(member, az=""))
        assert not supersedes(outdated, cluster.running[0].sharing.store.get(FactKind.MEMBER, b"hsm-b"))
        kmip = ClientCertificate.read(cluster.new_client("kmip/db").certificate)
        for place, node in cluster.running.items():
            before = node.sharing.store.last_place
            async with cluster.officer.link(cluster.members[place]) as link:
                for request in (
                    DELETE, DeleteObject(bytes(16)), SetPassword("kmsuser", "password"), DeleteUser("kmsuser"),
                    SetCryptoUser("app", "password", True), DeleteCryptoUser("app"), EnableApplications(),
                    RecordCertificate(kmip.der), RevokeCertificate("1"), ChangeMember(record), BeginBackup(),
                    SetQuorum(Quorum()), SetQuorum(quorum_of(1, "mallory")), ChangeMember(outdated),
                ):  # fmt: skip
                    assert (await refusal(link, request)).code is HsmCode.APPROVAL_REQUIRED
                assert "not a new member" in str(await refusal(link, WrapMaskingKey("hsm-x")))
            async with cluster.link(place, identity=newcomer, log_in=False) as link:
                assert "hasn't been approved" in str(await refusal(link, Introduce(record)))
            access = ClientAccess(node.sharing, node.others, node.users, clock=cluster.environment.clock)
            client = client_of(kmip.der, now_s=0)
            with pytest.raises(HsmRefusal, match="haven't approved certificate"):
                await access.check(client)
            assert node.sharing.store.last_place == before
        with pytest.raises(ApprovalFailed, match="2 of alice, bob, carol"):
            await cluster.officer.zeroise()
        await send(officer_with(cluster, "alice", "carol"), RecordCertificate(kmip.der))
        await access.check(client)


def test_only_reads_are_exempt():
    """A new request of the officer needs approval unless it is added here deliberately."""
    exempt = {kind.__name__ for kind in gate.EXEMPT if HsmRole.OFFICER in kind.roles and kind in ALL_ANSWERS}
    others = {name for name in exempt if not name.startswith(("Read", "List", "Describe"))}
    assert others == {
        "RequestChallenge",
        "SubmitApprovals",
        "WrapMaskingKey",
        "RelayAccessRecords",
        "ContinueRotation",
        "ConfirmBackup",
    }


@pytest.mark.virtual_time
async def test_an_approval_covers_one_request_at_one_member(tmp_path):
    async with hsm_cluster(tmp_path) as cluster:
        await require_two_of_three(cluster)
        officer, (first, second) = cluster.officer, cluster.members
        async with officer.link(first) as link, officer.link(second) as elsewhere:
            request = await challenged(cluster, link, DELETE)
            assert request.challenges[0].command == f"DESTROY the key {'0' * 32}"
            good = submission(request, "alice", "bob")
            other = await challenged(cluster, link, DeleteUser("kmsuser"))
            reworded = replace(request, challenges=(replace(request.challenges[0], command="nothing"),))
            lowered = replace(request.challenges[0], quorums=(quorum_of(1, "mallory"),))
            padded = replace(request, challenges=(*request.challenges, lowered))
            unsigned = replace(good.approvals[1], signature=good.approvals[0].signature)
            for bad, text in (
                (submission(request, "alice"), "still needs 1 of bob, carol"),
                (submission(request, "alice", "alice"), "still needs 1 of bob, carol"),
                (submission(request, "alice", "mallory"), "belongs to no officer"),
                (submission(padded, "alice", "mallory"), "still needs 1 of bob, carol"),
                (submission(reworded, "alice", "bob"), "for another command"),
                (replace(good, approvals=approvals_by(other, "alice", "bob")), "for another command"),
                (replace(good, nonce=other.challenges[0].nonce), "for another command"),
                (replace(good, approvals=(good.approvals[0], unsigned)), "invalid signature"),
            ):
                assert text in str(await refusal(link, bad))
                assert (await refusal(link, DELETE)).code is HsmCode.APPROVAL_REQUIRED
            assert "doesn't know this approval" in str(await refusal(elsewhere, good))
            await link.ask(good, Done)
            assert (await refusal(link, DeleteKey(b"k" * 16))).code is HsmCode.APPROVAL_REQUIRED
            async with cluster.officer.link(first) as another_client:
                assert (await refusal(another_client, DELETE)).code is HsmCode.APPROVAL_REQUIRED
            assert await link.ask_all([DELETE]) == [Spread()]
            assert (await refusal(link, DELETE)).code is HsmCode.APPROVAL_REQUIRED
            assert "doesn't know this approval" in str(await refusal(link, good))
            before_restart = submission(other, "alice", "bob")
            await link.ask(before_restart, Done)
        await cluster.stop(0)
        await cluster.start(0)
        async with officer.link(first) as link:
            assert (await refusal(link, DeleteUser("kmsuser"))).code is HsmCode.APPROVAL_REQUIRED
            assert "predates a restart" in str(await refusal(link, before_restart))


@pytest.mark.virtual_time
async def test_approvals_expire_and_end_with_their_quorum(tmp_path):
    async with hsm_cluster(tmp_path, azs=("a",)) as cluster:
        await require_two_of_three(cluster)
        pending = cluster.running[0].commands._custody.gate._pending
        async with cluster.officer.link(cluster.members[0]) as link:
            late = submission(await challenged(cluster, link, DELETE), "alice", "bob")
            unused = submission(await challenged(cluster, link, DELETE), "alice", "bob")
            await link.ask(unused, Done)
            for each in pending.values():
                assert each.deadline <= trio.current_time() + 1_800
                each.deadline -= 1_800
            assert "has expired" in str(await refusal(link, late))
            assert "has expired" in str(await refusal(link, DELETE))
            await link.ask(submission(await challenged(cluster, link, DELETE), "alice", "bob"), Done)
            change = SetQuorum(quorum_of(1, "dave", "erin"))
            for names in (("alice", "bob"), ("alice", "dave")):  # Both quorums must be met.
                with pytest.raises(HsmRefusal, match="too few approvals"):
                    await send(officer_with(cluster, *names), change)
            await send(officer_with(cluster, "alice", "bob", "dave"), change)
            assert "1 of dave, erin" in str(await refusal(link, DELETE))
            for _ in range(gate.PENDING_MAX + 1):
                await request_challenge(link, DELETE)
            assert len(pending) == gate.PENDING_MAX
        await send(officer_with(cluster, "erin"), SetQuorum(Quorum()))
        assert await send(cluster.officer, DELETE) == Spread()


@pytest.mark.virtual_time
async def test_members_join_move_and_leave_with_one_approval_each(tmp_path):
    async with hsm_cluster(tmp_path) as cluster:
        await cluster.stop(1)
        with pytest.raises(HsmRefusal, match="hsm-b can't be reached"):
            await require_two_of_three(cluster)
        await cluster.start(1)
        await cluster.until_all_serve()
        await require_two_of_three(cluster)
        asked, environment, config = [], cluster.environment, cluster.config("c", "hsm-c")

        def officer():
            return officer_with(cluster, "bob", "carol", asked=asked)

        with pytest.raises(ApprovalFailed):
            await join_cluster(config, cluster.officer, environment=environment)
        cluster.members.append(await join_cluster(config, officer(), environment=environment))
        disk = environment.disk
        secrets = open_hsm_secrets(open_seal(config, disk=disk), data=config.data, disk=disk)
        store = open_records(config, secrets, disk=disk, entropy=environment.entropy)
        assert gate.stored_quorum(store.get).threshold == 2  # Before its first start.
        store.close()
        moved = cluster.config("c", "hsm-c")
        assert (await renew_member(moved, officer(), environment=environment)).missing == ()
        cluster.members[2] = type(cluster.members[2])(
            "hsm-c", "c", moved.link.advertised, cluster.members[2].identity_key
        )
        cluster.configs.append(moved)
        await cluster.start(2)
        await cluster.until_all_serve()
        assert await officer().remove("hsm-a") == Spread()
        assert await officer().zeroise() == {"hsm-b": True, "hsm-c": True}
        assert [request.challenges[0].command.split()[0] for request in asked] == [
            "admit",
            "record",
            "remove",
            "remove",
        ]


@pytest.mark.virtual_time
async def test_renew_introduces_a_member_to_one_that_missed_its_join(tmp_path):
    async with hsm_cluster(tmp_path) as cluster:
        await require_two_of_three(cluster)
        environment, config = cluster.environment, cluster.config("c", "hsm-c")
        await cluster.stop(1)
        cluster.members.append(
            await join_cluster(config, officer_with(cluster, "alice", "bob"), environment=environment)
        )
        await cluster.stop(0)
        await cluster.start(1)
        await renew_member(config, officer_with(cluster, "alice", "bob"), environment=environment)
        assert "hsm-c" in cluster.running[1].sharing.others()


@pytest.mark.parametrize(
    ("quorum", "text"),
    [
        (quorum_of(3, "alice", "bob"), "between 1 and the number of officers"),
        (quorum_of(0, "alice"), "between 1 and the number of officers"),
        (quorum_of(2, "alice", "alice"), "same name"),
        (Quorum(2, (*quorum_of(1, "a").officers, replace(quorum_of(1, "a").officers[0], name="b"))), "same key"),
        (Quorum(1, (Approver("alice", b"key"),)), "P-256"),
    ],
    ids=["too high", "zero", "name", "key", "no key"],
)
def test_a_quorum_needs_distinct_keys(quorum, text):
    with pytest.raises(ApprovalFailed, match=text):
        check_quorum(quorum)
