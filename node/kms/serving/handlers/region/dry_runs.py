"""Validates a dry run. Dispatch then executes its requests (`api/dry_runs.py`)."""

from typing import Final

from keycluster.cluster.wire.dry_runs import SIMULATE_REQUESTS, SimulateRequestsRequest, SimulateRequestsResponse
from keycluster.cluster.wire.errors import ValidationException
from keycluster.node.kms.serving.framework.invocation import Handler, Invocation


def simulate_requests(call: Invocation, request: SimulateRequestsRequest) -> SimulateRequestsResponse:
    if len(request.operations) != len(request.requests):
        raise ValidationException("Operations and Requests must have the same length.")
    return SimulateRequestsResponse()


HANDLERS: Final[dict[str, Handler]] = {SIMULATE_REQUESTS: simulate_requests}
