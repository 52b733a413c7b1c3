"""Measures the data plane at this checkout and at an earlier commit in turns, to show the effect of a change."""

import os
from contextlib import ExitStack
from dataclasses import replace
from statistics import median

import pytest

from keycluster import Credentials, SyncKeyClient, read_endpoints
from keycluster.simulations.benchmarks.http_load import HttpLoad
from keycluster.simulations.benchmarks.peer_requests import KmsRequests
from keycluster.simulations.benchmarks.processes import Region
from keycluster.simulations.benchmarks.servers import kms_server
from tests.support.identity_machine import trust_policy
from tests.support.policy_region import allow, policy
from tests.support.region.rate_comparison import ClosedLoop, compare

COMMIT = os.environ.get("KEYCLUSTER_BESIDE")
pytestmark = pytest.mark.skipif(not COMMIT, reason="a measurement: KEYCLUSTER_BESIDE=COMMIT")
ROUNDS = int(os.environ.get("KEYCLUSTER_ROUNDS", "480"))
RATE_MIN = 0.97


@pytest.fixture(scope="module", autouse=True)
def rate_limit(nodes_beside: list[Region]) -> None:
    """A limit makes each call dearer, so this checkout's node gets one that is never reached."""
    with SyncKeyClient.from_endpoints(nodes_beside[1].endpoints_file) as client:
        client.set_default_rate_limit(calls_per_second=1_000_000)


@pytest.mark.timeout(120 + ROUNDS)
@pytest.mark.parametrize("operation", ["Encrypt", "Decrypt", "GenerateDataKey"])
@pytest.mark.parametrize(("api", "connections"), [("aws", 16), ("native", 64)])
def test_the_rate_is_as_before(nodes_beside: list[Region], operation: str, api: str, connections: int) -> None:
    with ExitStack() as stack:
        loads = [ClosedLoop(node, operation, api, connections, stack) for node in nodes_beside]
        ratios = compare(*loads, rounds=ROUNDS)
    print(f"\n{operation}, {api} API, against {COMMIT}: {ratios}")
    assert ratios.rate >= RATE_MIN


@pytest.mark.timeout(120 + ROUNDS)
def test_a_lone_write_is_no_slower(nodes_beside: list[Region]) -> None:
    servers = [(server, KmsRequests(server)) for server in (kms_server("node", node) for node in nodes_beside)]
    for operation in ("CreateKey", "AssumeRole", "PutRolePolicy"):
        loads = [(server, HttpLoad(server.address, requests.of(operation).__next__)) for server, requests in servers]
        rounds = [[server.measure(load, 0.15) for server, load in loads] for _ in range(ROUNDS // 12)]
        rate = median(now.per_s / then.per_s for then, now in rounds)
        cpu_time = median(now.processor_us / then.processor_us for then, now in rounds)
        print(f"\nA lone {operation} against {COMMIT}: {1 / rate:.2f} of the latency, {cpu_time:.2f} of the CPU time")
        assert rate >= RATE_MIN


def chained_session(node: Region, name: str) -> Credentials:
    """Returns a session that a user has reached through another role, so that its records have two earlier callers."""
    endpoints = read_endpoints(node.endpoints_file)
    with SyncKeyClient(endpoints) as root:
        arn = root.iam.create_user(user_name=name).user.arn
        key = root.iam.create_access_key(user_name=name).access_key
        caller = Credentials(key.access_key_id, key.secret_access_key)
        for role in (f"{name}-hop", name):
            arn = root.iam.create_role(role_name=role, assume_role_policy_document=trust_policy({"AWS": arn})).role.arn
            with SyncKeyClient(replace(endpoints, credentials=caller)) as client:
                session = client.sts.assume_role(role_arn=arn, role_session_name="load").credentials
            caller = Credentials(session.access_key_id, session.secret_access_key)
        root.iam.put_role_policy(role_name=name, policy_name="own", policy_document=policy(allow("kms:Encrypt")))
    return caller


@pytest.mark.timeout(120 + ROUNDS)
@pytest.mark.parametrize(("api", "connections"), [("aws", 16), ("native", 64)])
def test_the_rate_of_a_session_is_as_before(nodes_beside: list[Region], api: str, connections: int) -> None:
    with ExitStack() as stack:
        loads = [
            ClosedLoop(node, "Encrypt", api, connections, stack, caller=chained_session(node, api))
            for node in nodes_beside
        ]
        ratios = compare(*loads, rounds=ROUNDS)
    print(f"\nA session's Encrypt, {api} API, against {COMMIT}: {ratios}")
    assert ratios.rate >= RATE_MIN
