"""A region of separate `keycluster node run` processes, each running a released version or the current code."""

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import Any

import trio

from keycluster import KeyClient, errors
from keycluster.cluster.schema.records import Table
from keycluster.cluster.state_machine.apply import apply_entry
from keycluster.cluster.types import LogIndex
from keycluster.cluster.wire.admin import NodeStatusResponse
from keycluster.node.kms.upkeep.data_directory import LOCK_NAME, Stores
from tests.support.ports import free_port
from tests.support.processes import start_node
from tests.support.region.dev_region import HOST
from tests.support.region.node_disk import NodeDisk
from tests.support.region.short_log import KEPT_LONGEST
from tests.support.region.steady_load import write_many
from tests.support.released import released_python

WAIT_S_MAX = 180.0  # One story of the load can take over a minute on a starved machine.
ENTRIES_MISSED = KEPT_LONGEST + 64
"""A member that misses this many entries can't catch up from the leader's log."""
ROWS_MAX = 1_000_000
ENTRIES_BYTES_MAX = 1 << 30
HERE = Path(__file__).parent


class Release(StrEnum):
    PREVIOUS = "0.8.0"
    TODAYS = "today's"

    @property
    def python(self) -> str:
        return sys.executable if self is Release.TODAYS else str(released_python(self))


@dataclass
class Run:
    """A node's process, and its log."""

    release: Release
    process: subprocess.Popen[bytes]
    log: Path

    @property
    def text(self) -> str:
        return self.log.read_text()

    def wait(self) -> int:
        """Waits for the process to exit, and returns its exit status."""
        return self.process.wait(timeout=WAIT_S_MAX)


