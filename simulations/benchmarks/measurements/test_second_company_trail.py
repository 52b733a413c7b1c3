"""Measures the trail of many accounts on real nodes: its objects and requests, delivery lag, memory, and merging.

The *second company* has 1,000 accounts of 20 keys. A platform's role uses them through grants, with 200 calls a second
in all, so each call is in two accounts' trails. It has three nodes of four processes, and MinIO.
"""

import gzip
import json
import os
import time
from collections import Counter
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from datetime import datetime
from random import Random
from statistics import quantiles

import psutil
import pytest
import trio

from keycluster import Credentials, KeyClient, read_endpoints
from keycluster.client.errors import NodesUnreachable
from keycluster.cluster.environment import Bucket
from keycluster.node.common.system.environment import open_bucket
from keycluster.node.kms.audit.lookup_messages import MergeTask
from keycluster.trail.lookup.merge_process import merge
from keycluster.trail.reading.buckets import BucketSource, event_loop
from tests.support.identity_machine import trust_policy
from tests.support.integrations.minio import minio_server, use_variables
from tests.support.policy_region import allow, policy
from tests.support.region.archived_region import ArchivedRegion
from tests.support.region.callers import ROOT
from tests.support.region.mixed_clients import CALL_ERRORS, error_code

SECONDS = int(os.environ.get("SECOND_COMPANY_SECONDS", "0"))
"""A multiple of the delivery interval, so that each node delivers equally often."""
ACCOUNTS = int(os.environ.get("SECOND_COMPANY_ACCOUNTS", "1000"))
KEYS, CALLS_PER_S, NODES, PROCESSES = 20, 200, ("n1", "n2", "n3"), 4
CLIENTS = 24
"""Each has its own connection to each node, so that all processes get calls."""
LOGINS_MAX = 20
DAY_S, OBJECTS_A_DAY_MAX, FILES_SAMPLED = 86_400, 1_000_000, 500
HOURLY_OBJECTS, MERGED_OBJECTS = 2, 7
"""An account's digest and signature, and its five interim summaries, day summary and mark. No short run has a day's."""

pytestmark = [
    pytest.mark.skipif(not SECONDS, reason="a measurement: SECOND_COMPANY_SECONDS=1200"),
    pytest.mark.timeout(SECONDS + 1_800),
]


class SecondCompanyRegion(ArchivedRegion):
    def prepare(self, name):
        self.configure(name, az=f"room-{name}", processes=PROCESSES, settings=self._settings)


async def connect(stack, endpoints, timeout=120):
    """Repeats a login that times out, as it does on a busy machine."""
    for _ in range(LOGINS_MAX - 1):
        with suppress(NodesUnreachable):
            return await stack.enter_async_context(KeyClient(endpoints, timeout=timeout))
    return await stack.enter_async_context(KeyClient(endpoints, timeout=timeout))


async def create_company(endpoints):
    """Returns the credentials of the platform's role, and the customers' keys."""
    keys, numbers = [], iter(range(ACCOUNTS))

    async def create_accounts():
        for number in numbers:
            new = await operator.create_account(name=f"customer-{number}")
            root = Credentials(new.access_key_id, new.secret_access_key)
            async with AsyncExitStack() as stack:
                customer = await connect(stack, replace(endpoints, credentials=root))
                for _ in range(KEYS):
                    keys.append(arn := (await customer.create_key()).key_metadata.arn)
                    await customer.create_grant(key_id=arn, grantee_principal=role, operations=["GenerateDataKey"])

    async with KeyClient(endpoints, timeout=120) as operator:
        trust = trust_policy({"AWS": ROOT})
        role = (await operator.iam.create_role(role_name="platform", assume_role_policy_document=trust)).role.arn
        await operator.iam.put_role_policy(
            role_name="platform", policy_name="own", policy_document=policy(allow("kms:*"))
        )
        await operator.iam.create_user(user_name="agent")
        await operator.iam.put_user_policy(user_name="agent", policy_name="own", policy_document=policy(allow("sts:*")))
        agent = (await operator.iam.create_access_key(user_name="agent")).access_key
        async with trio.open_nursery() as nursery:
            for _ in range(64):
                nursery.start_soon(create_accounts)
    as_agent = replace(endpoints, credentials=Credentials(agent.access_key_id, agent.secret_access_key))
    async with KeyClient(as_agent) as client:
        issued = (await client.sts.assume_role(role_arn=role, role_session_name="pod")).credentials
    return Credentials(issued.access_key_id, issued.secret_access_key), keys


async def deliver(region):
    """Has all nodes deliver now, which also begins their next interval."""

    async def at(node):
        while not (await operator.at(node).deliver_audit_records()).is_delivered:
            pass

    async with region.client() as operator, trio.open_nursery() as nursery:
        for node in NODES:
            nursery.start_soon(at, node)


