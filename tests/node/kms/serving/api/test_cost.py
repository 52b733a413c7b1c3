"""The cost of an Encrypt for a whole node, counted in function calls, which don't depend on the machine."""

import socket
import sys
from collections import Counter
from pathlib import Path
from types import FrameType

import pytest
import trio

from keycluster.simulations.benchmarks.light import READ_BYTES, connect, count_frame_replies, count_http_responses
from keycluster.simulations.benchmarks.ready_made import aws_unit, logged_in, native_unit
from tests.support.node.kms.region_in_process import ACCESS_KEY, UNTIL_S, region_in_process

REQUESTS = 50
CALLS_MAX = {"aws": 170, "native": 135}
"""Limits on calls of the product's functions for one request with its own sync, 10% above the actual count."""


@pytest.mark.slow
@pytest.mark.parametrize("api", CALLS_MAX)
async def test_encrypt_takes_few_calls(tmp_path: Path, api: str) -> None:
    """From one encryption to the next. The cheapest such time counts: others meet a heartbeat."""
    calls: list[Counter[str]] = [Counter()]

    def note(frame: FrameType, event: str, _: object) -> None:
        if event == "call" and frame.f_globals.get("__name__", "").startswith("keycluster."):
            if frame.f_code.co_qualname == "BlobKey.encrypt":
                calls.append(Counter())
            calls[-1][frame.f_code.co_qualname] += 1

    def ask(connection: socket.socket, request: bytes, count_answers) -> None:
        with connection:
            connection.settimeout(UNTIL_S)
            for _ in range(REQUESTS):
                connection.sendall(request)
                answer = bytearray()
                while not count_answers(answer.copy()):
                    answer += connection.recv(READ_BYTES) or pytest.fail("the node has hung up")
                assert b"CiphertextBlob" in answer

    async with region_in_process(tmp_path) as region:
        await region.found("n0")
        key, address = await region.create_key("n0"), getattr(region.config("n0"), api).listen
        secrets = ACCESS_KEY.access_key_id, ACCESS_KEY.secret
        if api == "aws":
            load = connect(address, tls=False), aws_unit(address, key, *secrets), count_http_responses
        else:
            connection = await trio.to_thread.run_sync(logged_in, address, *secrets)
            load = connection, native_unit("Encrypt", key), count_frame_replies
        sys.setprofile(note)
        try:
            await trio.to_thread.run_sync(ask, *load)
        finally:
            sys.setprofile(None)
    assert len(calls) == 1 + REQUESTS
    cheapest = min(calls[1:-1], key=Counter.total)
    assert cheapest.total() <= CALLS_MAX[api], cheapest