class UpgradeRegion:
    """Node directories under one parent directory, and the nodes' processes. `client` uses the current code."""

    node_script = HERE / "short_log.py"

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.endpoints = folder / "region.json"
        self.settings = ""
        """Extra TOML tables for each node that is configured from now on."""
        self.runs: dict[str, list[Run]] = {}
        """Each node's runs, oldest first."""

    # Commands from the runbook.

    def configure(self, name: str) -> None:
        """Configures a voter in its own AZ, sealed by a file beside its data directory."""
        folder = self.folder / name
        folder.mkdir()
        peer, native, aws = (f"{HOST}:{free_port()}" for _ in range(3))
        (folder / "node.toml").write_text(
            f'region = "on-prem-1"\nnode = "{name}"\naz = "room-{name}"\nrole = "voter"\ndata = "data"\n'
            '[seal]\nkind = "key-file"\npath = "seal.key"\n'
            f'[peer]\nlisten = "{peer}"\n[native]\nlisten = "{native}"\n[aws]\nlisten = "{aws}"\n{self.settings}'
        )
        if self.endpoints.exists():
            content = json.loads(self.endpoints.read_text())
            content["regions"]["on-prem-1"]["nodes"].append(
                {"id": name, "az": f"room-{name}", "role": "voter", "native": native, "aws": f"http://{aws}"}
            )
            self.endpoints.write_text(json.dumps(content))

    def hold(self, name: str, version: int | None) -> None:
        """Sets or removes `hold_version` for the node's next start."""
        file = self.folder / name / "node.toml"
        others = [line for line in file.read_text().splitlines(keepends=True) if not line.startswith("hold_version")]
        file.write_text("".join([f"hold_version = {version}\n" if version else "", *others]))

    def config(self, name: str) -> tuple[str, str]:
        return ("--config", str(self.folder / name / "node.toml"))

    def run(self, release: Release, *words: str, given: str = "") -> subprocess.CompletedProcess[str]:
        """Runs a command to completion."""
        return subprocess.run(
            [release.python, "-m", "keycluster", *words],
            input=given,
            capture_output=True,
            text=True,
            timeout=WAIT_S_MAX,
            check=False,
            cwd=self.folder,
            env={**os.environ, "KEYCLUSTER_ENDPOINTS": str(self.endpoints)},
        )

    def token(self, release: Release, name: str) -> str:
        """Issues a join token for the node."""
        return succeeded(self.run(release, "node", "create-token", "--az", f"room-{name}"))

    async def found(self, release: Release, first: str, *others: str) -> None:
        """Founds a region of these nodes. Returns once all of them vote."""
        self.configure(first)
        succeeded(self.run(release, "region", "init", *self.config(first), "--endpoints", str(self.endpoints)))
        self.start(first, release)
        await self.until_serves(first)
        for name in others:
            token = self.token(release, name)
            self.configure(name)
            await self.join(name, release, token)

    async def join(self, name: str, release: Release, token: str) -> None:
        """Joins and starts the node. Returns once it votes."""
        succeeded(self.run(release, "node", "join", *self.config(name), given=token))
        self.start(name, release)
        await self.until_serves(name)

    def remove(self, name: str, release: Release) -> None:
        """Removes the node with that release's CLI, waits for it to exit, and forgets it."""
        succeeded(self.run(release, "node", "remove", name))
        run = self.runs.pop(name)[-1]
        assert run.wait() == 1
        assert "removed" in run.text.splitlines()[-1]
        content = json.loads(self.endpoints.read_text())
        nodes = content["regions"]["on-prem-1"]["nodes"]
        content["regions"]["on-prem-1"]["nodes"] = [node for node in nodes if node["id"] != name]
        self.endpoints.write_text(json.dumps(content))

    # Processes.

    def environment(self, name: str) -> Mapping[str, str]:
        """Returns the environment for the node's process."""
        return os.environ

    def start(self, name: str, release: Release) -> Run:
        runs = self.runs.setdefault(name, [])
        path = self.folder / name / f"{len(runs)}.log"
        program = release.python, self.node_script
        process = start_node(self.folder / name / "node.toml", log=path, program=program, env=self.environment(name))
        runs.append(Run(release, process, path))
        return runs[-1]

    def stop(self, *names: str) -> None:
        """Sends SIGTERM to each node in turn. Fails if one had already exited, or exits uncleanly."""
        for name in names:
            run = self.runs[name][-1]
            self.assert_runs(name)
            run.process.send_signal(signal.SIGTERM)
            assert run.wait() == 0, run.text[-2000:]
            assert "Traceback" not in run.text, run.text
            assert "applied state at index" not in run.text, run.text  # StateDiverged

    def assert_runs(self, *names: str) -> None:
        for name in names:
            run = self.runs[name][-1]
            assert run.process.poll() is None, f"{name} ended by itself:\n{run.text[-2000:]}"

    def end(self) -> None:
        """Kills all nodes, whatever their state."""
        for name in self.runs:
            self.kill(name)

    def pause(self, name: str) -> None:
        """Stops the process with SIGSTOP, leaving its connections open. Only `kill` may follow."""
        self.runs[name][-1].process.send_signal(signal.SIGSTOP)

    def kill(self, name: str) -> None:
        self.runs[name][-1].process.kill()
        self.runs[name][-1].process.wait()

    def assert_turned_away(self, name: str, release: Release, reason: str) -> None:
        """Asserts that the release can't run this node, and exits with one line that gives the reason."""
        run = self.start(name, release)
        assert run.wait() == 1, run.text
        last_words = [line for line in run.text.splitlines() if not line.startswith("timestamp=")]
        assert len(last_words) == 1, run.text
        assert reason in last_words[0]

    def content(self, name: str) -> Mapping[str, bytes]:
        """Returns the files in the node's data directory, except lock files."""
        data = self.folder / name / "data"
        files = (path for path in data.rglob("*") if path.is_file() and path.name != LOCK_NAME)
        return {str(path.relative_to(data)): path.read_bytes() for path in files}

    async def upgrade(self, name: str) -> None:
        """Upgrades the node as the runbook describes."""
        self.stop(name)
        self.start(name, Release.TODAYS)
        await self.until_serves(name)

    # Node status.

    @asynccontextmanager
    async def client(self) -> AsyncIterator[KeyClient]:
        # All nodes may have been started just now.
        async with KeyClient.from_endpoints(self.endpoints, timeout=WAIT_S_MAX) as client:
            yield client

    async def until_status(self, name: str, holds: Callable[[NodeStatusResponse], bool]) -> NodeStatusResponse:
        """Polls the node's status, and returns the first that satisfies `holds`."""
        with trio.fail_after(WAIT_S_MAX):
            async with self.client() as client:
                while not holds(status := await client.at(name).node_status()):
                    await trio.sleep(0.05)
        return status

    async def until_serves(self, *names: str) -> None:
        """Waits until these nodes hold leases and vote."""
        with trio.fail_after(WAIT_S_MAX):
            async with self.client() as client:
                for name in names:
                    while not await _serves(client, name):
                        self.assert_runs(name)
                        await trio.sleep(0.05)

    async def lead(self, name: str) -> int:
        """Makes the node the leader, and returns its term."""
        with trio.fail_after(WAIT_S_MAX):
            async with self.client() as client:
                while (status := await client.at(name).node_status()).leader != name:
                    if status.leader is not None:
                        with suppress(errors.ConflictException):  # The last round's transfer may still be under way.
                            await client.at(status.leader).transfer_leadership(node_id=name)
                    await trio.sleep(0.1)
        return status.term

    async def catch_up_by_snapshot(self, name: str, release: Release, *, leader: str) -> None:
        """Stops the node until it needs a snapshot from the leader, then restarts it with `release`."""
        assert self.runs[leader][-1].release is not release
        term = await self.lead(leader)
        self.stop(name)
        async with self.client() as client:
            key = (await client.create_key()).key_metadata.key_id
            await write_many(client, key, ENTRIES_MISSED)
            run = self.start(name, release)
            await self.until_serves(name)
            status = await client.at(name).node_status()
            assert (status.leader, status.term) == (leader, term), "another node may have sent the snapshot"
        assert "snapshot installed" in run.text, run.text

    # Disk contents.

    async def assert_equal_states(self) -> None:
        """Stops all nodes, compares their applied state, and restarts them."""
        releases = {name: runs[-1].release for name, runs in self.runs.items()}
        self.stop(*releases)
        disks = [NodeDisk.of(self.folder / name).copy_to(self.folder / name / "copy") for name in releases]
        with opened(disks) as stores:
            newest = max(stores, key=lambda store: store.state.view.applied_index)
            upto = newest.state.view.applied_index
            for store in stores:  # The nodes that stopped last may have applied a few more entries.
                applied = store.state.view.applied_index
                if applied < upto:
                    entries = newest.log.entries(LogIndex(applied + 1), LogIndex(upto + 1), ENTRIES_BYTES_MAX)
                    store.state.apply(entries, apply_entry)
                    store.state.refresh()
            views = [store.state.view for store in stores]
            for table in Table:
                rows = [view.scan(table, limit=ROWS_MAX) for view in views]
                assert all(found == rows[0] for found in rows), f"{table.name} differs at index {upto}"
            assert {view.applied_index for view in views} == {upto}
            assert len({view.digest for view in views}) == 1
        for name, release in releases.items():
            self.start(name, release)
        await self.until_serves(*releases)


