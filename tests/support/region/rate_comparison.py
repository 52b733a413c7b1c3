"""Compares the rates of two nodes, by loading them in short turns."""

import math
import selectors
import time
from contextlib import ExitStack
from itertools import repeat
from statistics import mean, stdev
from typing import NamedTuple

import msgspec

from keycluster import SyncKeyClient
from keycluster.client.credentials import Credentials
from keycluster.cluster.wire.operations import DecryptRequest, EncryptRequest, GenerateDataKeyRequest
from keycluster.node.kms.upkeep.identity.session_token import is_temporary, session_token
from keycluster.simulations.benchmarks.light import Connection, connect, count_frame_replies, count_http_responses
from keycluster.simulations.benchmarks.processes import Region, processor_seconds
from keycluster.simulations.benchmarks.ready_made import PLAINTEXT, aws_request, logged_in, native_frame

CALLS_A_ROUND = 256
"""A round is this short because a shared machine's speed can halve within half a second."""
BLOCKS = 20
STUDENT_T = 2.09  # For a 95 % confidence interval of the mean of 20 blocks.


def request_with_new_key(node: Region, operation: str) -> msgspec.Struct:
    with SyncKeyClient.from_endpoints(node.endpoints_file) as client:
        key = client.create_key().key_metadata.key_id
        blob = client.encrypt(key_id=key, plaintext=PLAINTEXT).ciphertext_blob
    return {
        "Encrypt": EncryptRequest(key_id=key, plaintext=PLAINTEXT),
        "Decrypt": DecryptRequest(ciphertext_blob=blob),
        "GenerateDataKey": GenerateDataKeyRequest(key_id=key, key_spec="AES_256"),
    }[operation]


class ClosedLoop:
    """Kept connections to one node, each with one request in flight during a round."""

    def __init__(
        self,
        node: Region,
        operation: str,
        api: str,
        connections: int,
        stack: ExitStack,
        *,
        caller: Credentials | None = None,
    ) -> None:
        """`caller` replaces the account's root."""
        request, endpoints = request_with_new_key(node, operation), node.endpoints()
        address, self._pid = node.first_node()[api].removeprefix("http://"), node.first_node()["pid"]
        secrets = endpoints["access_key_id"], endpoints["secret_access_key"]
        if caller is not None:
            secrets = caller.access_key_id, caller.secret_access_key
        if api == "aws":
            token = session_token(secrets[1].encode()) if is_temporary(secrets[0]) else ""
            unit = aws_request(address, operation, msgspec.json.encode(request), Credentials(*secrets), token=token)
            count, sockets = count_http_responses, [connect(address, tls=False) for _ in range(connections)]
        else:
            unit = native_frame(operation, request)
            count, sockets = count_frame_replies, [logged_in(address, *secrets) for _ in range(connections)]
        self.requests = repeat(unit)
        self._connections = [Connection(stack.enter_context(one), count) for one in sockets]
        self._selector = stack.enter_context(selectors.DefaultSelector())
        for connection in self._connections:
            self._selector.register(connection.socket, selectors.EVENT_READ, connection)

    def a_round(self) -> tuple[float, float]:
        """Returns the seconds that `CALLS_A_ROUND` calls take, and the node's CPU time for them."""
        began, used = time.perf_counter(), processor_seconds(self._pid)
        for connection in self._connections:
            connection.send(next(self.requests))
        unsent, unanswered = CALLS_A_ROUND - len(self._connections), CALLS_A_ROUND
        while unanswered:
            ready = self._selector.select(timeout=10)
            assert ready, "the node doesn't respond"
            for key, _ in ready:
                if key.data.receive():
                    unanswered -= 1
                    if unsent:
                        unsent -= 1
                        key.data.send(next(self.requests))
        return time.perf_counter() - began, processor_seconds(self._pid) - used


def a_block(earlier: ClosedLoop, today: ClosedLoop, rounds: int) -> tuple[float, ...]:
    """Returns the logarithms of today's total time and CPU time over the earlier commit's."""
    taken: dict[ClosedLoop, list[tuple[float, float]]] = {earlier: [], today: []}
    for number in range(rounds):
        for load in (earlier, today) if number % 2 else (today, earlier):
            taken[load].append(load.a_round())
    before, now = (map(sum, zip(*rounds, strict=True)) for rounds in taken.values())
    return tuple(math.log(new / old) for old, new in zip(before, now, strict=True))


class Ratios(NamedTuple):
    rate: float
    error: float
    cpu_time: float

    def __str__(self) -> str:
        return f"{self.rate:.3f} ± {self.error:.3f} of the rate, {self.cpu_time:.3f} of the CPU time"


def compare(earlier: ClosedLoop, today: ClosedLoop, *, rounds: int) -> Ratios:
    times, cpu_times = zip(*(a_block(earlier, today, rounds // BLOCKS) for _ in range(BLOCKS)), strict=True)
    rate = math.exp(-mean(times))
    return Ratios(rate, rate * STUDENT_T * stdev(times) / math.sqrt(BLOCKS), math.exp(mean(cpu_times)))
