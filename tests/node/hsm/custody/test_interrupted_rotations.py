"""Attempts at a rotation that fail, overlap other commands, or take effect late."""

from contextlib import suppress
from dataclasses import replace

import pytest
import trio

from keycluster.cluster.wire.approvals import NONCE_BYTES, Challenge
from keycluster.cluster.wire.hsm import Done, HsmCode, HsmRefusal, Spread
from keycluster.cluster.wire.hsm_custody import Challenges, RequestChallenge, SubmitApprovals
from keycluster.cluster.wire.hsm_officer import ChangeMember
from keycluster.cluster.wire.hsm_rotation import BeginRotation
from keycluster.node.common.hsm_protocol.facts import RecordRefused
from keycluster.node.common.hsm_protocol.link_client import LinkLost
from keycluster.officer import Officer, OfficerFailed, read_status, rotation
from keycluster.officer.ceremony import join_cluster
from keycluster.officer.link import OfficerLink
from keycluster.officer.rotation import (
    continue_rotation,
    plan_rotation,
    read_set_aside,
    remove_members,
    settle_proposal,
    settle_set_aside_keys,
)
from tests.support.node.hsm.cluster_in_process import hsm_cluster
from tests.support.node.hsm.custody import begin, officer_with, quorum_of, require_two_of_three, rotate
from tests.support.node.hsm.rotations import LATER, decrypts, isolated_at_adoption, make_key, partition, reconnect

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quick_polls")]


@pytest.mark.parametrize("arrives", [True, False])
async def test_an_officer_that_is_interrupted_keeps_the_ca_that_the_cluster_obeys(tmp_path, monkeypatch, arrives):
    ask = OfficerLink.ask

    async def interrupted(link, request, *arguments, **named):
        response = (
            await ask(link, request, *arguments, **named) if arrives or type(request) is not BeginRotation else None
        )
        if type(request) is BeginRotation:
            raise LinkLost("the test has cut this connection")
        return response

    async with hsm_cluster(tmp_path) as hsm:
        saved = []
        with monkeypatch.context() as patched:
            patched.setattr(OfficerLink, "ask", interrupted)
            with pytest.raises(LinkLost):
                await begin(hsm, save=saved.append)
        officer = Officer(saved[-1], hsm.members, environment=hsm.environment)
        if not arrives:
            await hsm.stop(0)
            with pytest.raises(OfficerFailed, match=r"may have begun at members that don't respond \(hsm-a"):
                await settle_proposal(officer, save=saved.append)
            await hsm.start(0)
            await hsm.stop(1)
            # If the first member was removed instead, it may have passed the rotation on before.
            without_first = Officer(saved[-1], hsm.members[1:], environment=hsm.environment)
            with pytest.raises(OfficerFailed, match=r"may have begun at members that don't respond \(hsm-b"):
                await settle_proposal(without_first, save=saved.append)
        await settle_proposal(officer, save=saved.append)
        assert (saved[-1].proposed is None, saved[-1].is_rotating) == (arrives, arrives)
        assert saved[-1].ca == hsm.running[0].sharing.chain.ca


async def delayed_attempt(hsm, monkeypatch, saved):
    """Returns the request of an attempt that has timed out. `saved` gets the tenant directory's versions."""
    delayed, ask = [], OfficerLink.ask

    async def delay(link, request, *arguments, **named):
        if isinstance(request, BeginRotation):
            delayed.append(request)
            raise LinkLost("timed out")
        return await ask(link, request, *arguments, **named)

    with monkeypatch.context() as patched:
        patched.setattr(OfficerLink, "ask", delay)
        with pytest.raises(LinkLost):
            await begin(hsm, officer=Officer(saved[-1], hsm.members, environment=hsm.environment), save=saved.append)
    return delayed[0]


@pytest.mark.virtual_time
async def test_a_second_attempt_keeps_the_ca_key_and_the_member_of_the_first(tmp_path, monkeypatch):
    async with hsm_cluster(tmp_path) as hsm:
        saved = [hsm.tenant]
        first, _ = [await delayed_attempt(hsm, monkeypatch, saved) for _ in range(2)]
        officer = Officer(saved[-1], hsm.members, environment=hsm.environment)
        with pytest.raises(OfficerFailed, match="hsm-a may still accept the interrupted rotation"):
            await begin(hsm, officer=officer, remove=["hsm-a"])
        async with officer.link(hsm.members[0]) as link:
            await link.ask(first, Done)
        assert await settle_proposal(officer, save=saved.append)
        assert saved[-1].ca == hsm.running[0].sharing.chain.ca != hsm.tenant.ca


