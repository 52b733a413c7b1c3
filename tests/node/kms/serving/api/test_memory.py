"""Completed and rejected requests are freed without waiting for the garbage collector."""

import gc
import tracemalloc
from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from trio.testing import wait_all_tasks_blocked

from keycluster.cluster.wire.operations import EncryptResponse
from tests.support.node.kms.serving.api.region import ServingRegion

REQUESTS = 100
REQUEST_BYTES = 100_000


@contextmanager
def memory_stays_flat() -> Iterator[None]:
    """Asserts that less than a tenth of the data sent inside the block stays in memory."""
    gc.collect()
    gc.disable()
    tracemalloc.start()
    try:
        before, _ = tracemalloc.get_traced_memory()
        yield
        after, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
        gc.enable()
    assert after - before < REQUESTS * REQUEST_BYTES / 10


@pytest.mark.slow
@pytest.mark.parametrize(
    ("operation", "request_members"),
    [
        ("Encrypt", {"Plaintext": bytes(REQUEST_BYTES)}),  # Refused as it is decoded,
        ("Encrypt", {"KeyId": "none", "Plaintext": b"x", "NoSuchMember": bytes(REQUEST_BYTES)}),  # by its handler,
        ("NoSuchOperation", {"Plaintext": bytes(REQUEST_BYTES)}),  # because nobody knows it,
        ("DescribeKey", {"KeyId": "none", "NoSuchMember": bytes(REQUEST_BYTES)}),  # and in a task of its own.
    ],
)
async def test_refused_request_leaves_nothing_in_memory(operation: str, request_members: dict[str, object]) -> None:
    """Contract 7: no request, accepted or rejected, makes a node's memory grow."""
    region = ServingRegion()
    async with region.native() as client:
        await client.fail(operation, request_members)
        with memory_stays_flat():
            for _ in range(REQUESTS):
                await client.fail(operation, request_members)


async def test_unfinished_body_goes_with_its_connection() -> None:
    """Anybody can send one, again and again."""
    region = ServingRegion()
    with memory_stays_flat():
        for _ in range(REQUESTS):
            async with region.connect(region.aws_server) as client:
                await client.send(b"POST / HTTP/1.1\r\nContent-Length: 200000\r\n\r\n" + bytes(REQUEST_BYTES))
                await wait_all_tasks_blocked()


@pytest.mark.slow
async def test_unfinished_frame_goes_with_its_connection() -> None:
    region = ServingRegion()
    with memory_stays_flat():
        for _ in range(REQUESTS):
            async with region.native() as client:
                await client.send((2 * REQUEST_BYTES).to_bytes(4, "big") + bytes(REQUEST_BYTES))
                await wait_all_tasks_blocked()


@pytest.mark.slow
@pytest.mark.parametrize("operation", ["Encrypt", "Decrypt", "GenerateDataKey", "ReEncrypt"])
async def test_answered_request_leaves_nothing_to_the_collector(operation: str) -> None:
    """The collector runs rarely, and plaintexts would stay in memory until then."""
    region = ServingRegion()
    key = region.add_key().key_id
    async with region.native() as client:
        plain = {"KeyId": key, "Plaintext": b"x"}
        blob = (await client.ask_for("Encrypt", plain, EncryptResponse)).ciphertext_blob
        request = {**plain, "CiphertextBlob": blob, "DestinationKeyId": key, "NumberOfBytes": 32}
        with memory_stays_flat():
            for _ in range(REQUESTS):
                assert not (await client.ask(operation, request)).failed
            assert gc.collect() < REQUESTS
