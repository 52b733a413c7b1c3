"""Checks that a process never trusts a disk again after a failed write or sync.

The disk's content is then unknown, yet the next sync succeeds regardless (cluster/store/errors.py). From that moment
the node must treat nothing more as stored, and it must exit.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from keycluster.cluster.store.log import FILE_NAME as LOG_NAME
from keycluster.cluster.store.state import FILE_NAME as STATE_NAME
from keycluster.cluster.types import SECOND, NodeId
from keycluster.simulations.region.node import NodeIncarnation, SimNode

ENDS_NS_MAX = 3 * SECOND
"""The node must exit within this time, unless it is paused or its disk stalls. Its actors first finish their current
work."""


@dataclass(frozen=True, slots=True)
class _Failed:
    life: NodeIncarnation
    log_ended: int
    applied: int


class FailedDisks:
    """Tracks the nodes whose log or state database has had a disk error."""

    def __init__(self, found: Callable[[str, str], None]) -> None:
        self.after: Callable[[int, Callable[[], None]], object] = _never
        """Schedules a function to be called after a delay in nanoseconds."""
        self._found = found
        self._log: dict[NodeId, _Failed] = {}
        self._state: dict[NodeId, _Failed] = {}

    def failed(self, node: SimNode, path: Path | None) -> None:
        """Records a disk error, from within the failing operation. Only databases count, since other files may be
        rewritten."""
        running, life = node.running, node.life
        if path is None or running is None or life is None:
            return
        failed = _Failed(life, running.member.stores.log.last_index, running.member.stores.state.view.applied_index)
        for name, table in ((LOG_NAME, self._log), (STATE_NAME, self._state)):
            if path.name.startswith(name):
                table[node.name] = failed
                self.after(ENDS_NS_MAX, partial(self._look_for_end, node, life))

    def stepped(self, node: SimNode) -> None:
        running = node.running
        log, state = self._log.get(node.name), self._state.get(node.name)
        if running is None:
            return
        if log is not None and log.life is node.life and running.member.stores.log.last_index != log.log_ended:
            self._complain(node, "its log moved")
        if (
            state is not None
            and state.life is node.life
            and running.member.stores.state.view.applied_index != state.applied
        ):
            self._complain(node, "its state moved")

    def _look_for_end(self, node: SimNode, life: NodeIncarnation) -> None:
        if node.life is not life:
            return
        if node.is_paused or node.disk.is_stalled:
            self.after(ENDS_NS_MAX, partial(self._look_for_end, node, life))
        else:
            self._complain(node, "it has not ended")

    def _complain(self, node: SimNode, what: str) -> None:
        self._log.pop(node.name, None)
        self._state.pop(node.name, None)
        self._found("failed-disk", f"{node.name}: its disk failed to store what it had, and {what}")


def _never(_ns: int, _callback: Callable[[], None]) -> None:
    pass