@pytest.mark.virtual_time
async def test_an_attempt_that_takes_effect_late_does_not_undo_a_removal(tmp_path, monkeypatch):
    async with hsm_cluster(tmp_path, azs="abc") as hsm:
        saved = [hsm.tenant]
        request = await delayed_attempt(hsm, monkeypatch, saved)
        officer = Officer(saved[-1], hsm.members, environment=hsm.environment)
        await officer.remove("hsm-c", force=True)
        await hsm.running[0].sharing.adopt([request.rotation, *request.members, request.recovery_key])
        await hsm.until(lambda: "hsm-c" in hsm.running[1].sharing.azs())
        await settle_proposal(officer, save=saved.append)
        progress = await continue_rotation(officer, environment=hsm.environment)
        assert (progress.is_complete, progress.removed) == (True, ("hsm-c",))
        assert "hsm-c" not in hsm.running[0].sharing.azs()


@pytest.mark.virtual_time
async def test_nobody_joins_while_an_attempt_is_pending(tmp_path, monkeypatch):
    async with hsm_cluster(tmp_path) as hsm:
        saved = [hsm.tenant]
        await delayed_attempt(hsm, monkeypatch, saved)
        hsm.tenant = saved[-1]
        with pytest.raises(OfficerFailed, match="an interrupted rotation may still take effect"):
            await hsm.add("c")
        await hsm.stop(0)
        officer = hsm.officer
        await officer.remove("hsm-a", force=True)
        await join_cluster(hsm.config("c", "hsm-d"), officer, environment=hsm.environment)


@pytest.mark.virtual_time
async def test_a_member_that_has_missed_a_removal_distributes_no_masking_keys(tmp_path):
    async with hsm_cluster(tmp_path, azs="abc") as hsm:
        async with hsm.link(0):
            officer = await begin(hsm)
        await hsm.until(lambda: all(node.sharing.chain.generation for node in hsm.running.values()))
        await hsm.cut(0, 1)
        await hsm.cut(1, 2)
        async with officer.link(hsm.members[1]) as link:
            await link.ask(ChangeMember(officer._removal(hsm.members[2])), Spread)
        progress = await continue_rotation(officer, environment=hsm.environment, patience_s=0.5)
        assert "hasn't learnt of the removal of hsm-c" in progress.waiting["hsm-a"]
        assert hsm.running[2].sharing.held_generation == 0


@pytest.mark.virtual_time
async def test_a_member_that_first_responds_in_the_last_round_is_reported_as_waiting(tmp_path, monkeypatch):
    async def start_the_third(*arguments):
        await hsm.start(2)
        return await continue_at(*arguments)

    async with hsm_cluster(tmp_path, azs="abc") as hsm:
        async with hsm.link(0):
            officer = await begin(hsm)
        await hsm.until(lambda: all(node.sharing.chain.generation for node in hsm.running.values()))
        await hsm.stop(1)
        await hsm.stop(2)
        continue_at = rotation._continue_at
        monkeypatch.setattr(rotation, "_continue_at", start_the_third)
        progress = await continue_rotation(officer, environment=hsm.environment)
        assert (progress.is_complete, list(progress.waiting)) == (False, ["hsm-a", "hsm-b", "hsm-c"])


@pytest.mark.virtual_time
async def test_concurrent_attempts_never_split_the_cluster(tmp_path):
    async def attempt(members):
        officer = Officer(retired, members, environment=hsm.environment)
        officer.learn_members = in_order(officer, members)
        with suppress(HsmRefusal, LinkLost, OfficerFailed):
            accepted.append((await begin(hsm, officer=officer)).tenant.ca)

    def in_order(officer, order):
        learn = officer.learn_members

        async def keep_order():
            silent = await learn()
            officer.members = tuple(order)  # The first member coordinates.
            return silent

        return keep_order

    async with hsm_cluster(tmp_path) as hsm:
        retired, accepted = hsm.tenant, []
        async with trio.open_nursery() as nursery:
            for members in (hsm.members, hsm.members[::-1]):
                nursery.start_soon(attempt, members)
        if not accepted:  # Each has seen the other, and given up.
            await attempt(hsm.members)
        await hsm.until(lambda: all([node.sharing.chain.ca] == accepted for node in hsm.running.values()))


