"""Measures the cost of detecting damage with 100,000 keys: on reads and writes, in a verification and in a rewrite."""

import json
import multiprocessing
import os
import re
import shutil
import signal
import time
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from functools import cache, partial
from itertools import cycle
from types import SimpleNamespace

import pytest
import trio
from cryptography.hazmat.primitives.asymmetric.padding import MGF1, OAEP
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import load_der_public_key

from keycluster import KeyClient
from keycluster.simulations.benchmarks.ready_made import native_unit
from tests.support.region import upgrade_region
from tests.support.region.encrypt_probe import start_probe
from tests.support.region.rate_comparison import ClosedLoop, compare
from tests.support.region.upgrade_region import HERE, Release, UpgradeRegion, free_port
from tests.support.waiting import until

pytestmark = pytest.mark.skipif(not os.environ.get("KEYCLUSTER_MEASURE"), reason="a measurement: KEYCLUSTER_MEASURE=1")
KEYS = int(os.environ.get("KEYCLUSTER_KEYS", "100000"))
WAIT_S_MAX = 600
SETTLE_S = 45  # Nodes that have just joined are still busy, which would raise the idle p99.


@pytest.fixture
def regions(tmp_path, monkeypatch):
    monkeypatch.setattr(upgrade_region, "WAIT_S_MAX", WAIT_S_MAX)
    monkeypatch.setattr(UpgradeRegion, "node_script", HERE / "upkeep_on_signal.py")
    both = UpgradeRegion(tmp_path / "earlier"), UpgradeRegion(tmp_path / "today")
    for region in both:
        region.settings = "[serve]\nprocesses = 1\n"
    yield both
    for region in both:
        region.end()


async def create_keys(client, count):
    numbers, keys = iter(range(count)), []

    async def create():
        keys.extend([(await client.create_key(timeout=120)).key_metadata.key_id for _ in numbers])

    async with trio.open_nursery() as nursery:
        for _ in range(128):
            nursery.start_soon(create)
    return keys


async def fill_both(earlier, today):
    """Creates the keys with release 0.4.0, and starts a copy of that node with this checkout."""
    earlier.folder.mkdir()
    await earlier.found(Release.FOURTH, "a1")
    async with earlier.client() as client:
        account = (await client.sts.get_caller_identity()).account
        await client.set_account_quota(account=account, keys_max=KEYS + 10_000)
        keys = await create_keys(client, KEYS)
        await client.deliver_audit_records(timeout=WAIT_S_MAX)
    earlier.stop("a1")
    shutil.copytree(earlier.folder, today.folder)
    other_port = cache(lambda _port: str(free_port()))
    for file in (today.endpoints, today.folder / "a1/node.toml"):
        file.write_text(re.sub(r'(?<=\d:)\d+(?=")', lambda port: other_port(port[0]), file.read_text()))
    for region, release in ((earlier, Release.FOURTH), (today, Release.TODAYS)):
        began = time.perf_counter()
        region.start("a1", release)
        await region.until_serves("a1")
        print(f"{region.folder.name}: starts in {time.perf_counter() - began:.1f} s")
    return keys


def encrypt_rates(regions, keys):
    """Returns the ratio of the rates with one cached key, and with each key's first use."""
    with ExitStack() as stack:
        loads = [ClosedLoop(as_dev_region(region), "Encrypt", "native", 64, stack) for region in regions]
        cached = compare(*loads, rounds=240)
        for load in loads:
            load.requests = cycle([native_unit("Encrypt", key) for key in keys[:40_000]])
        return cached, compare(*loads, rounds=120)


def as_dev_region(region):
    content = json.loads(region.endpoints.read_text())
    node = content["regions"]["on-prem-1"]["nodes"][0] | {"pid": region.runs["a1"][-1].process.pid}
    return SimpleNamespace(endpoints_file=region.endpoints, endpoints=lambda: content, first_node=lambda: node)


async def create_key_rate(earlier, today):
    async with earlier.client() as old, today.client() as new:
        seconds = {old: 0, new: 0}
        for client in (old, new, new, old) * 8:
            began = time.perf_counter()
            await create_keys(client, 256)
            seconds[client] += time.perf_counter() - began
    return seconds[old] / seconds[new]


