"""Measures the cost of detecting damage with 100,000 keys: at start-up, in a verification and in a rewrite."""

import multiprocessing
import os
import re
import signal
import time
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from itertools import cycle

import pytest
import trio
from cryptography.hazmat.primitives.asymmetric.padding import MGF1, OAEP
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import load_der_public_key

from keycluster import KeyClient
from tests.support.region import upgrade_region
from tests.support.region.encrypt_probe import start_probe
from tests.support.region.upgrade_region import HERE, Release, UpgradeRegion
from tests.support.waiting import until

pytestmark = pytest.mark.skipif(not os.environ.get("KEYCLUSTER_MEASURE"), reason="a measurement: KEYCLUSTER_MEASURE=1")
KEYS = int(os.environ.get("KEYCLUSTER_KEYS", "100000"))
WAIT_S_MAX = 600
SETTLE_S = 45  # Nodes that have just joined are still busy, which would raise the idle p99.


@pytest.fixture
def region(tmp_path, monkeypatch):
    monkeypatch.setattr(upgrade_region, "WAIT_S_MAX", WAIT_S_MAX)
    monkeypatch.setattr(UpgradeRegion, "node_script", HERE / "upkeep_on_signal.py")
    region = UpgradeRegion(tmp_path)
    region.settings = "[serve]\nprocesses = 1\n"
    yield region
    region.end()


async def create_keys(client, count):
    numbers, keys = iter(range(count)), []

    async def create():
        keys.extend([(await client.create_key(timeout=120)).key_metadata.key_id for _ in numbers])

    async with trio.open_nursery() as nursery:
        for _ in range(128):
            nursery.start_soon(create)
    return keys


async def fill(region):
    """Creates the keys on one node, and restarts it."""
    await region.found(Release.TODAYS, "a1")
    async with region.client() as client:
        account = (await client.sts.get_caller_identity()).account
        await client.set_account_quota(account=account, keys_max=KEYS + 10_000)
        keys = await create_keys(client, KEYS)
        await client.deliver_audit_records(timeout=WAIT_S_MAX)
    region.stop("a1")
    began = time.perf_counter()
    region.start("a1", Release.TODAYS)
    await region.until_serves("a1")
    print(f"{KEYS:,} keys: starts in {time.perf_counter() - began:.1f} s")
    return keys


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
async def test_the_cost_of_detecting_damage(region):
    keys = await fill(region)
    for name in ("b1", "c1"):
        token = region.token(Release.TODAYS, name)
        region.configure(name)
        await region.join(name, Release.TODAYS, token)
    await trio.sleep(SETTLE_S)
    slowdown = await verification_slowdown(region)
    await rewrite_under_load(region, keys[0])
    assert slowdown <= 3
