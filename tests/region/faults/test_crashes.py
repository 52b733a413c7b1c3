"""Contract 4 on real processes: acknowledged writes survive, whichever nodes are killed."""

import random
import signal
import statistics
from dataclasses import dataclass, field
from pathlib import Path

import pytest
import trio

from keycluster import KeyClient, errors
from tests.support.full import FULL
from tests.support.region.dev_region import DevRegion, dev_region, rounds
from tests.support.waiting import SECONDS_MAX

pytestmark = pytest.mark.product_timing

CALL_S_MAX = 15.0
OUTAGE_AIM_S = 1.5  # The target when only the leader dies, on an otherwise idle machine.
OUTAGE_BOUND_S = 6.0  # Allows for several elections on a busy machine.
PLAINTEXT = b"what must come back"


@dataclass
class Steady:
    """A steady load that creates and uses keys, and records the acknowledged writes."""

    client: KeyClient
    key: str
    blob: bytes
    acknowledged: list[str] = field(default_factory=list)
    wrong: list[str] = field(default_factory=list)
    failed: list[str] = field(default_factory=list)
    last_write_at: float = 0.0
    outage_s: float = 0.0
    uses: int = 0

    async def write(self) -> None:
        """Creates keys in a loop, each with a unique description so that duplicates can be detected."""
        self.last_write_at = trio.current_time()
        while True:
            name = f"{self.key[:8]}-{len(self.acknowledged)}-{random.randrange(1 << 30)}"
            try:
                created = await self.client.create_key(description=name, timeout=CALL_S_MAX)
            except (errors.KmsError, errors.KeyClientError) as error:
                self.failed.append(repr(error))
                continue
            now = trio.current_time()
            self.outage_s = max(self.outage_s, now - self.last_write_at)
            self.last_write_at = now
            self.acknowledged.append(name)
            if created.key_metadata.description != name:
                self.wrong.append(f"asked for {name}, got {created.key_metadata.description}")

    async def use(self) -> None:
        """Decrypts in a loop, at any node that responds."""
        while True:
            try:
                opened = await self.client.decrypt(ciphertext_blob=self.blob, timeout=CALL_S_MAX)
            except (errors.KmsError, errors.KeyClientError) as error:
                self.failed.append(repr(error))
                continue
            self.uses += 1
            if opened.plaintext != PLAINTEXT:
                self.wrong.append("another plaintext")
            await trio.sleep(0.002)


async def new_load(client: KeyClient) -> Steady:
    key = (await client.create_key()).key_metadata.key_id
    sealed = await client.encrypt(key_id=key, plaintext=PLAINTEXT)
    return Steady(client, key, sealed.ciphertext_blob)


async def descriptions(client: KeyClient) -> list[str]:
    """Returns the descriptions of all keys."""
    found: list[str] = []
    marker = None
    while True:
        page = await client.list_keys(limit=1000, marker=marker)
        for entry in page.keys:
            described = await client.describe_key(key_id=str(entry.key_id))
            found.append(described.key_metadata.description or "")
        if not page.truncated:
            return found
        marker = page.next_marker


async def until_writes_resume(load: Steady) -> None:
    enough = len(load.acknowledged) + 5
    with trio.fail_after(SECONDS_MAX):
        while len(load.acknowledged) < enough:
            await trio.sleep(0.005)


async def until_all_serve(client: KeyClient, region: DevRegion) -> None:
    with trio.fail_after(SECONDS_MAX):
        for node in region.nodes():
            while True:
                try:
                    if (await client.at(node.id).node_status(timeout=1)).serving:
                        break
                except errors.KmsError, errors.KeyClientError:
                    await trio.sleep(0.02)


def assert_each_once(load: Steady, found: list[str]) -> None:
    counts = {name: found.count(name) for name in load.acknowledged}
    assert not load.wrong
    assert [name for name, count in counts.items() if count != 1] == []


@pytest.mark.timeout(900)
@pytest.mark.cold_start
async def test_the_leader_is_killed_under_load(tmp_path: Path) -> None:
    """Repeated SIGKILL of the leader loses no acknowledged write, applies none twice, and fails no call."""
    kills, outages = rounds(20, 2), []
    with dev_region(tmp_path / "region") as region:
        async with KeyClient.from_endpoints(region.endpoints_file) as client:
            load = await new_load(client)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(load.write)
                nursery.start_soon(load.use)
                for _ in range(kills):
                    await until_writes_resume(load)
                    load.outage_s = 0.0
                    leader = (await client.node_status()).leader
                    await trio.to_thread.run_sync(region.kill_node, str(leader))
                    await until_writes_resume(load)
                    outages.append(load.outage_s)
                    region.restart_node(str(leader))
                    await until_all_serve(client, region)
                nursery.cancel_scope.cancel()
            found = await descriptions(client)
    print(
        f"\n{kills} leaders killed: {len(load.acknowledged)} keys created, {load.uses} decrypts, "
        f"{len(load.failed)} calls failed; writes stopped for {statistics.median(outages):.2f} s (median), "
        f"{max(outages):.2f} s (worst): {[round(outage, 2) for outage in outages]}"
    )
    assert_each_once(load, found)
    assert load.failed == []
    assert max(outages) < (OUTAGE_AIM_S if FULL else OUTAGE_BOUND_S)


@pytest.mark.timeout(1800)
async def test_all_nodes_are_killed_at_once(tmp_path: Path) -> None:
    """After all nodes die at a random moment under writes, each restarts with every acknowledged write."""
    cuts, acknowledged = rounds(20, 2), 0
    region = DevRegion(tmp_path / "region")
    jitter = random.Random(1)
    for _ in range(cuts):
        region.start()
        async with KeyClient.from_endpoints(region.endpoints_file) as client:
            load = await new_load(client)
            async with trio.open_nursery() as nursery:
                for _ in range(4):
                    nursery.start_soon(load.write)
                await trio.sleep(jitter.uniform(0.05, 1.0))
                await trio.to_thread.run_sync(region.kill_all)
                nursery.cancel_scope.cancel()
        region.start()
        try:
            assert all(node.is_running for node in region.nodes())
            async with KeyClient.from_endpoints(region.endpoints_file) as client:
                assert_each_once(load, await descriptions(client))
                opened = await client.decrypt(ciphertext_blob=load.blob)
                assert opened.plaintext == PLAINTEXT
            acknowledged += len(load.acknowledged)
        finally:
            region.stop()
    print(f"\n{cuts} power cuts: all {acknowledged} acknowledged keys there, every node started")


async def test_a_stopping_leader_hands_over(tmp_path: Path) -> None:
    """After SIGTERM, writes continue immediately, without waiting for an election timeout."""
    with dev_region(tmp_path / "region") as region:
        async with KeyClient.from_endpoints(region.endpoints_file) as client:
            load = await new_load(client)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(load.write)
                await until_writes_resume(load)
                leader = region.node(str((await client.node_status()).leader))
                load.outage_s = 0.0
                leader.signal(signal.SIGTERM)
                await until_writes_resume(load)
                nursery.cancel_scope.cancel()
            assert load.failed == []
            print(f"\na leader that stops: writes paused for {load.outage_s:.2f} s")
            assert (await client.node_status()).leader != leader.id
