"""Updates this node's member row when the node was restarted with other addresses.

The other members dial a node by its row. While the row differs from the node's configuration, the node proposes the
configured addresses.

Until that is applied, the others may not reach the node, so it hears from no leader and gets no answer. If it knows no
leader, it forwards the command to all members that it can dial itself. The leader among them puts the command into the
log, and each member dials the new address as soon as it has applied the entry.

So change the addresses of one node at a time: the other nodes must have a leader among them.
"""

from collections.abc import Callable, Sequence

import structlog
import trio

from keycluster.cluster.peer_messages import Forward
from keycluster.cluster.schema.commands import UpdateMemberAddresses, encode_command, region_caller
from keycluster.cluster.schema.records import MemberRecord, MemberState, Table, load_member
from keycluster.cluster.types import NodeId
from keycluster.cluster.wire.errors import KmsError
from keycluster.node.actors import next_look
from keycluster.node.config import NodeConfig
from keycluster.node.consensus.alarm import Alarm
from keycluster.node.consensus.interface import Consensus

LOOK_EVERY_S = 1.0  # One look at the start isn't enough: the row may be out of date then.
REST_S = 60.0  # The longest time between looks while the row is right and no member changes.
PROPOSAL_S = 5.0
NO_REPLY = 0  # The number of a forward whose reply is ignored. `Proposals` counts from a random number.

log = structlog.get_logger(__name__)


class AddressUpdater:
    """Runs at every node. It keeps no state, so restarting it loses nothing."""

    def __init__(
        self,
        config: NodeConfig,
        *,
        consensus: Consensus,
        connected: Callable[[], Sequence[NodeId]],
        send: Callable[[NodeId, Forward], bool],
    ) -> None:
        """`connected` returns the members that this node has a stream to."""
        self._config = config
        self._consensus = consensus
        self._connected = connected
        self._send = send
        self.alarm = Alarm(Table.MEMBERS)

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Compares row and configuration until cancelled."""
        task_status.started()
        while True:
            await trio.sleep_until(next_look(LOOK_EVERY_S))
            body = self._needed()
            if body is None:
                await self.alarm.wait(REST_S)
            else:
                log.info("this node's addresses have changed", peer=body.peer_address, native=body.native_address)
                await self._announce(encode_command(body, region_caller(self._config.node)))

    def _needed(self) -> UpdateMemberAddresses | None:
        config = self._config
        row = load_member(self._consensus.view, config.node)
        wanted = (config.peer.advertised, config.native.advertised, config.aws.advertised)
        if row is None or row.state is MemberState.REMOVED or _addresses(row) == wanted:
            return None
        peer, native, aws = wanted
        return UpdateMemberAddresses(config.node, peer_address=peer, native_address=native, aws_address=aws)

    async def _announce(self, command: bytes) -> None:
        """Proposes the command once. If it is lost, the next look repeats it; a repeat changes nothing."""
        if self._consensus.leader is None:
            for peer in self._connected():
                self._send(peer, Forward(NO_REPLY, command))
            return
        with trio.move_on_after(PROPOSAL_S):
            try:
                outcome = await self._consensus.propose(command)
            except KmsError as refusal:
                log.info("new addresses have to wait", reason=refusal.message)
                return
            if outcome.error_code is not None:
                log.warning("new addresses are refused", reason=outcome.error_message)


def _addresses(row: MemberRecord) -> tuple[str, str, str]:
    return row.peer_address, row.native_address, row.aws_address
