"""HSM node processes are killed with SIGKILL during key creation."""

import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import cycle
from pathlib import Path

import pytest
import trio

from keycluster.cluster.wire.hsm import Content, Decrypt, Encrypt, HsmCode, HsmRefusal, KeyMade, MakeKey
from keycluster.node.common.hsm_protocol.link_client import LinkLost
from keycluster.node.hsm.config import write_hsm_config
from keycluster.node.hsm.token.interface import TokenKind
from tests.support.full import FULL
from tests.support.node.hsm.cluster_in_process import HsmCluster, hsm_cluster
from tests.support.processes import ServerProcess, start_node

KEYS = 200 if FULL else 20
MADE_BETWEEN_KILLS = 15 if FULL else 8

pytestmark = pytest.mark.parametrize(
    "kind",
    [
        pytest.param(TokenKind.SOFTWARE, marks=pytest.mark.slow),
        pytest.param(TokenKind.PKCS11, marks=pytest.mark.nightly),
    ],
)


class Processes:
    """The members of a cluster, each in a process."""

    def __init__(self, cluster: HsmCluster, folder: Path) -> None:
        self.cluster = cluster
        self._folder = folder
        self._running: dict[int, ServerProcess] = {}

    async def start(self, place: int) -> None:
        """Starts the process without waiting for it."""
        path = self._folder / f"{place}.toml"
        path.write_text(write_hsm_config(self.cluster.configs[place]))
        self._running[place] = start_node(path, is_hsm=True, log=path.with_suffix(".out"))

    async def kill(self, place: int) -> None:
        process = self._running.pop(place)
        process.send_signal(signal.SIGKILL)
        await trio.to_thread.run_sync(process.wait)

    def signal(self, place: int, number: signal.Signals) -> None:
        self._running[place].send_signal(number)

    async def until_serving(self, *places: int) -> None:
        """Returns once these members use keys."""
        for place in places:
            await self.ask_until_answered(place, MakeKey(bytes(16)))

    async def ask_until_answered(self, place: int, request: MakeKey) -> None:
        with trio.fail_after(60):
            while True:
                try:
                    async with self.cluster.link(place) as link:
                        await link.ask(request, KeyMade)
                        return
                except LinkLost, HsmRefusal:
                    await trio.sleep(0.05)

    async def end(self) -> None:
        for place in list(self._running):
            await self.kill(place)


@asynccontextmanager
async def processes(folder: Path, kind: TokenKind) -> AsyncIterator[Processes]:
    """Two members in two AZs that serve."""
    async with hsm_cluster(folder, token_kind=kind) as cluster:
        for place in (0, 1):
            await cluster.stop(place)
        running = Processes(cluster, folder)
        try:
            for place in (0, 1):
                await running.start(place)
            await running.until_serving(0, 1)
            yield running
        finally:
            with trio.CancelScope(shield=True):
                await running.end()


@pytest.mark.timeout(1_800 if FULL else 600)
@pytest.mark.real_argon2
async def test_no_acknowledged_key_is_lost_by_kills(tmp_path: Path, kind: TokenKind) -> None:
    """Members are killed while they make keys, and come back. Each key that was acknowledged works with either of them
    dead."""
    made: dict[bytes, bytes] = {}
    kills = 0
    async with processes(tmp_path, kind) as members:
        cluster, ready, done = members.cluster, trio.Event(), trio.Event()

        async def make_keys() -> None:
            nonlocal ready
            places = cycle((0, 1))
            for number in range(1, KEYS + 1):
                name = number.to_bytes(16, "big")
                while name not in made:
                    try:
                        async with cluster.link(next(places)) as link:
                            assert len((await link.ask(MakeKey(name), KeyMade)).azs) == 2
                            made[name] = (await link.ask(Encrypt(name, name, b""), Content)).content
                    except LinkLost, HsmRefusal:
                        await trio.sleep(0.05)
                if number % MADE_BETWEEN_KILLS == 0:
                    ready.set()
            done.set()
            ready.set()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(make_keys)
            for place in cycle((0, 1)):
                await ready.wait()
                if done.is_set():
                    break
                ready = trio.Event()
                await trio.sleep(0.02)  # Lets the next key's creation begin.
                await members.kill(place)
                kills += 1
                await members.start(place)
        for dead, living in ((0, 1), (1, 0)):
            if dead:
                await members.start(living)
            await members.until_serving(0, 1)
            await members.kill(dead)
            async with cluster.link(living) as link:
                answers = await link.ask_all([Decrypt(name, content, b"") for name, content in made.items()])
            assert [answer.content for answer in answers if isinstance(answer, Content)] == list(made)
    assert len(made) == KEYS
    print(f"{KEYS} keys, {kills} kills, {kind} tokens")


@pytest.mark.timeout(600)
@pytest.mark.real_argon2
async def test_a_member_that_hangs_holds_up_nobody_for_long(tmp_path: Path, kind: TokenKind) -> None:
    """Keys stay usable. Operations that need the other member fail until it responds again."""
    async with processes(tmp_path, kind) as members:
        async with members.cluster.link(0) as link:
            await link.ask(MakeKey(b"a key that works"), KeyMade)
            members.signal(1, signal.SIGSTOP)
            began = trio.current_time()
            with pytest.raises(HsmRefusal) as refused:
                await link.ask(MakeKey(b"a key that waits"), KeyMade, deadline=began + 20)
            assert refused.value.code is HsmCode.TOO_FEW_COPIES
            waited = trio.current_time() - began
            await link.ask(Encrypt(b"a key that works", b"", b""), Content)
            members.signal(1, signal.SIGCONT)
        await members.ask_until_answered(0, MakeKey(b"a key that waits"))
    print(f"MakeKey was refused after {waited:.1f} s")
