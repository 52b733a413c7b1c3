"""Three real nodes with default limits spool gigabytes while MinIO is stopped, and deliver them afterwards."""

import gzip
import itertools
import json
import os
import sys
import time
from collections import Counter
from pathlib import Path

import psutil
import pytest
import trio

from tests.support.integrations.minio import minio_server, use_variables
from tests.support.ports import free_address
from tests.support.region.archived_region import ArchivedRegion
from tests.support.region.mixed_clients import CALL_ERRORS, error_code
from tests.support.waiting import until

GIB = float(os.environ.get("OUTAGE_GIB", "0"))
"""The size that each node's spool reaches."""
NODES, CALLERS, STEPS, DIGEST_S = ("n1", "n2", "n3"), 16, 4, 20
CONTEXT = {"pad": "x" * 8_000}
"""Such a call's record is as large as eleven of a role's session."""
WAIT_S_MAX = 3_600
GROWTH_MIB_MAX = 30

pytestmark = [pytest.mark.skipif(not GIB, reason="a measurement: OUTAGE_GIB=4"), pytest.mark.timeout(2 * WAIT_S_MAX)]


class Calls:
    """Numbers the calls. A client repeats one whose response is late, and each attempt has a record, so a count of
    the records could hide a lost one."""

    def __init__(self):
        self.numbers, self.served, self.failures = itertools.count(), set(), Counter()

    async def encrypt(self, client, key):
        number = next(self.numbers)
        try:
            await client.encrypt(key_id=key, plaintext=b"x", encryption_context=CONTEXT | {"call": str(number)})
            self.served.add(number)
        except CALL_ERRORS as error:
            self.failures[error_code(error)] += 1

    def __str__(self):
        return f"{len(self.served):,} calls served, failures: {dict(self.failures)}"


async def spool(client, key, size, calls):
    """Encrypts at each node until its spool has this size."""

    async def call(node):
        while spooled[node] < size:
            await calls.encrypt(client.at(node), key)

    spooled = Counter()
    async with trio.open_nursery() as nursery:
        for node in NODES * CALLERS:
            nursery.start_soon(call, node)
        while any(spooled[node] < size for node in NODES):
            await trio.sleep(2)
            spooled.update({node: (await client.at(node).node_status()).audit_bytes - spooled[node] for node in NODES})


async def restart_s(region, client, node):
    began = time.monotonic()
    await trio.to_thread.run_sync(region.stop, node)
    region.start(node)
    await region.until_all_serve(client)
    return time.monotonic() - began


def encryptions_in(minio):
    """Returns the number of records of each call."""
    numbers = {}
    for name in minio.names("trail"):
        if "/CloudTrail/" in name:
            content = gzip.decompress(minio.s3.get_object(Bucket="trail", Key=name)["Body"].read())
            for record in json.loads(content)["Records"]:
                if record["eventName"] == "Encrypt" and not record.get("errorCode"):
                    numbers[record["eventID"]] = int(record["requestParameters"]["encryptionContext"]["call"])
    return Counter(numbers.values())


async def test_an_outage_of_the_bucket_stops_no_key(tmp_path: Path, monkeypatch):
    settings, calls = f'[audit]\nobjects = "s3://trail/kms"\ndigest_seconds = {DIGEST_S}\n', Calls()
    address = free_address()
    with ArchivedRegion(tmp_path / "region", "s3://trail/archive", settings=settings) as region:
        with minio_server(tmp_path, "trail", address=address) as minio:
            use_variables(monkeypatch, minio.variables)
            await region.found()
            await region.grow(*NODES[1:])
            async with region.client() as client:
                key = (await client.create_key()).key_metadata.key_id
                await calls.encrypt(client, key)
                usual_s = await restart_s(region, client, NODES[-1])

        async with region.client() as client:
            memory = []
            for step in range(1, STEPS + 1):
                await spool(client, key, GIB * 2**30 * step / STEPS, calls)
                memory.append(max(psutil.Process(region.pid(node)).memory_info().rss >> 20 for node in NODES))
                print(f"\n{GIB * step / STEPS:.2f} GiB each: {calls}, at most {memory[-1]} MiB", flush=True)
            print(f"a restart: {await restart_s(region, client, NODES[-1]):.1f} s; before the outage: {usual_s:.1f} s")
            await client.at(NODES[-1]).generate_data_key(key_id=key, key_spec="AES_256")

            async def is_delivered():
                await trio.sleep(2)
                return max([(await client.at(node).node_status()).audit_bytes for node in NODES]) < 32 << 20

            with minio_server(tmp_path, address=address) as minio:
                began = time.monotonic()
                await until(is_delivered, seconds_max=WAIT_S_MAX)
                print(f"delivered {time.monotonic() - began:.0f} s after the store's start", flush=True)
                for node in NODES:
                    assert (await client.at(node).deliver_audit_records()).is_delivered
                await trio.sleep(3 * DIGEST_S)
                verify = [sys.executable, "-m", "keycluster", "audit", "verify", "s3://trail/kms"]
                verified = await trio.run_process(verify, capture_stdout=True, check=False)
                print(verified.stdout.decode(), flush=True)
                recorded = encryptions_in(minio)
    print(f"calls with several attempts: {sum(records > 1 for records in recorded.values())}")
    assert not calls.failures
    assert len(calls.served.symmetric_difference(recorded)) == 0
    assert verified.returncode == 0
    assert memory[-1] - memory[0] <= GROWTH_MIB_MAX