async def daily_work(region, name, event, count):
    """Starts the node's daily work, and returns the seconds of the first `count` log lines about the event."""
    run = region.runs[name][-1]
    find = partial(re.compile(rf"{event}.*seconds\W+([\d.]+)").findall, pos=len(run.text))
    run.process.send_signal(signal.SIGUSR1)
    await until(lambda: len(find(run.text)) >= count, seconds_max=WAIT_S_MAX, every=0.2)
    return find(run.text)


async def delete_key_material(client):
    key_id = (await client.create_key(origin="EXTERNAL")).key_metadata.key_id
    wrapping = await client.get_parameters_for_import(
        key_id=key_id, wrapping_algorithm="RSAES_OAEP_SHA_256", wrapping_key_spec="RSA_2048"
    )
    await client.import_key_material(
        key_id=key_id,
        import_token=wrapping.import_token,
        encrypted_key_material=load_der_public_key(wrapping.public_key).encrypt(
            os.urandom(32), OAEP(MGF1(SHA256()), SHA256(), None)
        ),
        expiration_model="KEY_MATERIAL_DOES_NOT_EXPIRE",
    )
    await client.delete_imported_key_material(key_id=key_id)


async def verification_slowdown(region):
    """Verifies the leader, and returns the ratio of Encrypt's p99 there. Fails if any node loses its lease."""
    term, stop = await region.lead("a1"), region.folder / "stop"

    async def watch_leases(client):
        for name in cycle(region.runs):
            status = await client.at(name).node_status()
            assert (status.serving, status.term) == (True, term)
            await trio.sleep(0.1)

    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        async with region.client() as client, trio.open_nursery() as nursery:
            nursery.start_soon(watch_leases, client)
            idle = await trio.to_thread.run_sync(start_probe(pool, region.endpoints, "a1", 20).result)
            probing = start_probe(pool, region.endpoints, "a1", WAIT_S_MAX, stop_file=stop)
            try:
                [seconds] = await daily_work(region, "a1", "stores verified", 1)
            finally:
                stop.touch()
            nursery.cancel_scope.cancel()
    print(f"verification: {seconds} s; p99 {probing.result() * 1e3:.1f} ms, idle {idle * 1e3:.1f} ms")
    return probing.result() / idle


async def rewrite_under_load(region, key_id):
    """Rewrites the leader's stores. Any call that fails, with the client's defaults, fails the measurement."""
    latencies = {"Encrypt": [], "CreateKey": []}

    async def keep_calling(name, call):
        while True:
            began = time.perf_counter()
            await call()
            latencies[name].append(time.perf_counter() - began)
            await trio.sleep(0.1)

    async with KeyClient.from_endpoints(region.endpoints) as client, trio.open_nursery() as nursery:
        await delete_key_material(client)
        for _ in range(3):
            nursery.start_soon(keep_calling, "Encrypt", partial(client.encrypt, key_id=key_id, plaintext=b"x"))
            nursery.start_soon(keep_calling, "CreateKey", client.create_key)
        state, log = await daily_work(region, "a1", "store rewritten", 2)
        await region.until_serves("a1")
        await trio.sleep(10)
        nursery.cancel_scope.cancel()
    size = (region.folder / "a1/data/state/state.db").stat().st_size
    print(f"rewrite: {state} s for the state of {size >> 20} MiB, {log} s for the log")
    print(*(f"slowest of {len(times):,} {name}: {max(times):.2f} s" for name, times in latencies.items()), sep="; ")


@pytest.mark.timeout(3_600)
async def test_the_cost_of_detecting_damage(regions):
    earlier, today = regions
    keys = await fill_both(earlier, today)
    cached, uncached = await trio.to_thread.run_sync(encrypt_rates, regions, keys)
    print(f"{KEYS:,} keys, against 0.4.0. Encrypt: {cached}; with cache misses: {uncached}")
    print(f"CreateKey: {await create_key_rate(earlier, today):.2f} of the rate")
    earlier.kill("a1")
    async with today.client() as client:
        await client.deliver_audit_records(timeout=WAIT_S_MAX)
    for name in ("b1", "c1"):
        token = today.token(Release.TODAYS, name)
        today.configure(name)
        await today.join(name, Release.TODAYS, token)
    await trio.sleep(SETTLE_S)
    slowdown = await verification_slowdown(today)
    await rewrite_under_load(today, keys[0])
    assert cached.rate >= 0.95
    assert slowdown <= 3
