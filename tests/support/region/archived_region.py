"""A region of real processes that archives itself, loses all its machines, and is restored on new ones."""

import os
import shutil
import signal
from contextlib import suppress
from pathlib import Path

from keycluster import KeyClient
from keycluster.cluster.wire.admin import NodeStatusResponse
from keycluster.cluster.wire.errors import KeyclusterError
from keycluster.node.common.system.environment import real_environment
from keycluster.node.kms.config import load_config
from keycluster.node.kms.upkeep.membership.join_token import parse_join_token
from keycluster.node.kms.upkeep.membership.joining import join_region
from tests.support.region.hosts import Hosts
from tests.support.waiting import SECONDS_MAX, until

POLL_S = 0.1
FIRST = "n1"


class ArchivedRegion(Hosts):
    """Its nodes have one process each, and get the bucket's credentials from the test's environment."""

    def __init__(self, folder: Path, place: str | None, *, settings: str = "") -> None:
        """If `place` is None, the region has no archive. `settings` has further sections of `node.toml`."""
        super().__init__(folder)
        folder.mkdir(exist_ok=True)
        self.place = place
        self.shares = ("--shares-file", "shares/share-1.txt")
        self._settings = "" if place is None else f'[archive]\nobjects = "{place}"\n'
        self._settings += settings

    def __enter__(self):
        return self

    def __exit__(self, *_error) -> None:
        self.end()

    def client(self) -> KeyClient:
        return KeyClient.from_endpoints(self.endpoints, timeout=SECONDS_MAX)

    def prepare(self, name: str) -> None:
        self.configure(name, az=f"room-{name}", processes=1, settings=self._settings)

    async def found(self) -> None:
        """Creates the region with one node, and waits for its first snapshot."""
        self.prepare(FIRST)
        shares = ("--shares", "1/1", "--shares-to", "shares")
        self.run("region", "init", *self.config(FIRST), "--endpoints", str(self.endpoints), *shares)
        self.start(FIRST)
        async with self.client() as client:
            await self.until_all_serve(client)
            if self.place is not None:
                await until_archived(client)

    async def grow(self, *names: str) -> None:
        """Lets these nodes join, and waits until they vote. Joining in this process saves a second for each."""
        async with self.client() as client:
            for name in names:
                self.prepare(name)
                token = parse_join_token((await client.issue_join_token(az=f"room-{name}", role="voter")).token)
                await join_region(load_config(self.folder / name / "node.toml"), token, environment=real_environment())
        for name in names:
            self.start(name)
            self.list_node(name)
        async with self.client() as client:
            await self.until_all_serve(client)

    async def until_all_serve(self, client: KeyClient) -> NodeStatusResponse:
        """Waits until all nodes vote and serve, and returns the leader's status."""
        statuses = {}

        async def all_serve() -> bool:
            with suppress(KeyclusterError):
                statuses.update({name: await client.at(name).node_status(timeout=2) for name in self._nodes})
                return all(one.serving and one.role == "voter" and one.leader for one in statuses.values())
            return False

        await until(all_serve, every=POLL_S)
        return statuses[statuses[FIRST].leader]

    def lose_machines(self) -> None:
        """Sends SIGKILL to all nodes together, and deletes their disks and the operator's endpoints file."""
        names = list(self._nodes)
        for name in names:
            os.kill(self.pid(name), signal.SIGKILL)
        for name in names:
            self.kill(name)
            shutil.rmtree(self.folder / name)
        self.endpoints.unlink()
        self.endpoints.with_suffix(".ca.pem").unlink()

    async def restore(self, source: str) -> None:
        """Restores the region on one new machine, starts it, and confirms the restore."""
        self.prepare(FIRST)
        self.run("region", "restore", source, *self.config(FIRST), "--endpoints", str(self.endpoints), *self.shares)
        self.start(FIRST)
        async with self.client() as client:
            await self.until_all_serve(client)
            await client.confirm_restore(revocations_repeated=True)


async def until_archived(client: KeyClient) -> NodeStatusResponse:
    """Waits until the archive has a snapshot and all writes so far, and returns the node's status."""
    statuses = []

    async def is_archived() -> bool:
        statuses[:] = [await client.node_status()]
        archive = statuses[0].backups.archive
        return archive is not None and archive.archived_index is not None and not archive.lag_seconds

    await until(is_archived, every=POLL_S)
    return statuses[0]