async def make_calls(endpoints, keys, seconds):
    """Calls at a fixed rate, spread evenly over keys and nodes. Returns the outcomes."""
    outcomes, draw, active = Counter(), Random(0), trio.Semaphore(500)

    async def call(client, key):
        try:
            await client.generate_data_key(key_id=key, key_spec="AES_256", encryption_context={"row": key[-8:]})
            outcomes["calls"] += 1
        except CALL_ERRORS as error:
            outcomes[error_code(error)] += 1
        finally:
            active.release()

    async with AsyncExitStack() as stack:
        clients = [await connect(stack, endpoints, timeout=30) for _ in range(CLIENTS)]
        targets, began = [client.at(node) for client in clients for node in NODES], trio.current_time()
        async with trio.open_nursery() as nursery:
            for number in range(seconds * CALLS_PER_S):
                if number % 10 == 0:
                    await trio.sleep_until(began + number / CALLS_PER_S)
                if trio.current_time() > began + seconds:
                    break
                await active.acquire()
                nursery.start_soon(call, draw.choice(targets), draw.choice(keys))
    return outcomes


async def watch_memory(region, peaks):
    """Notes each node's peak of proportional memory, with all its processes and helpers."""
    while True:
        for node in NODES:
            with suppress(psutil.Error):
                main = psutil.Process(region.pid(node))
                total = sum(one.memory_full_info().pss for one in (main, *main.children(recursive=True)))
                peaks[node] = max(peaks[node], total >> 20)
        await trio.sleep(3)


def stored(minio):
    pages = minio.s3.get_paginator("list_objects_v2").paginate(Bucket="trail")
    return {found["Key"]: found["LastModified"] for page in pages for found in page.get("Contents", [])}


def lags(minio, files):
    """Yields the seconds from a call to the arrival of its record, for a sample of the files."""
    for name in Random(0).sample(sorted(files), min(FILES_SAMPLED, len(files))):
        content = gzip.decompress(minio.s3.get_object(Bucket="trail", Key=name)["Body"].read())
        for record in json.loads(content)["Records"]:
            # A node that isn't serving may not know the time.
            if record["eventName"] == "GenerateDataKey" and not record["eventTime"].startswith("1970"):
                yield (files[name] - datetime.fromisoformat(record["eventTime"])).total_seconds()


def time_merge(region_name):
    """Returns the wall and CPU seconds of merging today, in this process."""
    wall, cpu, task = (
        time.monotonic(),
        time.process_time(),
        MergeTask(region_name, b"", int(time.time()) // DAY_S, 24, 1 << 30),
    )
    with event_loop() as loop:
        assert not any(step.failure for step in merge(task, BucketSource(open_bucket(Bucket("trail", "kms")), loop)))
    return time.monotonic() - wall, time.process_time() - cpu


async def test_the_trail_of_the_second_company(tmp_path, monkeypatch):
    settings, peaks = '[audit]\nobjects = "s3://trail/kms"\n', Counter()
    with minio_server(tmp_path, "trail") as minio:
        use_variables(monkeypatch, minio.variables)
        with SecondCompanyRegion(tmp_path / "region", None, settings=settings) as region:
            await region.found()
            await region.grow(*NODES[1:])
            endpoints, began = read_endpoints(region.endpoints), time.monotonic()
            role, keys = await create_company(endpoints)
            print(f"\nset-up: {time.monotonic() - began:.0f} s", flush=True)
            await deliver(region)
            before, requests = stored(minio), minio.requests("trail")
            await deliver(region)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(watch_memory, region, peaks)
                outcomes = await make_calls(replace(endpoints, credentials=role), keys, SECONDS)
                await deliver(region)  # The last delivery is due now.
                nursery.cancel_scope.cancel()
            requests, after = minio.requests("trail") - requests, stored(minio)
            print(f"{dict(outcomes)}: {outcomes['calls'] / SECONDS:.1f} a second; peak MiB: {dict(peaks)}")

        new = {name: moment for name, moment in after.items() if name not in before}
        kinds = Counter(name.split("/")[3] for name in new if name.count("/") > 3)
        files = {name: moment for name, moment in new.items() if "/CloudTrail/" in name}
        print(f"new objects: {dict(kinds)}; requests, with the nodes' check of the last seven days: {requests:,}")
        other_objects = (24 * HOURLY_OBJECTS + MERGED_OBJECTS) * ACCOUNTS
        objects = (kinds["CloudTrail"] + kinds["files-1"]) * DAY_S / SECONDS + other_objects
        # Nodes list the last seven days once a day and after their start, so this run's requests can't be scaled.
        print(f"a day: {objects:,.0f} objects")
        lag = sorted(lags(minio, files))
        print(f"lag: median {lag[len(lag) // 2]:.0f} s, p99 {quantiles(lag, n=100)[-1]:.0f} s, most {lag[-1]:.0f} s")
        wall, cpu = await trio.to_thread.run_sync(time_merge, endpoints.region)
        count = sum("/CloudTrail/" in name for name in after)
        print(f"merging {count:,} files: {wall:.0f} s, {cpu:.0f} s of CPU time", flush=True)
    assert outcomes["calls"] >= 0.99 * SECONDS * CALLS_PER_S
    assert objects <= OBJECTS_A_DAY_MAX
