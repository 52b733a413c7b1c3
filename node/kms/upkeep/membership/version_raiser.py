"""Raises the region's version once every member's release supports the next one (`cluster/versions.py`).

Every member counts until it is removed, since a dead one may return with its older release. A node announces its
supported versions in its `Hello`, so the leader must be connected to every member. The `Hello` also has the
node's `hold_version` setting, so one member's hold binds every leader, and needs no state that an older release lacks.

Up to `OLDEST_SERVED` a majority suffices. Nodes don't serve below that version, so nobody could remove a dead member.
"""

from collections.abc import Callable, Mapping

import structlog
import trio

from keycluster.cluster.consensus.replica import Replica
from keycluster.cluster.environment import Clock
from keycluster.cluster.marks import Mark
from keycluster.cluster.raft.errors import RaftError
from keycluster.cluster.schema.region.members import MemberState, load_members
from keycluster.cluster.schema.region.records import load_region, region_version
from keycluster.cluster.store.state import StateView
from keycluster.cluster.types import NodeId
from keycluster.cluster.versions import FIXES, OLDEST_SERVED, UPGRADE_STEP, Versions
from keycluster.node.common.concurrency.actors import next_look
from keycluster.node.kms.upkeep.membership.actor import Pump

LOOK_EVERY_S = 1.0

_RISES = Mark("the region's version rises", within=("region",))

log = structlog.get_logger(__name__)


class VersionRaiser:
    """Proposes region version upgrades. Runs on every node, but acts only on the leader."""

    def __init__(
        self,
        *,
        node: NodeId,
        replica: Replica,
        view: StateView,
        clock: Clock,
        pump: Pump,
        known: Callable[[], Mapping[NodeId, Versions]],
    ) -> None:
        """`known` returns the versions supported by this node and by each connected member."""
        self._node = node
        self._replica = replica
        self._view = view
        self._clock = clock
        self._pump = pump
        self._known = known

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Runs until the region is in the newest version that this node allows."""
        task_status.started()
        while region_version(self._view) < self._known()[self._node].allowed:
            await trio.sleep_until(next_look(LOOK_EVERY_S))
            core = self._replica.core
            if core.own_term_committed and self._view.applied_index >= (core.term_start or 0):
                self._raise()

    def _raise(self) -> None:
        present, known = region_version(self._view), self._known()
        version = min(known[node].allowed if node in known else OLDEST_SERVED for node in self._members())
        if version <= present or self._replica.core.version != present:
            return
        try:
            self._replica.propose_version(version, self._clock.now())
        except RaftError as refusal:
            log.debug("region version upgrade deferred", reason=str(refusal))
            return
        _RISES.hit()
        log.info("raising the region's version", version=version)
        self._pump()

    def warning(self) -> str | None:
        """Returns a warning that says why the region stays in an older version and which fixes wait, or None."""
        present, known = region_version(self._view), self._known()
        newest, held = known[self._node].newest, known[self._node].held
        if load_region(self._view) is None:  # A new node has yet to receive the state.
            return None
        if newest == present:
            if 0 < held < present:
                return f"hold_version = {held} has no effect: the region is in version {present}, and can't go back"
            return None
        reasons = []
        if holders := [node for node in self._members() if node in known and 0 < known[node].held <= present]:
            reasons.append(
                f"the region is held in version {present} by hold_version on {', '.join(holders)}; to finalise the "
                "upgrade, remove that setting and restart one node at a time"
            )
        if present < OLDEST_SERVED:
            waiting = f"this node doesn't serve until the region is upgraded from version {present} to {OLDEST_SERVED}"
            return f"{waiting}: {reasons[0] if reasons else UPGRADE_STEP}"
        if held_back := self._held_back(newest):
            reasons.append(
                f"the region stays in version {present} until all nodes run a release that supports version {newest}; "
                f"waiting for {', '.join(held_back)}. Remove any node that is permanently gone"
            )
        waiting = f". These fixes wait for version {newest}: {'; '.join(FIXES)}" if FIXES else ""
        return ". Also, ".join(reasons) + waiting if reasons else None

    def _held_back(self, version: int) -> list[str]:
        """Lists the members that aren't known to support `version`, each with the reason."""
        known = self._known()
        return [
            f"{node} (supports {known[node]})" if node in known else f"{node} (not connected)"
            for node in self._members()
            if node not in known or known[node].newest < version
        ]

    def _members(self) -> list[NodeId]:
        return [member.node for member in load_members(self._view) if member.state is not MemberState.REMOVED]
