"""A node's memory grows only with the keys in use. The measurement `test_keys_in_turns.py` compares its speed."""

from pathlib import Path

import pytest
import trio

from keycluster import KeyClient
from keycluster.cluster.store.database import CACHE_KIB
from keycluster.cluster.store.log import TAIL_BYTES_MAX
from tests.support.region.dev_region import dev_region
from tests.support.region.steady_load import until_serves

FEW_KEYS = 100
MANY_KEYS = 10_000
WRITERS = 64
NODE = "n3"

KEY_BYTES_MAX = 4096
"""Resident memory per key in use. A node caches these keys, and SQLite caches its pages."""
MEMORY_SLACK_BYTES = 2 * CACHE_KIB * 1024 + TAIL_BYTES_MAX
"""The caches that a node fills while it verifies its files: the pages of the state and the log, and the log's tail."""


async def create_keys(client: KeyClient, count: int) -> list[str]:
    keys, left = [], iter(range(count))

    async def writer() -> None:
        for number in left:
            created = await client.create_key(description=f"key {number}", timeout=30)
            keys.append(created.key_metadata.key_id)

    async with trio.open_nursery() as nursery:
        for _ in range(WRITERS):
            nursery.start_soon(writer)
    return keys


async def memory_with(count: int, directory: Path) -> tuple[int, int]:
    """Returns a restarted node's resident bytes after it has used a few of the keys, and after it has used all."""
    with dev_region(directory) as region:
        async with KeyClient.from_endpoints(region.endpoints_file) as client:
            keys = await create_keys(client, count)
            region.kill_node(NODE)
            region.restart_node(NODE)
            await until_serves(region, NODE)

            async def after_using(used: list[str]) -> int:
                for key in used:
                    await client.at(NODE).encrypt(key_id=key, plaintext=b"x")
                return region.node(NODE).memory_bytes

            fresh, used = await after_using(keys[:FEW_KEYS]), await after_using(keys)
    print(f"\n{count:6} keys: {fresh / 2**20:.1f} MiB after a restart, {used / 2**20:.1f} MiB with all in use")
    return fresh, used


@pytest.mark.nightly
@pytest.mark.timeout(900)
async def test_only_keys_in_use_cost_memory(tmp_path: Path) -> None:
    few_fresh, few_used = await memory_with(FEW_KEYS, tmp_path / "few")
    many_fresh, many_used = await memory_with(MANY_KEYS, tmp_path / "many")
    assert many_fresh < few_fresh + MEMORY_SLACK_BYTES
    assert many_used < few_used + MEMORY_SLACK_BYTES + KEY_BYTES_MAX * MANY_KEYS
