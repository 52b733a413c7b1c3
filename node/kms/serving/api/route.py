"""Types used by dispatch: an API's routes, and requests that can't be completed immediately."""

from collections.abc import Awaitable, Callable, Hashable
from typing import Any, override

import msgspec

from keycluster.cluster.schema.commands import Caller
from keycluster.cluster.schema.operation import Operation, Plane
from keycluster.cluster.types import Instant, RunningTime
from keycluster.cluster.wire.errors import KmsError, ValidationException
from keycluster.node.kms.audit.call_result import CallDetails
from keycluster.node.kms.serving.framework.invocation import Handler
from keycluster.node.kms.serving.framework.key_store_request import KeyStoreRequest
from keycluster.node.kms.serving.framework.operator_context import OperatorCall
from keycluster.node.kms.serving.registry import response_type

OperatorHandler = Callable[[OperatorCall[Any]], Awaitable[msgspec.Struct]]


class Route:
    """One operation of one API: the decoder for its requests, and its handler.

    Request fields for unsupported features are rejected here, for all APIs.
    """

    __slots__ = ("decode", "handler", "is_inline", "name", "operation", "response_decoder", "unavailable")

    def __init__(self, operation: Operation, handler: Handler | OperatorHandler, decode: Callable[[Any], Any]) -> None:
        self.operation = operation
        self.name = operation.name
        self.handler: Callable[..., Any] = handler
        self.decode = _refusing(operation.refused, decode) if operation.refused else decode
        """Decodes a request from the form that the API's server passes in. Raises SerializationException or
        ValidationException."""
        self.unavailable = operation.unavailable
        self.is_inline = operation.plane is Plane.DATA
        if operation.plane is Plane.WRITE:
            self.response_decoder = msgspec.msgpack.Decoder(response_type(operation))


def _refusing(refused: tuple[str, ...], decode: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """Wraps `decode` to reject requests that set a field of an unsupported feature (`refused`). An empty list or zero
    counts as unset."""

    def decode_offered(content: Any) -> Any:
        request = decode(content)
        for name in refused:
            if getattr(request, name):
                member = "".join(map(str.capitalize, name.split("_")))
                raise ValidationException(f"The {member} parameter is not supported.")
        return request

    return decode_offered


class DelayedRefusal(msgspec.Struct, frozen=True, gc=False):
    """An error that is sent a fixed time after its request, so that its latency reveals nothing."""

    refusal: KmsError
    since: Instant
    """Arrival time of the request, on the node's clock."""


class PendingRequest(msgspec.Struct, frozen=True, gc=False):
    """A request that can't be completed immediately. It holds no reference to the frame in which it arrived."""

    route: Route
    caller: Caller
    request: Any
    number: int
    ask: KeyStoreRequest | None = None
    """The HSM request that the handler returned for a key in a custom key store, or None if this request doesn't wait
    for an HSM."""
    held_back: DelayedRefusal | None = None
    """Set if the request is already rejected and only has to wait out the fixed delay."""
    computed: dict[Hashable, Any] = {}
    """Results of the computations that ran in worker threads for this request's handler (see `Invocation`). Each
    instance gets its own dict."""
    details: CallDetails = msgspec.field(default_factory=CallDetails)
    auditor: Caller | None = None
    """The operator who makes this read in the account of `caller` (`as_auditor`)."""

    @property
    def sender(self) -> Caller:
        """The caller that the result names, and whose account is charged for it."""
        return self.auditor or self.caller

    @override
    def __repr__(self) -> str:
        """Omits the request and the computed values, which may be secret."""
        return f"PendingRequest({self.route.name}, {self.number})"


class RequestOptions(msgspec.Struct, frozen=True, gc=False):
    """The deadline, timestamp and request id with which a pending request is executed."""

    deadline: float
    """The request's deadline, on trio's clock."""
    asked: RunningTime
    """`Dispatch.running_time` when the request was read. The age of its command is measured from this."""
    request_id: bytes | None
    """The client's request id, or None to have the node generate one."""
