"""A real node's object store is down for a while, under load. `AUDIT_OUTAGE_SECONDS=600` makes it ten minutes."""

import json
import os
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
import trio

from keycluster import KeyClient, errors
from keycluster.trail.reading.events import decode_events
from keycluster.trail.reading.files import list_files
from keycluster.trail.reading.sources import DirectorySource
from tests.support.full import FULL
from tests.support.region.hosts import Hosts

pytestmark = pytest.mark.nightly

SECONDS = float(os.environ.get("AUDIT_OUTAGE_SECONDS", "600" if FULL else "3"))
LOOK_S = max(1.0, SECONDS / 60)
CALLERS = 16
PAUSE_S = 0.05
"""Pause after each call, which keeps the load steady and leaves a CPU to the node."""
CALL_BYTES_MAX = 1_000
"""Maximum size of one call's record in the spool."""
DELIVERED_S_MAX = 60.0 + 60.0
"""The longest pause between two attempts, and the time for the delivery itself."""


@dataclass
class Load:
    """A continuous load on the data plane."""

    answered: int = 0
    failed: list[str] = field(default_factory=list)

    async def run(self, client: KeyClient, key: str) -> None:
        async with trio.open_nursery() as nursery:
            for _ in range(CALLERS):
                nursery.start_soon(self._call, client, key)

    async def _call(self, client: KeyClient, key: str) -> None:
        while True:
            try:
                with trio.CancelScope(shield=True):  # Every response must be counted, even during cancellation.
                    await client.encrypt(key_id=key, plaintext=b"x", timeout=10)
                self.answered += 1
            except errors.KeyclusterError as error:
                self.failed.append(repr(error))
            await trio.sleep(PAUSE_S)


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[Hosts]:
    hosts = Hosts(tmp_path)
    hosts.configure("a1", az="a")
    with (tmp_path / "a1" / "node.toml").open("a") as config:
        config.write("[audit]\ndeliver_seconds = 1\n")
    hosts.init("a1")
    hosts.start("a1")
    hosts.until_serves("a1", "voter")
    yield hosts
    hosts.end()


def delivered(objects: Path) -> int:
    """Returns the number of Encrypt records in the delivered files."""
    files = list_files([DirectorySource(objects)])
    found = {event.event_id for file in files for event in decode_events(file.read()) if event.event_name == "Encrypt"}
    return len(found)


async def until_delivered(objects: Path, calls: int, *, within_s: float) -> float:
    """Returns the seconds that it took."""
    began = time.monotonic()
    while (found := await trio.to_thread.run_sync(delivered, objects)) < calls:
        assert time.monotonic() - began < within_s, f"{found} of {calls} calls are delivered"
        await trio.sleep(0.2)
    assert found == calls
    return time.monotonic() - began


@pytest.mark.timeout(SECONDS + 2 * DELIVERED_S_MAX)
async def test_answers_go_on_while_the_store_is_out(hosts: Hosts) -> None:
    """No call fails. The backlog stays small, `status` shows it and names the store, and afterwards every call is in
    the files exactly once."""
    objects = hosts.folder / "a1" / "data" / "objects"
    away = objects.with_name("away")
    load, spooled = Load(), [0]

    async def status() -> dict[str, Any]:
        shown = await trio.to_thread.run_sync(hosts.status)
        return shown["a1"]

    async with KeyClient.from_endpoints(hosts.endpoints) as client:
        key = (await client.create_key()).key_metadata.key_id
        async with trio.open_nursery() as nursery:
            nursery.start_soon(load.run, client, key)
            await until_delivered_some(objects)
            objects.rename(away)
            objects.write_text("a file, so no folder can be made here: not by root either")
            before, ends = load.answered, time.monotonic() + SECONDS
            warnings: list[str] = []
            while time.monotonic() < ends or not warnings:
                await trio.sleep(LOOK_S)
                node = await status()
                spooled.append(node["audit_bytes"])
                warnings = node["warnings"]
                assert spooled[-1] < CALL_BYTES_MAX * load.answered
            during = load.answered - before
            objects.unlink()
            away.rename(objects)
            nursery.cancel_scope.cancel()
    took = await until_delivered(objects, load.answered, within_s=DELIVERED_S_MAX)
    print(
        f"\n{SECONDS:.0f} s without a store: {during:,} calls answered, {len(load.failed)} failed; the spool had up to "
        f"{max(spooled) / 1e6:.1f} MB; all was delivered {took:.1f} s after the store came back"
    )
    assert load.failed == []
    assert during > SECONDS
    assert max(spooled) > 0
    assert any("can't store audit records: Not a directory" in warning for warning in warnings), json.dumps(warnings)
    assert hosts.log("a1").count("can't store audit records") == 1


async def until_delivered_some(objects: Path) -> None:
    with trio.fail_after(DELIVERED_S_MAX):
        while not (objects.exists() and delivered(objects)):
            await trio.sleep(0.1)