async def begin_and_stop_the_coordinator(hsm):
    """Only hsm-a stores the rotation. Returns the new tenant: the cluster's officer keeps a copy from before it."""
    retired = hsm.tenant
    with isolated_at_adoption(hsm, hsm.running):
        await begin(hsm)
    await hsm.stop(0)
    hsm.cuts.clear()
    new, hsm.tenant = hsm.tenant, retired
    return new


@pytest.mark.virtual_time
async def test_members_admit_nobody_and_begin_no_rotation_while_an_attempt_is_open(tmp_path):
    async with hsm_cluster(tmp_path, azs="abc") as hsm:
        new = await begin_and_stop_the_coordinator(hsm)
        await hsm.stop(1)
        await hsm.start(1)
        await hsm.until(lambda: "hsm-c" in hsm.running[1].others.reached)
        assert (await hsm.officer.statuses())["hsm-b"].coordinators == ("hsm-a",)
        with pytest.raises(OfficerFailed, match="hsm-a has begun a rotation that may still take effect"):
            await join_cluster(hsm.config("a", "hsm-d"), hsm.officer, environment=hsm.environment)
        with pytest.raises(HsmRefusal, match="hsm-a has begun a rotation that may still take effect"):
            await begin(hsm)
        hsm.tenant = new
        await hsm.start(0)
        assert (await continue_rotation(hsm.officer, environment=hsm.environment)).waiting == {}
        await hsm.add("a", name="hsm-d")


@pytest.mark.virtual_time
async def test_removing_the_coordinator_ends_its_attempt_once_no_member_can_have_it(tmp_path):
    async with hsm_cluster(tmp_path, azs="abc") as hsm:
        await begin_and_stop_the_coordinator(hsm)
        await hsm.stop(2)
        await hsm.officer.remove("hsm-a", force=True)
        with pytest.raises(OfficerFailed, match="hsm-c may have got an interrupted rotation from hsm-a"):
            await join_cluster(hsm.config("a", "hsm-d"), hsm.officer, environment=hsm.environment)
        await hsm.start(2)
        await hsm.until(lambda: "hsm-c" in hsm.running[1].others.reached)
        await hsm.until(lambda: "hsm-b" in hsm.running[2].others.reached)
        await hsm.add("a", name="hsm-d")
        await hsm.until(lambda: not any(node.attempts.coordinators() for node in hsm.running.values()))
        await hsm.stop(2)
        await hsm.add("a", name="hsm-e")


@pytest.mark.virtual_time
async def test_a_member_does_not_adopt_a_rotation_from_a_peer_that_it_has_just_removed(tmp_path, monkeypatch):
    async with hsm_cluster(tmp_path) as hsm:
        request = await delayed_attempt(hsm, monkeypatch, [hsm.tenant])
        await hsm.officer.remove("hsm-a", force=True)
        with pytest.raises(RecordRefused, match="removed meanwhile"):
            await hsm.running[1].sharing.adopt([request.rotation, *request.members], sender="hsm-a")


@pytest.mark.virtual_time
async def test_an_attempt_fails_and_is_closed_if_a_peer_has_changed_the_members(tmp_path, monkeypatch):
    async with hsm_cluster(tmp_path, azs="abc") as hsm:
        request, officer = await delayed_attempt(hsm, monkeypatch, [hsm.tenant]), hsm.officer
        await hsm.cut(0, 1)
        async with officer.link(hsm.members[0]) as link:
            with pytest.raises(HsmRefusal, match="hsm-b can't be reached from hsm-a"):
                await link.ask(request, Done)
            with pytest.raises(HsmRefusal, match="has ended already"):
                await link.ask(request, Done)
        hsm.cuts.clear()
        await hsm.until(lambda: len(hsm.running[0].others.reached) == 2)
        request = await delayed_attempt(hsm, monkeypatch, [hsm.tenant])
        await officer.learn_members()
        tell, removal = hsm.running[0].others.tell, officer._removal(hsm.members[2])

        async def remove_first(records):
            await hsm.running[1].sharing.learn([removal])
            return {*await tell(records), "hsm-c"}

        hsm.running[0].others.tell = remove_first
        async with officer.link(hsm.members[0]) as link:
            with pytest.raises(HsmRefusal, match="nothing was rotated"):
                await link.ask(request, Done)
        assert not any(hsm.running[place].attempts.coordinators() for place in (0, 1))


