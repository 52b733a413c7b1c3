"""Proposes the region's internal commands, which have no external caller."""

from typing import Final

import structlog
import trio

from keycluster.cluster.schema.commands import CommandBody, encode_command, region_caller
from keycluster.cluster.types import NodeId
from keycluster.cluster.wire.errors import KmsError
from keycluster.node.kms.upkeep.consensus.interface import ServerConsensus

PROPOSAL_S: Final = 10.0

log = structlog.get_logger(__name__)


async def carry_out(consensus: ServerConsensus, node: NodeId, body: CommandBody) -> bool:
    """Proposes an internal command and returns whether it succeeded. If not, the caller should retry later."""
    return await response_to(consensus, node, body) is not None


async def response_to(consensus: ServerConsensus, node: NodeId, body: CommandBody) -> bytes | None:
    """Like `carry_out`, but returns the encoded response, or None."""
    refusal: KmsError | None = None
    with trio.move_on_after(PROPOSAL_S):
        try:
            outcome = await consensus.propose(encode_command(body, region_caller(node)))
            if (refusal := outcome.error()) is None:
                return outcome.ok or b""
        except KmsError as error:
            refusal = error
    reason = "timed out" if refusal is None else refusal.message
    log.info("internal command deferred", command=type(body).__name__, reason=reason)
    return None


async def is_final(consensus: ServerConsensus) -> bool:
    """Waits until no command in the state as of this call can become void. Returns False after a timeout.

    Call it between reading the state and acting on it outside the node.
    """
    index = consensus.view.applied_index
    if consensus.settled_index < index:
        with trio.move_on_after(PROPOSAL_S):
            await consensus.settled(index)
    return consensus.settled_index >= index
