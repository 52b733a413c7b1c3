"""Turns the writes of any code into a dry run (docs/internals/decisions/dry-runs.md).

    with DryRun() as run:
        await client.disable_key(key_id=key)  # Raises the region's error if the real call would.
        await client.describe_key(key_id=key)  # Shows the key as that write would leave it.

It holds for every `KeyClient` that the task and its children call, so no code path can forget to pass it on.
"""

from collections.abc import Awaitable, Callable
from contextvars import ContextVar, Token
from dataclasses import dataclass
from typing import Any, Final, Self

import msgspec

from keycluster.client import errors
from keycluster.client.calls import Operation
from keycluster.cluster.wire.errors import error_of
from keycluster.cluster.wire.shape import Shape
lazy from keycluster.cluster.wire.dry_runs import STEPS_MAX, SimulateRequestsResponse

CURRENT: Final[ContextVar[DryRun | None]] = ContextVar("dry_run", default=None)

_ALWAYS_REAL: Final = ("sts:", "rolesanywhere:CreateSession", "StartOperatorSession", "ListNodes", "SimulateRequests")
"""A client needs these to connect and to renew its credentials."""
_PREPARATION: Final = "GetParametersForImport"
"""It stores only an import token, which the import's dry run must find."""


class NotSimulated(errors.KeyClientError):
    """The region can't say whether a request would succeed."""


@dataclass(frozen=True, slots=True, repr=False)
class Write:
    operation: str
    request: Any
    encoded: bytes


Simulate = Callable[..., Awaitable["SimulateRequestsResponse"]]


class DryRun:
    """Can be entered again, for further requests after the same writes."""

    def __init__(self) -> None:
        self.writes: list[Write] = []
        """The writes that the region would accept."""
        self.last_request: Any = None
        """The latest write's request, accepted or not."""
        self.is_change = self.needs_approval = False
        self.gap: str | None = None
        """The reason why a request couldn't be tried. The code that made it may have swallowed the error."""
        self._region = ""
        self._generated: list[bytes] = []
        self._tokens: list[Token[DryRun | None]] = []

    def __enter__(self) -> Self:
        self._tokens.append(CURRENT.set(self))
        return self

    def __exit__(self, *_exception: object) -> None:
        CURRENT.reset(self._tokens.pop())

    def takes(self, operation: Operation[Any], region: str) -> bool:
        if operation.name.startswith((*_ALWAYS_REAL, _PREPARATION)):
            return False
        return operation.is_change or region == self._region

    async def call[R](self, operation: Operation[R], request: Shape, region: str, simulate: Simulate) -> R:
        """Sends the accepted writes and this request. Raises its error, or `NotSimulated`."""
        steps = [*self.writes, Write(operation.name, request, msgspec.msgpack.encode(request, enc_hook=str))]
        if operation.is_change:
            self.last_request = request
        if self._region not in ("", region) or len(steps) > STEPS_MAX:
            raise self._given_up(f"A dry run has at most {STEPS_MAX} requests, in one region.")
        # The region repeats all writes for each request, and a key then gets another id.
        if any(made_up in steps[-1].encoded for made_up in self._generated):
            raise self._given_up("A dry run can't use a key that it has created.")
        operations, requests = [one.operation for one in steps], [one.encoded for one in steps]
        try:
            result = await simulate(operations=operations, requests=requests)
        except (errors.UnsupportedOperationException, errors.RequestTooLarge) as error:
            raise self._given_up(getattr(error, "message", str(error))) from None
        if result.response is None:
            raise error_of(result.error_code or "", result.error_message or "")
        response = operation.decoder.decode(result.response)
        if operation.is_change:
            self.writes, self._region = steps, region
            self.is_change, self.needs_approval = result.is_change, result.needs_approval
            if (created := getattr(response, "key_metadata", None)) is not None:
                self._generated.append(created.key_id.encode())
        return response

    def _given_up(self, reason: str) -> NotSimulated:
        self.gap = self.gap or reason
        return NotSimulated(reason)