@pytest.mark.virtual_time
async def test_the_officer_chooses_if_a_member_has_removed_all_that_have_the_new_ca(tmp_path):
    async with hsm_cluster(tmp_path) as hsm:
        saved, retired = [], hsm.officer
        await partition(hsm, [0], [1])
        await begin(hsm, save=saved.append)
        async with retired.link(hsm.members[1]) as link:
            await link.ask(ChangeMember(retired._removal(hsm.members[0])), Spread)
        officer = Officer(next(each for each in saved if each.proposed), hsm.members, environment=hsm.environment)
        with pytest.raises(OfficerFailed, match="hsm-b has a later removal"):
            await settle_proposal(officer, save=saved.append)
        await hsm.stop(1)
        await settle_proposal(officer, save=saved.append)
        assert (officer.tenant.ca, officer.members) == (hsm.tenant.ca, tuple(hsm.members))


@pytest.mark.virtual_time
async def test_a_member_that_joins_after_the_confirmation_stops_the_rotation(tmp_path):
    async with hsm_cluster(tmp_path, azs="abc") as hsm:
        officer = hsm.officer
        plan = await plan_rotation(officer, remove=["hsm-c"], now_s=0)
        await hsm.add("d")
        with pytest.raises(OfficerFailed, match=r"changed since they were confirmed \(hsm-d\)"):
            await remove_members(officer, plan, progress=print)
        assert len(hsm.running[0].sharing.azs()) == 4
        with pytest.raises(OfficerFailed, match="changed since they were confirmed"):
            rotation._member_records(officer, plan, hsm.tenant)


@pytest.mark.virtual_time
async def test_a_member_can_neither_block_its_removal_nor_stay_unconfirmed_after_a_rotation(tmp_path):
    async with hsm_cluster(tmp_path, azs="abc") as hsm:
        await require_two_of_three(hsm)
        officer, removed = officer_with(hsm, "alice", "bob"), hsm.running[2]

        async def refuse(*_arguments):
            raise HsmRefusal(HsmCode.NOT_ALLOWED, "the test refuses")

        removed.commands._handlers[SubmitApprovals] = refuse
        await officer.remove("hsm-c", force=True)
        await hsm.until(lambda: removed.sharing.materials.is_zeroised)
        officer.unconfirmed["hsm-c"] = hsm.members[2]
        await rotate(hsm, officer=officer)
        await officer.check_unconfirmed()
        assert not officer.unconfirmed
        assert "has destroyed its keys" in (await officer.ask_each(read_status, hsm.members[2:])).missing["hsm-c"]


@pytest.mark.parametrize("has_quorum", [False, True])
@pytest.mark.virtual_time
async def test_a_leaving_members_own_challenge_cannot_block_its_removal(tmp_path, has_quorum):
    async with hsm_cluster(tmp_path, azs="abc") as hsm:
        if has_quorum:
            await require_two_of_three(hsm)

        async def challenge(*_arguments):
            return Challenges(Challenge("hsm-c", bytes(NONCE_BYTES), "remove", 1, (quorum_of(1, "carol"),)))

        hsm.running[2].commands._handlers[RequestChallenge] = challenge
        asked = []
        await officer_with(hsm, "alice", "bob", asked=asked).remove("hsm-c", force=True)
        assert [len(request.challenges) for request in asked] == [2] * has_quorum


@pytest.mark.virtual_time
async def test_a_coordinator_that_restarts_without_the_rotation_closes_its_attempt(tmp_path):
    async with hsm_cluster(tmp_path) as hsm:
        coordinator = hsm.running[0]

        async def crash(_records):
            coordinator.attempts.close_own = no_attempts
            raise RecordRefused("the test has stopped this member")

        async def no_attempts():
            return []

        coordinator.sharing.adopt = crash
        with pytest.raises(HsmRefusal, match="the test has stopped"):
            await begin(hsm)
        assert hsm.running[1].attempts.coordinators() == ("hsm-a",)
        await hsm.stop(0)
        await hsm.start(0)
        await hsm.until(lambda: not hsm.running[1].attempts.coordinators())


