"""Measures one KMIP call at a time on a kept connection, at an HSM cluster and at PyKMIP's server, in turns."""

import os
import signal
import ssl
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager, suppress
from statistics import median

import pytest
import trio

from keycluster.node.hsm.kmip.spec import Operation, Tag
from tests.support.node.hsm.kmip.kmip_cluster import RawClient, answers, create, kmip_cluster, request
from tests.support.node.hsm.member_processes import MemberProcesses
from tests.support.ports import free_address
from tests.support.waiting import wait_for

pytestmark = pytest.mark.skipif(not os.environ.get("KEYCLUSTER_MEASURE"), reason="a measurement: KEYCLUSTER_MEASURE=1")
CALLS, ROUNDS = 100, 5
PYKMIP = """
import os, sys
from kmip.services.server import KmipServer
port, certificate, key, ca = sys.argv[1:]
paths = {f"{name}_path": os.path.abspath(name) for name in ("log", "policy", "database")}
with KmipServer("127.0.0.1", int(port), certificate, key, ca, "TLS1.2", config_path=None, **paths) as server:
    server.serve()
"""


@contextmanager
def pykmip_server(folder, files):
    """Yields its port. It presents the client's own certificate, which saves issuing another."""
    port = int(free_address().rpartition(":")[2])
    (folder / "policy").mkdir()
    process = subprocess.Popen(
        [sys.executable, "-Wignore", "-c", PYKMIP, str(port), *files], cwd=folder, start_new_session=True
    )
    try:
        yield port
    finally:
        os.killpg(process.pid, signal.SIGKILL)  # It has children.
        process.wait()


def call(client, operation):
    [(reason, fields)] = answers(client.ask(request(operation, version=(1, 2))))
    assert reason is None
    return fields


def connect(files, port, context):
    def attempt():
        with suppress(OSError):
            return RawClient(files, port, context)

    return wait_for(attempt)


def seconds_a_call(client, operation):
    began = time.perf_counter()
    for _ in range(CALLS):
        call(client, operation)
    return (time.perf_counter() - began) / CALLS


@pytest.mark.timeout(600)
def test_calls_beside_pykmip(tmp_path):
    """Two members store each key and log each call. PyKMIP has one SQLite file."""

    async def found():
        async with kmip_cluster(tmp_path) as cluster:
            return cluster, cluster.certify("kmip/db")

    cluster, files = trio.run(found)
    members = MemberProcesses(tmp_path, cluster)
    context = files.context()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    with ExitStack() as stack:
        for place in members.places:
            members.start(place)
            stack.callback(members.kill, place)
        ports = cluster.port(0), stack.enter_context(pykmip_server(tmp_path, files))
        connect(files, cluster.port(1), context).__exit__()
        clients = [stack.enter_context(connect(files, port, context)) for port in ports]
        loads = []
        for client in clients:
            key = [field for field in call(client, create()) if field.tag == Tag.UNIQUE_IDENTIFIER]
            loads.append(
                {"Create": create(), "Get": (Operation.GET, key), "GetAttributes": (Operation.GET_ATTRIBUTES, key)}
            )
        for name in loads[0]:
            rounds = [
                [seconds_a_call(client, load[name]) for client, load in zip(clients, loads, strict=True)]
                for _ in range(ROUNDS)
            ]
            ours, theirs = (1e3 * median(side) for side in zip(*rounds, strict=True))
            ratio = median(second / first for first, second in rounds)
            print(f"\n{name}: {ours:.2f} ms, PyKMIP {theirs:.2f} ms, ratio {ratio:.2f}", end="")
            assert ratio >= (0.5 if name == "Create" else 1)  # Ours waits for a second member.
