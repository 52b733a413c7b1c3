"""Measures the data plane at this checkout and at an earlier commit in turns, to show the effect of a change."""

import os
from collections.abc import Iterator
from contextlib import ExitStack, chdir
from pathlib import Path
from statistics import median
from unittest.mock import patch

import msgspec
import pytest

from keycluster import SyncKeyClient
from keycluster.client.endpoints import Credentials
from keycluster.cluster.wire.operations import DecryptRequest, EncryptRequest, GenerateDataKeyRequest
from keycluster.simulations.benchmarks.light import Load, connect, count_frame_replies, count_http_responses, drive
from keycluster.simulations.benchmarks.processes import Region, processor_seconds, region
from keycluster.simulations.benchmarks.ready_made import PLAINTEXT, aws_request, logged_in, native_frame
from tests.support.released import unpack

COMMIT = os.environ.get("KEYCLUSTER_BESIDE")
pytestmark = pytest.mark.skipif(not COMMIT, reason="a measurement: KEYCLUSTER_BESIDE=COMMIT")
ROUNDS = 40
SECONDS = 0.35
"""The duration of one measurement. It is short, because a shared machine's speed changes within seconds."""
RATE_MIN = 0.97


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Region]]:
    """Starts two single-process nodes: one from the earlier commit (not compiled), and one from this checkout."""
    folder: Path = tmp_path_factory.mktemp("beside")
    unpack(COMMIT, folder / "source")
    with ExitStack() as stack:
        with chdir(folder / "source"), patch.dict(os.environ, PYTHONPATH=str(folder / "source")):
            earlier = stack.enter_context(region(folder / "earlier", nodes=1))
        yield [earlier, stack.enter_context(region(folder / "today", nodes=1))]


def request_with_new_key(node: Region, operation: str) -> msgspec.Struct:
    with SyncKeyClient.from_endpoints(node.endpoints_file) as client:
        key = client.create_key().key_metadata.key_id
        blob = client.encrypt(key_id=key, plaintext=PLAINTEXT).ciphertext_blob
    return {
        "Encrypt": EncryptRequest(key_id=key, plaintext=PLAINTEXT),
        "Decrypt": DecryptRequest(ciphertext_blob=blob),
        "GenerateDataKey": GenerateDataKeyRequest(key_id=key, key_spec="AES_256"),
    }[operation]


def a_round(node: Region, operation: str, request: msgspec.Struct, api: str, connections: int) -> tuple[float, float]:
    """Returns the calls per second, and the node's CPU time per call."""
    address, pid, endpoints = node.first_node()[api].removeprefix("http://"), node.first_node()["pid"], node.endpoints()
    secrets = endpoints["access_key_id"], endpoints["secret_access_key"]
    if api == "aws":
        unit = aws_request(address, operation, msgspec.json.encode(request), Credentials(*secrets))
        count, sockets = count_http_responses, [connect(address, tls=False) for _ in range(connections)]
    else:
        unit = native_frame(operation, request)
        count, sockets = count_frame_replies, [logged_in(address, *secrets) for _ in range(connections)]
    used = processor_seconds(pid)
    rate = drive(Load(unit, count, in_flight=1, seconds=SECONDS, warm_up_seconds=0), sockets)
    used = processor_seconds(pid) - used
    for one in sockets:
        one.close()
    return rate, used / SECONDS / rate


@pytest.mark.timeout(600)
@pytest.mark.parametrize("operation", ["Encrypt", "Decrypt", "GenerateDataKey"])
@pytest.mark.parametrize(("api", "connections"), [("aws", 16), ("native", 64)])
def test_the_rate_is_as_before(nodes: list[Region], operation: str, api: str, connections: int) -> None:
    loads = [(node, operation, request_with_new_key(node, operation)) for node in nodes]
    rounds = [[a_round(*load, api, connections) for load in loads] for _ in range(ROUNDS)]
    rate, used = (median(today[figure] / earlier[figure] for earlier, today in rounds) for figure in (0, 1))
    print(f"\n{operation}, {api} API, against {COMMIT}: {rate:.3f} of the rate, {used:.3f} of the CPU time")
    assert rate >= RATE_MIN
