"""Without a terminal, `node remove` abandons undelivered audit records only with --yes (safety rule 6)."""

import pytest
import trio

from keycluster import KeyClient
from keycluster.client.connection import Connection
from keycluster.client.errors import DeadlineExceeded
from keycluster.cluster.environment import DialError
from tests.support.health.patient import patient_region

pytestmark = pytest.mark.slow


def time_out_delivery(monkeypatch, before=lambda: None):
    """Makes each request to deliver audit records time out. The command's thread first calls `before`."""
    ask = Connection.ask

    async def ask_or_time_out(connection, operation, body, **options):
        if operation == "DeliverAuditRecords":
            before()
            raise DeadlineExceeded(f"no response to {operation} within the timeout")
        return await ask(connection, operation, body, **options)

    monkeypatch.setattr(Connection, "ask", ask_or_time_out)


def is_connected(region, node):
    return any(node in region.node(name).member.peers.connected() for name in ("n0", "n1", "n2"))


async def test_a_running_node_that_doesnt_respond_stays(tmp_path, monkeypatch):
    async with patient_region(tmp_path, azs="abca") as patient:
        time_out_delivery(monkeypatch)
        await patient.run("node remove n3", status=1)
        assert "no response to DeliverAuditRecords" in patient.errors
        assert "restart it and try again, or accept the loss with --yes" in patient.errors


async def test_a_node_that_one_peer_cant_reach_is_not_down(tmp_path, monkeypatch):
    """The command gets its status from n1, whose link to n3 is broken."""
    async with patient_region(tmp_path, azs="abca") as patient:
        region, node_status = patient.region, KeyClient.node_status
        peers = region.node("n1").member.peers
        dial = peers._dial

        async def dial_except_n3(peer):
            if peer.node == "n3":
                raise DialError("the link is down")
            return await dial(peer)

        async def status_from_n1(client, **options):
            is_for_one_node = len(client.statistics()) == 1
            return await node_status(client if is_for_one_node else client.at("n1"), **options)

        monkeypatch.setattr(peers, "_dial", dial_except_n3)
        await region.stop("n3")
        await region.start("n3")
        await region.all_serve()
        monkeypatch.setattr(KeyClient, "node_status", status_from_n1)
        time_out_delivery(monkeypatch)
        await patient.run("node remove n3", status=1)
        assert "no response to DeliverAuditRecords" in patient.errors


async def test_a_node_that_dies_while_it_is_asked_stays(tmp_path, monkeypatch):
    async with patient_region(tmp_path, azs="abca") as patient:
        region, token = patient.region, trio.lowlevel.current_trio_token()

        async def kill():
            await region.kill("n3")
            await region.until(lambda: not is_connected(region, "n3"))

        time_out_delivery(monkeypatch, before=lambda: trio.from_thread.run(kill, trio_token=token))
        await patient.run("node remove n3", status=1)
        assert "n3 is down" in patient.errors
        await patient.run("node remove n3 --yes")


async def test_a_node_that_the_endpoints_file_lacks_is_asked_to_deliver(tmp_path):
    async with patient_region(tmp_path, azs="abc") as patient:
        await patient.region.join("n3", az="a")
        await patient.region.all_serve()
        await patient.run("node remove n3")
        assert "can't be asked" not in patient.errors
        assert "of n3: it has part of the audit trail" in patient.errors


async def test_a_node_is_not_down_just_because_no_node_gives_a_second_status(tmp_path, monkeypatch):
    """The first status lacks n3, and the command can't compare it with any other node's view."""
    async with patient_region(tmp_path, azs="abca") as patient:
        region, node_status = patient.region, KeyClient.node_status

        async def time_out_single_nodes(client, **options):
            if len(client.statistics()) == 1:
                raise DeadlineExceeded("no response to NodeStatus within the timeout")
            return await node_status(client, **options)

        await region.kill("n3")
        await region.until(lambda: not is_connected(region, "n3"))
        monkeypatch.setattr(KeyClient, "node_status", time_out_single_nodes)
        await patient.run("node remove n3", status=1)
        assert "it is unknown whether n3 is down" in patient.errors
        await patient.run("node remove n3 --yes")
