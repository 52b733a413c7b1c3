"""`hsm status` and the officer's updates in a partitioned cluster."""

from contextlib import ExitStack

import pytest
import trio

from keycluster.cluster.wire.hsm import KeyMade, MakeKey
from keycluster.cluster.wire.hsm_applications import Attributes, ContentType, EnableApplications
from keycluster.cluster.wire.hsm_mechanisms import KeyType, Usage
from keycluster.cluster.wire.hsm_officer import Counted
from keycluster.node.hsm.kmip.spec import Operation
from keycluster.node.hsm.state.certificates import ClientCertificate
from keycluster.node.hsm.state.replicated_state import ReplicatedState
from tests.support.node.hsm.applications import PASSWORD, ApplicationCluster
from tests.support.node.hsm.custody import officer_with, require_two_of_three
from tests.support.node.hsm.kmip.kmip_cluster import call, create, named

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quick_polls")]


async def test_status_tells_a_partition_from_a_member_that_is_down(desk, monkeypatch):
    monkeypatch.setattr("keycluster.officer.health.SETTLE_S_MAX", 0)
    async with desk() as officer:
        hsm = officer.cluster.hsm
        assert not (await officer.run("status"))["Partitioned"]
        await hsm.cut(0, 1)
        status = await officer.run("status", status=1)
        assert [each["CutOffFrom"] for each in status["Members"]] == [["hsm-b"], ["hsm-a"]]
        await hsm.stop(1)
        assert not (await officer.run("status", status=1))["Partitioned"]


async def test_a_member_that_catches_up_is_not_called_partitioned(desk, monkeypatch):
    is_copying, may_finish, note_copies = trio.Event(), trio.Event(), ReplicatedState.note_copies

    async def slowly(state, *arguments):
        if state.me.node == "hsm-b":
            is_copying.set()
            await may_finish.wait()
        await note_copies(state, *arguments)

    async with desk() as officer:
        hsm = officer.cluster.hsm
        await hsm.stop(1)
        monkeypatch.setattr(ReplicatedState, "note_copies", slowly)
        await hsm.start(1)
        await hsm.until(is_copying.is_set)
        status = await officer.run("status", status=1)
        assert not status["Partitioned"]
        assert status["Members"][1]["Trouble"].startswith("catching up")
        may_finish.set()
        await hsm.until_all_serve()
        await officer.run("status")


async def test_status_counts_every_kind_of_object(desk, tmp_path):
    async with desk() as officer:
        hsm = officer.cluster.hsm
        with ExitStack() as stack:
            cluster = ApplicationCluster(hsm, tmp_path, stack)
            await cluster.as_officer(EnableApplications())
            web = await cluster.user("web")
            key = await web.generate_key(KeyType.P256, Usage.SIGN, Attributes())
            await web.share(key.name, "kmip/db")
            await web.store_certificate(hsm.tenant_ca, Attributes())
            await web.store(ContentType.PUBLIC_KEY, key.public, Attributes())
            await web.store(ContentType.DATA, b"data", Attributes())
        async with hsm.link(0) as region:
            await region.ask(MakeKey(bytes(16)), KeyMade)
        _, destroyed = [(await call(hsm.running[0], *create())).payload[-1].value for _ in range(2)]
        await call(hsm.running[0], Operation.DESTROY, [named(destroyed)])
        for member in (await officer.run("status"))["Members"]:
            assert list(member["Counts"].values()) == [1] * len(Counted), member["Counts"]


async def test_a_command_says_whether_it_is_durable_and_can_be_repeated(desk):
    async with desk() as officer:
        hsm, key = officer.cluster.hsm, bytes(16)
        async with hsm.link(0) as region:
            await region.ask(MakeKey(key), KeyMade)
        await hsm.stop(1)
        commands = ("cluster-key", "delete", key.hex()), ("service-user", "delete", "kmsuser")
        for command in commands:
            assert not (await officer.run(*command, status=1))["Durable"]
        assert (await officer.run("service-user", "set", "other", status=1))["Password"]
        await officer.run("remove", "hsm-b", status=1)
        for command in commands:
            assert (await officer.run(*command))["Durable"]


async def test_status_names_a_removed_member_until_a_repeated_removal_reaches_it(desk):
    async with desk() as officer:
        hsm = officer.cluster.hsm
        await hsm.cut(0, 1)
        await hsm.stop(1)
        for _ in range(2):
            assert (await officer.run("remove", "hsm-b", status=1))["Missing"] == ["hsm-b"]
        [silent] = (await officer.run("status"))["UnconfirmedRemovals"]
        assert (silent["Node"], silent["Responds"]) == ("hsm-b", False)
        await hsm.start(1)
        [running] = (await officer.run("status", status=1))["UnconfirmedRemovals"]
        assert running["Responds"]
        assert (await officer.run("remove", "hsm-b"))["Missing"] == []
        assert hsm.running[1].sharing.is_removed
        assert (await officer.run("status"))["UnconfirmedRemovals"] == []


@pytest.mark.parametrize("end", ["returns", "forgotten"])
async def test_status_stops_naming_a_removed_member(desk, end):
    async with desk() as officer:
        hsm = officer.cluster.hsm
        await hsm.stop(1)
        await officer.run("remove", "hsm-b", status=1)
        if end == "returns":
            await hsm.start(1)
            await hsm.until(lambda: hsm.running[1].sharing.is_removed)
            assert (await officer.run("status"))["UnconfirmedRemovals"] == []
            await hsm.stop(1)
        else:
            await officer.run("remove", "hsm-b", "--forget", status=1)
        assert (await officer.run("status"))["UnconfirmedRemovals"] == []


async def test_a_removal_can_be_repeated_under_a_quorum(desk):
    async with desk() as officer:
        hsm = officer.cluster.hsm
        await require_two_of_three(hsm)
        await hsm.cut(0, 1)
        await hsm.stop(1)
        assert (await officer_with(hsm, "alice", "bob").remove("hsm-b")).missing == ("hsm-b",)
        await hsm.start(1)
        assert (await officer_with(hsm, "alice", "bob").remove("hsm-b")).missing == ()
        assert hsm.running[1].sharing.is_removed


async def test_a_certificate_of_the_other_kind_is_not_revoked(desk, tmp_path):
    async with desk() as officer:
        with ExitStack() as stack:
            cluster = ApplicationCluster(officer.cluster.hsm, tmp_path, stack)
            await cluster.as_officer(EnableApplications())
            await cluster.user("web")
            serial = ClientCertificate.read(cluster.identity("web").certificate).serial
            for force in ((), ("--force",)):
                assert "crypto user" in str(await officer.run("kmip-cert", "revoke", serial, *force, status=1))
            await cluster.client("web").log_in("web", PASSWORD)
        _, serial = await officer.certify("db", "db")
        assert "KMIP client" in str(await officer.run("user", "revoke", serial, status=1))
        assert await officer.states() == {serial: "valid"}


async def test_status_reports_a_wrong_clock(desk):
    async with desk() as officer:
        officer.cluster.hsm.clock_errors_s["hsm-b"] = 7_200
        skews = [each["ClockSkewSeconds"] for each in (await officer.run("status"))["Members"]]
        assert skews == [0, pytest.approx(7_200, abs=10)]
