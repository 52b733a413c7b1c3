"""A continuous load of writes and reads, which must be unaffected by the faults that a test injects."""

from collections import deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

import trio

from keycluster import KeyClient, errors
from tests.support.full import FULL
from tests.support.region.dev_region import DevRegion

CALL_S_MAX = 15.0
PLAINTEXT = b"what must come back"
WRITERS_OF_MANY = 64
PAUSE_S = 0.005 if FULL else 0.05
"""Pause after each call. With short pauses the load uses a whole CPU."""


@dataclass
class SteadyLoad:
    """One writer, and readers on the control and data planes. `failed` and `wrong` must always stay empty."""

    client: KeyClient
    key: str
    blob: bytes
    failed: list[str] = field(default_factory=list)
    wrong: list[str] = field(default_factory=list)
    writes: int = 0
    reads: int = 0
    slowest_s: float = 0.0

    async def write(self) -> None:
        """Updates one key's description in a loop."""
        while True:
            async with self._call("write"):
                await self.client.update_key_description(
                    key_id=self.key, description=str(self.writes + 1), timeout=CALL_S_MAX
                )
                self.writes += 1
            await trio.sleep(PAUSE_S)

    async def describe(self) -> None:
        """Checks in a loop that reads reflect every acknowledged write."""
        while True:
            async with self._call("describe"):
                acknowledged = self.writes
                described = await self.client.describe_key(key_id=self.key, timeout=CALL_S_MAX)
                if int(described.key_metadata.description or 0) < acknowledged:
                    self.wrong.append(f"write {acknowledged} is not to be seen: {described.key_metadata.description}")
                self.reads += 1
            await trio.sleep(PAUSE_S)

    async def use(self) -> None:
        """Uses the key on the data plane in a loop."""
        while True:
            async with self._call("use"):
                opened = await self.client.decrypt(ciphertext_blob=self.blob, timeout=CALL_S_MAX)
                if opened.plaintext != PLAINTEXT:
                    self.wrong.append("another plaintext")
                await self.client.encrypt(key_id=self.key, plaintext=PLAINTEXT, timeout=CALL_S_MAX)
                self.reads += 2
            await trio.sleep(PAUSE_S)

    @asynccontextmanager
    async def _call(self, what: str) -> AsyncIterator[None]:
        began = trio.current_time()
        try:
            yield
        except (errors.KmsError, errors.KeyClientError) as error:
            self.failed.append(f"{what}: {error!r}")
        self.slowest_s = max(self.slowest_s, trio.current_time() - began)

    async def until_more_writes(self, count: int = 5) -> None:
        enough = self.writes + count
        with trio.fail_after(30):
            while self.writes < enough:
                await trio.sleep(0.01)

    def assert_unharmed(self) -> None:
        assert self.failed == []
        assert self.wrong == []

    def __str__(self) -> str:
        return f"{self.writes} writes, {self.reads} reads, {len(self.failed)} failed, slowest {self.slowest_s:.2f} s"


@asynccontextmanager
async def steady_load(region: DevRegion) -> AsyncIterator[SteadyLoad]:
    """Runs the load during the block, with its own client. The test checks the results."""
    async with KeyClient.from_endpoints(region.endpoints_file) as client:
        key = (await client.create_key(description="0")).key_metadata.key_id
        sealed = await client.encrypt(key_id=key, plaintext=PLAINTEXT)
        load = SteadyLoad(client, key, sealed.ciphertext_blob)
        async with trio.open_nursery() as nursery:
            for task in (load.write, load.describe, load.use):
                nursery.start_soon(task)
            yield load
            nursery.cancel_scope.cancel()


async def write_many(client: KeyClient, key: str, count: int) -> None:
    """Sends `count` cheap writes, one log entry each."""
    left = deque(range(count))

    async def writer() -> None:
        while left:
            await client.update_key_description(key_id=key, description=f"entry {left.popleft()}", timeout=CALL_S_MAX)

    async with trio.open_nursery() as nursery:
        for _ in range(WRITERS_OF_MANY):
            nursery.start_soon(writer)


async def until_serves(region: DevRegion, *names: str, role: str | None = None, seconds: float = 90.0) -> None:
    """Waits until each of these nodes holds a lease and has the role in its own applied state."""
    async with KeyClient.from_endpoints(region.endpoints_file) as client:
        with trio.fail_after(seconds):
            for name in names:
                while not await _serves(client, name, role):
                    await trio.sleep(0.05)


async def _serves(client: KeyClient, name: str, role: str | None) -> bool:
    try:
        status = await client.at(name).node_status(timeout=1)
    except errors.KmsError, errors.KeyClientError:
        return False
    return status.serving and role in (None, status.role)