@pytest.mark.parametrize("is_absent", [False, True])
@pytest.mark.virtual_time
async def test_a_member_whose_removal_is_undone_gets_no_masking_keys(tmp_path, is_absent):
    """The removal is from another copy of the tenant directory, so the officer that continues doesn't know of it."""
    async with hsm_cluster(tmp_path, azs="abc") as hsm:
        if is_absent:
            await hsm.stop(1)
            await hsm.until(lambda: "hsm-b" not in hsm.running[0].others.reached)
        new = await begin_and_stop_the_coordinator(hsm)
        await hsm.stop(2)
        if is_absent:
            await hsm.start(1)
        await hsm.officer.remove("hsm-c", force=True)
        hsm.tenant = new
        await hsm.start(0)
        await reconnect(hsm, 1)
        await hsm.start(2)
        await reconnect(hsm, 2)
        await hsm.until(lambda: all(len(node.others.reached) == 2 for node in hsm.running.values()))
        officer = hsm.officer
        progress = await continue_rotation(officer, environment=hsm.environment, patience_s=0.5)
        assert "undone the removal of hsm-c" in progress.waiting["hsm-a"]
        assert not any(node.sharing.held_generation for node in hsm.running.values())
        await officer.remove("hsm-c", force=True)
        progress = await continue_rotation(officer, environment=hsm.environment)
        assert (progress.waiting, progress.set_aside) == ({}, {})


@pytest.mark.parametrize(
    "fate",
    [
        "joins again",
        pytest.param("is removed", marks=pytest.mark.virtual_time),
        pytest.param("loses its name", marks=pytest.mark.virtual_time),
    ],
)
async def test_keys_of_a_member_that_joined_at_an_absent_one_can_be_kept(tmp_path, fate):
    async with hsm_cluster(tmp_path) as hsm:
        retired = hsm.tenant
        await partition(hsm, [0], [1])
        async with hsm.link(0):
            await rotate(hsm, patience_s=0.3)
        new, hsm.tenant = hsm.tenant, retired
        await hsm.add("c")
        await hsm.until(lambda: "hsm-b" in hsm.running[2].others.reached)
        hsm.client, client = hsm.new_client("region"), hsm.client
        ciphertext = await make_key(hsm, LATER, 2)
        await hsm.running[1].sharing.new_key(LATER, request_id=b"", made_at=1, is_additional=True)
        await hsm.stop(2)
        hsm.tenant, hsm.client = new, client
        officer, namesake = (
            Officer(new, hsm.members[:2], environment=hsm.environment),
            replace(hsm.configs[2], data=tmp_path / "new"),
        )
        if fate == "loses its name":
            await join_cluster(namesake, officer, environment=hsm.environment)
        await reconnect(hsm, 1)
        listed = (await continue_rotation(officer, environment=hsm.environment)).set_aside["hsm-b"].set_aside_listed
        assert f"key {LATER.hex()}" in listed
        assert listed[0].startswith("undone: the join of")
        await settle_set_aside_keys(officer, "hsm-b", keep=True)
        await hsm.until(lambda: LATER in hsm.running[0].sharing.keys)
        assert await decrypts(hsm, LATER, ciphertext)
        if fate == "loses its name":
            return
        [listed] = (await read_set_aside(officer, officer.members))["hsm-b"].set_aside_listed
        assert listed.startswith("undone: the join of hsm-c")
        with pytest.raises(OfficerFailed, match="a member that a rotation has left out is called hsm-c"):
            await join_cluster(namesake, officer, environment=hsm.environment)
        if fate == "joins again":
            await join_cluster(hsm.configs[2], officer, environment=hsm.environment)
        else:
            with pytest.raises(OfficerFailed, match="a rotation has left hsm-c out"):
                await officer.remove("hsm-c")
            await officer.remove("hsm-c", force=True)
        assert await read_set_aside(officer, officer.members) == {}
        await hsm.start(2)
        await hsm.until(lambda: hsm.running[2].sharing.chain.ca == new.ca)
        assert hsm.running[2].sharing.is_removed == (fate == "is removed")
        assert (await continue_rotation(officer, environment=hsm.environment)).waiting == {}
        if fate == "joins again":
            await hsm.until_all_serve()
            assert await read_set_aside(officer, officer.members) == {}
            assert await decrypts(hsm, LATER, ciphertext, 2)
