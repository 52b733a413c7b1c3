"""Polls the nodes a few times a second to see which one leads and which ones serve. The nemesis, the timeline and the
final checks use the results."""

from collections.abc import Callable
from contextlib import suppress
from typing import Final

import trio

from keycluster.client.errors import KeyclusterError
from keycluster.client.key_client import KeyClient
from keycluster.cluster.wire.admin import NodeStatusResponse
from keycluster.simulations.torture.region import TortureRegion
from keycluster.simulations.trace import EventKind

LOOK_EVERY_S: Final = 0.25
ANSWER_S_MAX: Final = 0.5


class StatusPoller:
    """Tracks the latest status of each node, which is None if the node didn't respond."""

    def __init__(self, region: TortureRegion) -> None:
        self._region = region
        self.statuses: dict[str, NodeStatusResponse | None] = dict.fromkeys(region.nodes)
        self.version = trio.Event()
        """An event that is set and replaced after each poll."""

    async def run(self) -> None:
        """Polls all nodes until cancelled."""
        async with trio.open_nursery() as nursery:
            for name in self._region.nodes:
                nursery.start_soon(self._watch, name)

    async def _watch(self, name: str) -> None:
        while True:
            try:
                async with self._region.operator(timeout=ANSWER_S_MAX) as client:
                    await self._ask_again_and_again(name, client)
            except KeyclusterError:
                self._learn(name, None)
                await trio.sleep(LOOK_EVERY_S)

    async def _ask_again_and_again(self, name: str, client: KeyClient) -> None:
        while True:
            status = None
            with suppress(KeyclusterError):
                status = await client.at(name).node_status(timeout=ANSWER_S_MAX)
            self._learn(name, status)
            await trio.sleep(LOOK_EVERY_S)

    def _learn(self, name: str, status: NodeStatusResponse | None) -> None:
        before, self.statuses[name] = self.statuses[name], status
        for had, has, begins, ends in (
            (_leads(before), _leads(status), EventKind.LEADS, EventKind.FOLLOWS),
            (_serves(before), _serves(status), EventKind.SERVES, EventKind.SERVES_NOT),
        ):
            if had != has:
                self._region.note(name, begins if has else ends, *([has] if has and begins == EventKind.LEADS else []))
        self.version.set()
        self.version = trio.Event()

    def leader(self) -> str | None:
        """Returns the node that claims to be leader in the highest term, if any."""
        terms = {name: _leads(status) for name, status in self.statuses.items()}
        leading = {name: term for name, term in terms.items() if term}
        return max(leading, key=lambda name: leading[name]) if leading else None

    def serves(self, name: str) -> bool:
        """Whether the node was a serving member at its last poll."""
        status = self.statuses[name]
        return _serves(status) and status is not None and status.role is not None

    def voters(self) -> list[str]:
        """Returns the voters according to any node's latest status, or all nodes if none responded."""
        for status in self.statuses.values():
            if status is not None:
                voters = [member.node_id for member in status.members if member.role == "voter"]
                return [name for name in self.statuses if name in voters]
        return list(self.statuses)

    async def until(self, condition: Callable[[], bool]) -> None:
        """Waits until the condition holds. It is checked after each poll."""
        while not condition():
            await self.version.wait()

    def describe(self) -> str:
        return "; ".join(map(self._line, self.statuses))

    def _line(self, name: str) -> str:
        node, status = self._region.nodes[name], self.statuses[name]
        about = [f"{name} {'runs' if node.is_running else 'is down'}"]
        if node.is_paused:
            about.append("paused")
        if status is None:
            return f"{', '.join(about)}, doesn't answer"
        about.append(f"{'leads' if _leads(status) else f'follows {status.leader}'} in term {status.term}")
        about.append("serves" if status.serving else "doesn't serve")
        return f"{', '.join(about)}, applied {status.applied_index}, settled {status.settled_index}"


def _leads(status: NodeStatusResponse | None) -> int:
    """The term in which the node leads, or 0 if it doesn't."""
    return status.term if status is not None and status.leader == status.node_id else 0


def _serves(status: NodeStatusResponse | None) -> bool:
    return status is not None and status.serving
