"""A common interface to a region's two APIs for all workload steps, and its implementation for the native API."""

import re
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from contextvars import ContextVar
from typing import Any, Final, Protocol

from keycluster.client.credentials import Credentials
from keycluster.client.key_client import KeyClient
from keycluster.cluster.schema.operation import Plane, Service
from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.cluster.wire.custody import CLAIM_BYTES
from keycluster.cluster.wire.operations import Shape

CHANGES: Final = frozenset(name for name, operation in OPERATIONS.items() if operation.plane is Plane.WRITE) | {
    "CreateAccessKey",
    "DeactivateAccessKey",
    "ConfirmTime",
}
"""The write operations. Each carries a request id, which makes it idempotent."""

_SERVICES: Final = (Service.IAM, Service.STS, Service.ROLES_ANYWHERE)
"""Services whose operation names have a prefix such as `iam:`. Each service's types are in a module of the same name.
"""

type Answered = tuple[Shape, str | None]
"""A response and the node that sent it, if known."""


class ApiClient(Protocol):
    """A client of one of the two APIs. `kind` names the API. Request ids of one API mean nothing to the other."""

    @property
    def kind(self) -> str: ...

    @property
    def sends_ids(self) -> bool:
        """Whether writes carry request ids. Without them the region can't tell a retry from a new write."""
        ...

    @property
    def nodes(self) -> tuple[str, ...]:
        """The nodes that this client can call, sorted."""
        ...

    async def ask(self, request: Shape, *, at: str | None, seconds: float, request_id: bytes | None = None) -> Answered:
        """Performs one call, including the client's own retries. If `at` is set, only that node is called.

        Raises KeyclusterError, which `outcome_of` classifies. `DeadlineExceeded` means that the outcome is unknown.
        """
        ...


OpenApiClient = Callable[[Credentials], AbstractAsyncContextManager[ApiClient]]
"""Opens a separate client with the given access key. Raises KeyclusterError."""


def operation_of(request: Shape) -> str:
    """The name of the request's operation in the catalogue."""
    kind = type(request)
    service, name = kind.__module__.rpartition(".")[2], kind.__name__.removesuffix("Request")
    return f"{service}:{name}" if service in _SERVICES else name


_chosen: ContextVar[list[bytes] | None] = ContextVar("request ids", default=None)


def request_ids(fresh: Callable[[], bytes]) -> Callable[[], bytes]:
    """Returns a source of request ids for a `KeyClient`, which lets a `NativeApiClient` choose the id of a call.

    The chosen id is returned only once, which exposes a client that wrongly draws a new id for each attempt.
    """

    def next_id() -> bytes:
        chosen = _chosen.get()
        return chosen.pop() if chosen else fresh()

    return next_id


class NativeApiClient:
    """An open `KeyClient`, whose request ids come from `request_ids`."""

    kind = "native"
    sends_ids = True

    def __init__(self, key_client: KeyClient) -> None:
        self.key_client = key_client

    @property
    def nodes(self) -> tuple[str, ...]:
        return tuple(sorted(node.node for node in self.key_client.statistics()))

    async def ask(self, request: Shape, *, at: str | None, seconds: float, request_id: bytes | None = None) -> Answered:
        operations: Any = self.key_client if at is None else self.key_client.at(at)
        service, _, operation = operation_of(request).rpartition(":")
        of_service = getattr(operations, service) if service else operations
        method: Callable[..., Any] = getattr(of_service, _method_of(operation))
        members = {name: getattr(request, name) for name in request.__struct_fields__}
        if "claim" in members:  # Any client may repeat a write under its id. Its own claim would make that another one.
            members["claim"] = bytes(CLAIM_BYTES)
        given = {name: value for name, value in members.items() if value is not None}
        before = _chosen.set(None if request_id is None else [request_id])
        try:
            return await method(**given, timeout=seconds), at
        finally:
            _chosen.reset(before)


def _method_of(operation: str) -> str:
    """The name of the operation's method, as in boto3."""
    return re.sub(r"(?<!^)(?=[A-Z])", "_", operation).lower()
