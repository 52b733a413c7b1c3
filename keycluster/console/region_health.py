"""Collects the nodes' statuses for the overview.

While the overview is visible, it makes an audited NodeStatus call to each node every few seconds. It marks a disk as
full only once the region rejects writes.
"""

from typing import Final

from keycluster.client import errors
from keycluster.client.key_client import KeyClient
from keycluster.cluster.wire.admin import NodeStatusResponse
from keycluster.console.failures import Outcome, attempt_all
from keycluster.health.region import RegionHealth, assess

STATUS_S_MAX: Final = 2.0


async def region_health(client: KeyClient) -> RegionHealth:
    """Asks all nodes concurrently. Raises `AccessDeniedException` unless the caller is an operator."""
    known = {str(node.node): node.az for node in client.statistics()}
    outcomes: list[Outcome[NodeStatusResponse]] = await attempt_all(
        *(client.at(name).node_status(timeout=STATUS_S_MAX) for name in known)
    )
    failures = {name: outcome.failure for name, outcome in zip(known, outcomes, strict=True) if outcome.failure}
    for failure in failures.values():
        if failure.is_denied:
            raise errors.AccessDeniedException(failure.message)
    statuses = [outcome.value for outcome in outcomes if outcome.value is not None]
    return assess(known, statuses, {name: failure.message for name, failure in failures.items()})
