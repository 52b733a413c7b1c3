"""What dispatch passes on: operations as an API offers them, and requests that can't be answered at once."""

from collections.abc import Awaitable, Callable, Hashable
from typing import Any

import msgspec

from keycluster.cluster.schema.commands import Caller
from keycluster.cluster.schema.operations import Operation, Plane
from keycluster.cluster.types import Instant, RunningTime
from keycluster.cluster.wire.errors import KmsError, ValidationException
from keycluster.node.audit.call_result import CallDetails
from keycluster.node.operations.framework.invocation import Handler
from keycluster.node.operations.framework.key_store_request import KeyStoreRequest
from keycluster.node.operations.handlers.admin import OperatorCall
from keycluster.node.operations.registry import response_type

OperatorHandler = Callable[[OperatorCall], Awaitable[msgspec.Struct]]


class Route:
    """One operation as one API offers it: how its requests are decoded, and what carries them out.

    Members of a request that stand for what isn't offered are refused here, for all APIs.
    """

    __slots__ = ("decode", "handler", "is_inline", "name", "operation", "response_decoder", "unavailable")

    def __init__(self, operation: Operation, handler: Handler | OperatorHandler, decode: Callable[[Any], Any]) -> None:
        self.operation = operation
        self.name = operation.name
        self.handler: Callable[..., Any] = handler
        self.decode = _refusing(operation.refused, decode) if operation.refused else decode
        """Takes a request as the API's server hands it over. Raises SerializationException or ValidationException."""
        self.unavailable = operation.unavailable
        self.is_inline = operation.plane is Plane.DATA
        if operation.plane is Plane.WRITE:
            self.response_decoder = msgspec.msgpack.Decoder(response_type(operation))


def _refusing(refused: tuple[str, ...], decode: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """`decode`, but for requests that use a refused member. An empty list or a zero asks for nothing."""

    def decode_offered(content: Any) -> Any:
        request = decode(content)
        for name in refused:
            if getattr(request, name):
                member = "".join(map(str.capitalize, name.split("_")))
                raise ValidationException(f"The {member} parameter is not supported.")
        return request

    return decode_offered


class DelayedRefusal(msgspec.Struct, frozen=True, gc=False):
    """A refusal that has to come at a certain time."""

    refusal: KmsError
    since: Instant
    """When the request came, on the node's clock."""


class PendingRequest(msgspec.Struct, frozen=True, gc=False):
    """A request that can't be answered at once. It keeps nothing of the frame that it came in."""

    route: Route
    caller: Caller
    request: Any
    number: int
    ask: KeyStoreRequest | None = None
    """What its handler wants to know of a custom key store's HSMs. None: it waits for something else."""
    held_back: DelayedRefusal | None = None
    """It is refused, and is only to wait."""
    computed: dict[Hashable, Any] = {}
    """As in `Invocation`. Each request has its own."""
    details: CallDetails = msgspec.field(default_factory=CallDetails)

    def __repr__(self) -> str:
        """What was computed may be secret."""
        return f"Waiting({self.route.name}, {self.number})"


class RequestOptions(msgspec.Struct, frozen=True, gc=False):
    """Under which terms a waiting request is carried out."""

    deadline: float
    """On trio's clock."""
    asked: RunningTime
    """`Dispatch.running_time` when the request was read: the age of its command counts from there."""
    request_id: bytes | None
    """None: the node makes one."""
