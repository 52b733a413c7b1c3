"""Proposes rotation steps one at a time, so that a client's write waits behind at most one of them."""

from typing import Final

import trio

from keycluster.cluster.crypto.hierarchy import GenerationUnknown, Keyring
from keycluster.cluster.crypto.token import TokenInvalid
from keycluster.cluster.environment import Entropy
from keycluster.cluster.schema.commands import CommandBody
from keycluster.cluster.schema.records import Table
from keycluster.cluster.schema.region.rotation import load_rotation, voters_without_key
from keycluster.cluster.types import NodeId
from keycluster.cluster.wire.errors import KmsError
from keycluster.node.kms.upkeep.consensus.interface import Consensus
from keycluster.node.kms.upkeep.consensus.proposing import carry_out
from keycluster.node.kms.upkeep.consensus.table_watcher import TableWatcher
from keycluster.node.kms.upkeep.rotation.steps import next_command

LOOK_EVERY_S: Final = 2.0


class Rotator:
    """Drives the rotation of domain keys and CAs.

    Runs on every node, acts only on the leader, and is safe to restart.
    """

    def __init__(self, *, node: NodeId, consensus: Consensus, keyring: Keyring, entropy: Entropy) -> None:
        self._node = node
        self._consensus = consensus
        self._keyring = keyring
        self._entropy = entropy
        self._is_stuck = False
        self.alarm = TableWatcher(Table.ROTATION, Table.MEMBERS)

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        task_status.started()
        while True:
            await self.alarm.wait(LOOK_EVERY_S)  # Each applied step ends this wait early.
            command = self._next()
            if command is not None:
                await carry_out(self._consensus, self._node, command)

    def warning(self) -> str | None:
        """Returns a warning that says why rotation is stalled, or None."""
        if self._is_stuck:
            return "a sealed secret in the region's state can't be decrypted, so old domain keys can't be retired"
        view = self._consensus.view
        voters = voters_without_key(view) if load_rotation(view).generation_due else []
        if voters and self._node not in voters:  # This node registers its own key within a second.
            return f"a new domain key is due, but these voters must first be started or removed: {', '.join(voters)}"
        return None

    def _next(self) -> CommandBody | None:
        self._is_stuck = False
        now = self._consensus.cluster_time() if self._consensus.leader == self._node else None
        if now is None:
            return None
        try:
            return next_command(self._consensus.view, now=now, keyring=self._keyring, entropy=self._entropy)
        except TokenInvalid, GenerationUnknown, KmsError:
            self._is_stuck = True
            return None
