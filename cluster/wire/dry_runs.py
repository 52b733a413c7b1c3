"""The request and response of a dry run (docs/internals/decisions/dry-runs.md).

They exist only in the native API. Fields are named and encoded like those in operations.py.
"""

from typing import Annotated, Final

from keycluster.cluster.wire.constraints import Length, Pattern
from keycluster.cluster.wire.shape import Shape

SIMULATE_REQUESTS: Final = "SimulateRequests"
STEPS_MAX: Final = 64
OperationText = Annotated[str, Length(1, 64), Pattern(r"^([a-z]+:)?[A-Za-z]+$")]


class SimulateRequestsRequest(Shape, frozen=True, kw_only=True):
    """The requests run in order, as the caller's, on a copy of the state that is then discarded."""

    operations: Annotated[tuple[OperationText, ...], Length(1, STEPS_MAX)]
    requests: Annotated[tuple[bytes, ...], Length(1, STEPS_MAX)]
    """Each operation's request, in msgpack."""


class SimulateRequestsResponse(Shape, frozen=True, kw_only=True):
    response: bytes | None = None
    """The last request's response, in msgpack. The ids and secrets that it has generated are worthless."""
    error_code: str | None = None
    """The error of the first request that failed. Later ones didn't run."""
    error_message: str | None = None
    is_change: bool = False
    """False if the requests leave the region exactly as it is."""
    needs_approval: bool = False
    """Whether officers would have to approve a request. The dry run goes on as if they had."""
