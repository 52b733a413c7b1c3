"""`wait_for_trail` returns only once records and lists of nodes are in the store."""

import gzip
import json
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from keycluster import SyncKeyClient
from keycluster.node.kms.audit.node_lists import NODE_LISTS
from tests.support.region.hosts import Hosts
from tests.support.trail.barrier import wait_for_trail
from tests.support.waiting import wait_for

# Without the barrier, these nodes would deliver nothing during a test.
AUDIT = '[audit]\nobjects = "../trail"\ndeliver_seconds = 3600\n'


def found(hosts: Hosts, processes: int = 1) -> None:
    hosts.configure("a1", az="a", processes=processes, settings=AUDIT)
    hosts.init("a1")
    hosts.start("a1")
    hosts.until_serves("a1", "voter")


def stored(hosts: Hosts, operation: str) -> list[dict]:
    """Returns the node and the process of each record."""
    files = hosts.folder.glob("trail/AWSLogs/*/CloudTrail/**/*.json.gz")
    records = [record for file in files for record in json.loads(gzip.decompress(file.read_bytes()))["Records"]]
    return [record["additionalEventData"]["keycluster"] for record in records if record["eventName"] == operation]


def test_it_waits_for_the_records_of_all_processes_and_ends_although_calls_go_on(hosts):
    blocker, servers, stopped = hosts.folder / "trail/AWSLogs", [], threading.Event()
    blocker.parent.mkdir()
    blocker.write_text("a file where the directory should be")
    found(hosts, processes=2)
    with SyncKeyClient.from_endpoints(hosts.endpoints) as operator, ThreadPoolExecutor(1) as pool:

        def both_servers_have_answered():
            """A new connection goes to the process that has the fewest."""
            with SyncKeyClient.from_endpoints(hosts.endpoints) as second:
                for client in (operator, second):
                    servers.append(client.node_status().answered_by)
                    client.create_key()  # Its response doesn't wait for its record.
            return len(set(servers)) == 2

        def keep_calling():
            while not stopped.wait(0.01):
                operator.generate_random(number_of_bytes=1)

        wait_for(both_servers_have_answered)
        with pytest.raises(AssertionError, match=r"a1 has \d+ undelivered records"):
            wait_for_trail(operator, seconds_max=0.2)
        calling = pool.submit(keep_calling)
        try:
            blocker.unlink()
            wait_for_trail(operator)
            records = stored(hosts, "CreateKey")
        finally:
            stopped.set()
        calling.result()
    assert (len(records), len({record["incarnation"] for record in records})) == (len(servers), 2)


def test_it_waits_for_each_running_node_and_its_list(hosts):
    found(hosts)
    wait_for_trail(hosts.endpoints)
    a1_list = hosts.folder / "trail" / NODE_LISTS / "on-prem-1_a1.json"
    blocker = a1_list.with_suffix(".json.new")  # A node writes this file, and then renames it.
    blocker.mkdir()
    hosts.configure("b1", az="a", role="learner", settings=AUDIT)
    token = hosts.run("node", "create-token", "--az", "a", "--node-role", "learner")
    hosts.run("node", "join", *hosts.config("b1"), given=token.encode())
    hosts.start("b1")
    hosts.list_node("b1")
    hosts.until_serves("b1", "learner")
    with SyncKeyClient.from_endpoints(hosts.endpoints) as operator:
        with pytest.raises(AssertionError, match=r"a1's list of nodes has \['a1'\], but the members are \['a1', 'b1'"):
            wait_for_trail(operator, seconds_max=0.2)
        blocker.rmdir()
        for node in ("a1", "b1"):
            operator.at(node).generate_random(number_of_bytes=1)
        wait_for_trail(operator)
        assert [sorted(json.loads(file.read_text())) for file in a1_list.parent.glob("*.json")] == [["a1", "b1"]] * 2
        assert sorted(record["node"] for record in stored(hosts, "GenerateRandom")) == ["a1", "b1"]
    hosts.kill("b1")
    wait_for_trail(hosts.endpoints)
