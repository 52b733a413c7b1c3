"""Writes this node's list (`node_lists.py`)."""

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import msgspec
import trio

from keycluster.cluster.environment import Disk
from keycluster.cluster.schema.records import StateReader
from keycluster.cluster.schema.region.clock import load_clock
from keycluster.cluster.schema.region.members import MemberState, load_members
from keycluster.cluster.types import SECOND
from keycluster.node.common.concurrency.actors import next_look
from keycluster.node.kms.audit.node_lists import NODE_LISTS, ListedNode, decode_node_list

POLL_S: Final = 2.0


class NodeListWriter:
    """The actor that keeps this node's list up to date."""

    def __init__(self, root: Path, *, owner: str, disk: Disk, state: Callable[[], StateReader]) -> None:
        self._path = root / NODE_LISTS / f"{owner}.json"
        self._disk = disk
        self._state = state
        self._listed: dict[str, ListedNode] | None = None

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        task_status.started()
        while True:
            with suppress(OSError):  # Delivery reports a directory that can't be written.
                await self.update()
            await trio.sleep_until(next_look(POLL_S))

    async def update(self) -> None:
        """Raises OSError."""
        before = self._listed
        if before is None:
            before = await self._disk.run(lambda: decode_node_list(self._disk.read(self._path) or b""))
        listed = _updated(before, self._state())
        # The first list is written even if it is empty. Otherwise another node's list can name a node that has just
        # joined while its own is still absent, and a search of their shared directory says that it lacks that node.
        if listed != self._listed:
            await self._disk.run(partial(self._write, listed))
            self._listed = listed

    def _write(self, listed: dict[str, ListedNode]) -> None:
        self._disk.make_folder(self._path.parent)
        self._disk.replace(self._path, msgspec.json.encode(listed))


def _updated(listed: dict[str, ListedNode], state: StateReader) -> dict[str, ListedNode]:
    """Adds only present members: one that was removed earlier may have been of a release that wrote no list."""
    clock = load_clock(state)
    now = 0 if clock is None else clock.time // SECOND
    gone = {node: ListedNode(one.admitted, now if one.removed is None else one.removed) for node, one in listed.items()}
    present = (one for one in load_members(state) if one.state in (MemberState.ACTIVE, MemberState.REMOVING))
    return gone | {one.node: ListedNode(one.admitted // SECOND) for one in present}
