"""`hsm status` and the officer's updates in a partitioned cluster."""

from contextlib import ExitStack

import pytest

from keycluster.cluster.wire.hsm import KeyMade, MakeKey
from keycluster.cluster.wire.hsm_applications import Attributes, ContentType, EnableApplications
from keycluster.cluster.wire.hsm_mechanisms import KeyType, Usage
from keycluster.cluster.wire.hsm_officer import Counted
from keycluster.node.hsm.kmip.spec import Operation
from tests.support.node.hsm.applications import ApplicationCluster
from tests.support.node.hsm.kmip.kmip_cluster import call, create, named

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quick_polls")]


async def test_status_tells_a_partition_from_a_member_that_is_down(desk, monkeypatch):
    monkeypatch.setattr("keycluster.node.hsm.officer.health.SETTLE_S_MAX", 0)
    async with desk() as officer:
        hsm = officer.cluster.hsm
        assert not (await officer.run("status"))["Partitioned"]
        await hsm.cut(0, 1)
        status = await officer.run("status", status=1)
        assert [each["CutOffFrom"] for each in status["Members"]] == [["hsm-b"], ["hsm-a"]]
        await hsm.stop(1)
        assert not (await officer.run("status", status=1))["Partitioned"]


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