class Load:
    """`upgrade_load.py`, run by a release."""

    def __init__(self, region: UpgradeRegion, release: Release, output: Path) -> None:
        self.release = release
        self._region = region
        self._output = output
        with output.open("xb") as written:
            self._process = subprocess.Popen(
                [release.python, HERE / "upgrade_load.py", region.endpoints],
                stdin=subprocess.PIPE,
                stdout=written,
                stderr=written,
            )

    @property
    def report(self) -> dict[str, Any]:
        """The report after the last completed story."""
        lines = self._output.read_text().splitlines()
        try:
            return json.loads(lines[-1]) if lines else {"stories": 0}
        except json.JSONDecodeError:
            raise AssertionError("\n".join(lines)) from None

    async def until_next_story(self) -> None:
        """Waits for one more story to complete. All nodes must be running."""
        enough = self.report["stories"] + 1
        with trio.fail_after(WAIT_S_MAX):
            while self.report["stories"] < enough:
                assert self._process.poll() is None, self._output.read_text()
                self._region.assert_runs(*self._region.runs)
                await trio.sleep(0.05)

    def finish(self) -> dict[str, Any]:
        """Lets the load finish its current work, and returns the final report."""
        self._process.communicate(timeout=WAIT_S_MAX)
        assert self._process.returncode == 0, self._output.read_text()
        return self.report

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()


@asynccontextmanager
async def loaded(region: UpgradeRegion) -> AsyncIterator[list[Load]]:
    """Runs clients of both releases during the block, and asserts that none of their calls fails."""
    loads = [Load(region, release, region.folder / f"load-{time.monotonic_ns()}") for release in Release]
    try:
        yield loads
        reports = {load.release.value: load.finish() for load in loads}
    finally:
        for load in loads:
            load.kill()
    for release, report in reports.items():
        print(f"client of the {release} release:", report)
        assert report["failed"] == []
        assert report["wrong"] == []


async def _serves(client: KeyClient, name: str) -> bool:
    try:
        status = await client.at(name).node_status(timeout=1)
    except errors.KeyclusterError:
        return False
    return status.serving and status.role == "voter"


def succeeded(done: subprocess.CompletedProcess[str]) -> str:
    """Asserts that the command succeeded, and returns its output."""
    assert done.returncode == 0, done.stderr
    return done.stdout


@contextmanager
def opened(disks: list[NodeDisk]) -> Iterator[list[Stores]]:
    with ExitStack() as stack:
        yield [stack.enter_context(disk.stores()) for disk in disks]
