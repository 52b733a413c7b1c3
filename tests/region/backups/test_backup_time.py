"""Times backup and restore with many keys. KEYCLUSTER_BACKUP_KEYS sets their number."""

import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import trio

from keycluster import KeyClient
from tests.support.full import FULL
from tests.support.region.hosts import Hosts

KEYS = int(os.environ.get("KEYCLUSTER_BACKUP_KEYS", "100000" if FULL else "2000"))
WRITERS = 64
SAMPLE_EVERY = 100
STEP_S_MAX = 600


@contextmanager
def timed(what: str) -> Iterator[None]:
    began = time.monotonic()
    yield
    print(f"{time.monotonic() - began:7.1f} s  {what}", flush=True)


async def fill(client: KeyClient) -> tuple[set[str], dict[str, bytes]]:
    """Creates the keys. Returns them, and a ciphertext under some of them."""
    keys, sealed, left = set(), {}, iter(range(KEYS))

    async def write() -> None:
        for number in left:
            key = (await client.create_key()).key_metadata.key_id
            keys.add(key)
            if number % SAMPLE_EVERY == 0:
                sealed[key] = (await client.encrypt(key_id=key, plaintext=key.encode())).ciphertext_blob

    async with trio.open_nursery() as nursery:
        for _ in range(WRITERS):
            nursery.start_soon(write)
    return keys, sealed


async def listed(client: KeyClient) -> set[str]:
    keys, marker = set(), None
    while True:
        page = await client.list_keys(limit=1_000, marker=marker)
        keys.update(key.key_id for key in page.keys)
        if not (marker := page.next_marker):
            return keys


@pytest.mark.nightly
@pytest.mark.timeout(1800)
async def test_many_keys_are_backed_up_and_restored(tmp_path: Path) -> None:
    """Every key is there afterwards. The region has one node, because that fills fastest."""
    hosts = Hosts(tmp_path)
    try:
        for name in ("a1", "b1"):
            hosts.configure(name, az="room-a")
        shares = ("--shares", "1/1", "--shares-to", "shares")
        hosts.run("region", "init", *hosts.config("a1"), "--endpoints", str(hosts.endpoints), *shares)
        hosts.start("a1")
        hosts.until_serves("a1", "voter")
        hosts.run("account", "quota", "123456789012", "--keys", str(KEYS))
        print()
        async with KeyClient.from_endpoints(hosts.endpoints, timeout=60) as client:
            with timed(f"making {KEYS:,} keys"):
                keys, sealed = await fill(client)
        with timed("keycluster backup create"):
            hosts.run("backup", "create", "region.backup", seconds_max=STEP_S_MAX)
        hosts.kill("a1")

        hosts.endpoints = tmp_path / "restored.json"
        restore = ("region", "restore", "region.backup", *hosts.config("b1"), "--endpoints", str(hosts.endpoints))
        with timed(f"keycluster region restore, of {(tmp_path / 'region.backup').stat().st_size / (1 << 20):.1f} MiB"):
            hosts.run(*restore, "--shares-file", "shares/share-1.txt", seconds_max=STEP_S_MAX)
        with timed("from the node's start until it serves"):
            hosts.start("b1")
            hosts.until_serves("b1", "voter")
        async with KeyClient.from_endpoints(hosts.endpoints) as client:
            assert await listed(client) == keys
            for key, blob in sealed.items():
                assert (await client.decrypt(ciphertext_blob=blob)).plaintext == key.encode()
    finally:
        hosts.end()
