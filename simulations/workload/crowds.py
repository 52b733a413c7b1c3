"""Sends more concurrent calls on one connection than a node allows in flight, so the client must queue some.

This is repeated, because a node that leaks in-flight slots still has enough of them at first. Half of the calls are
rejected, and must release their slots too.
"""

from functools import partial
from typing import Final

import trio

from keycluster.cluster.wire import operations as wire
from keycluster.cluster.wire.operations import Shape
from keycluster.node.common.server_limits import DEFAULT_LIMITS
from keycluster.simulations.workload.api_client import NativeApiClient
from keycluster.simulations.workload.step_context import StepContext, StepFunction

CALLS: Final = DEFAULT_LIMITS.connection_requests_max + 8
ROUNDS: Final = 3
CALL_SECONDS: Final = 4.0
NO_ALIAS: Final = "alias/of-no-key"


async def crowd(step: StepContext) -> None:
    """Sends several bursts of reads. Only native clients do this; AWS API clients have one call per connection at a
    time.

    Only one such step runs at a time, because an account's clients share a limit of a thousand calls in flight per
    node.
    """
    key, client = step.pool.key(step.rng), step.caller.client
    if key is None or client.kind != NativeApiClient.kind or step.shared.has_crowd:
        return
    # Use control-plane reads. A data-plane call is served immediately, so it is never in flight.
    reads: tuple[Shape, ...] = (
        wire.ListResourceTagsRequest(key_id=key.key_id),
        wire.DescribeKeyRequest(key_id=NO_ALIAS),
    )
    step.shared.has_crowd = True
    try:
        node = step.rng.choice(client.nodes)
        for _ in range(ROUNDS):
            async with trio.open_nursery() as nursery:
                for _ in range(CALLS):
                    nursery.start_soon(partial(step.ask, step.rng.choice(reads), at=node, seconds=CALL_SECONDS))
    finally:
        step.shared.has_crowd = False


CROWD_STEPS: Final[dict[str, StepFunction]] = {"crowd": crowd}
