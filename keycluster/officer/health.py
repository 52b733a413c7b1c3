"""Detects network partitions and clock skew in an HSM cluster, from the statuses that its nodes report."""

from collections.abc import Mapping
from typing import Final

import trio

from keycluster.cluster.environment import Clock
from keycluster.cluster.types import SECOND, NodeId
from keycluster.cluster.wire.hsm_officer import CATCHING_UP, HsmStatus
from keycluster.node.common.hsm_protocol.link_client import HsmLink
from keycluster.officer.client import Officer, knows_own_removal, read_status

SETTLE_S_MAX: Final = 3.0
"""The time within which two running members connect, unless they can't. It covers their longest pause between dials."""
SETTLE_POLL_S: Final = 0.5


def find_partitions(responses: Mapping[NodeId, HsmStatus | str]) -> dict[NodeId, tuple[NodeId, ...]]:
    """Detects network partitions: maps each running HSM node to the running peers that it can't reach.

    Nodes that reach all their peers are omitted. Nodes that gave no status are ignored, because they may simply be
    down. Removed nodes are ignored too, because they keep no connections. So are nodes that are catching up: they
    don't serve, and a peer counts as reached only once all its records are fetched.
    """
    running = {
        node: status
        for node, status in responses.items()
        if isinstance(status, HsmStatus) and not knows_own_removal(status) and status.trouble != CATCHING_UP
    }
    unreached = {
        node: running.keys() - {each.node for each in status.members if each.is_reached}
        for node, status in running.items()
    }
    return {node: tuple(sorted(others)) for node, others in unreached.items() if others}


async def settled_statuses(officer: Officer) -> dict[NodeId, HsmStatus | str]:
    """Returns each member's status, or the reason why it didn't respond.

    Asks again while there seems to be a partition, because a member that has just started may still be connecting.
    """
    until = trio.current_time() + SETTLE_S_MAX
    responses = await officer.statuses()
    while find_partitions(responses) and trio.current_time() < until:
        await trio.sleep(SETTLE_POLL_S)
        responses = await officer.statuses()
    return responses


async def clock_skews(officer: Officer, statuses: Mapping[NodeId, HsmStatus | str], clock: Clock) -> dict[NodeId, int]:
    """Returns how many seconds each HSM node's clock is ahead of the local clock.

    Each node is asked for its time again, and the local clock is read before and after the request. Only the amount by
    which the node's time lies outside that interval counts, so network delay isn't mistaken for skew. Nodes without a
    status are omitted.
    """

    async def measure(link: HsmLink) -> int:
        sent = clock.wall()
        time = (await read_status(link)).time
        return round((time - min(max(time, sent), clock.wall())) / SECOND)

    reporting = {node for node, status in statuses.items() if isinstance(status, HsmStatus)}
    return (await officer.ask_each(measure, [each for each in officer.members if each.node in reporting])).received
