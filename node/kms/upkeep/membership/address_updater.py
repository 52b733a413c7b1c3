"""Updates this node's member row after the node was restarted with different addresses.

Other members dial a node at the address in its row. While the row differs from the node's configuration, the node
proposes the configured addresses.

Until that command is applied, the others may be unable to reach the node, so it hears from no leader and gets no
responses. If it knows no leader, it forwards the command to every member that it can dial. The leader among them
appends the command to the log, and each member dials the new address as soon as it has applied the entry.

A node that joined with a wrong address has never received its row. If it is connected to members and still hears from
no leader, it announces its addresses too, at growing intervals: it can't see whether they were the cause.

Addresses must therefore be changed one node at a time: the remaining nodes need a leader.
"""

from collections.abc import Callable, Sequence

import structlog
import trio

from keycluster.cluster.backoff import Backoff
from keycluster.cluster.consensus.peer_messages import Forward
from keycluster.cluster.schema.commands import encode_command, region_caller
from keycluster.cluster.schema.records import Table
from keycluster.cluster.schema.region.members import MemberRecord, MemberState, UpdateMemberAddresses, load_member
from keycluster.cluster.types import NodeId
from keycluster.cluster.wire.errors import KmsError
from keycluster.node.common.concurrency.actors import next_look
from keycluster.node.kms.config import NodeConfig
from keycluster.node.kms.upkeep.consensus.interface import Consensus
from keycluster.node.kms.upkeep.consensus.table_watcher import TableWatcher

LOOK_EVERY_S = 1.0  # A single check at startup isn't enough: the row may be stale then.
REST_S = 60.0  # Longest interval between checks while the row is correct and no member changes.
PROPOSAL_S = 5.0
UNREACHED_S, UNREACHED_S_MAX = 5.0, 600.0  # The first and the longest of those intervals.
NO_REPLY = 0  # Request number for a forward whose reply is ignored. `Proposals` starts at a random number.

log = structlog.get_logger(__name__)


class AddressUpdater:
    """Keeps the addresses in this node's member row up to date. Stateless, so it is safe to restart."""

    def __init__(
        self,
        config: NodeConfig,
        *,
        consensus: Consensus,
        connected: Callable[[], Sequence[NodeId]],
        send: Callable[[NodeId, Forward], bool],
    ) -> None:
        """`connected` returns the members to which this node has an open stream."""
        self._config = config
        self._consensus = consensus
        self._connected = connected
        self._send = send
        self.alarm = TableWatcher(Table.MEMBERS)

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Compares the row with the configuration until cancelled."""
        task_status.started()
        backoff = Backoff(first_s=UNREACHED_S, longest_s=UNREACHED_S_MAX)
        while True:
            await trio.sleep_until(next_look(LOOK_EVERY_S))
            if self._is_unreached():
                await self.alarm.wait(backoff.take() if self._connected() else UNREACHED_S)
            body = self._needed()
            if body is None:
                await self.alarm.wait(REST_S)
            else:
                log.info("this node announces its addresses", peer=body.peer_address, native=body.native_address)
                await self._announce(encode_command(body, region_caller(self._config.node)))

    def _is_unreached(self) -> bool:
        return self._consensus.leader is None and load_member(self._consensus.view, self._config.node) is None

    def _needed(self) -> UpdateMemberAddresses | None:
        config = self._config
        row = load_member(self._consensus.view, config.node)
        wanted = (config.peer.advertised, config.native.advertised, config.aws.advertised)
        is_outdated = row is not None and row.state is not MemberState.REMOVED and _addresses(row) != wanted
        if not is_outdated and not self._is_unreached():
            return None
        peer, native, aws = wanted
        return UpdateMemberAddresses(config.node, peer_address=peer, native_address=native, aws_address=aws)

    async def _announce(self, command: bytes) -> None:
        """Proposes the address update once. If it is lost, the next check retries; the command is idempotent."""
        if self._consensus.leader is None:
            for peer in self._connected():
                self._send(peer, Forward(NO_REPLY, command))
            return
        with trio.move_on_after(PROPOSAL_S):
            try:
                outcome = await self._consensus.propose(command)
            except KmsError as refusal:
                log.info("address update deferred", reason=refusal.message)
                return
            if outcome.error_code is not None:
                log.warning("address update rejected", reason=outcome.error_message)


def _addresses(row: MemberRecord) -> tuple[str, str, str]:
    return row.peer_address, row.native_address, row.aws_address
