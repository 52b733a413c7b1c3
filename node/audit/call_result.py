"""What a server has to say to a caller, as it goes through the gate."""

from enum import Enum
from typing import Any, Final

import msgspec

from keycluster.cluster.schema.commands import Caller, CommandBody, Receipt
from keycluster.cluster.schema.records import WebIdentity
from keycluster.cluster.wire.errors import KmsError


class Audience(Enum):
    """Whose audit record may list a key or role."""

    BOTH = "both"
    """The call was authorised for it, or named it by its ARN and it exists. Its owner gets a copy of the record."""
    CALLER = "caller"
    """The request names it. It may not exist."""
    OWNER = "owner"
    """The call was denied on it, and the caller must not learn that it exists."""


BOTH: Final = Audience.BOTH  # For the hot path: a global name is found ten times as fast.


class CallDetails(msgspec.Struct, gc=False):
    """Facts for a call's audit record that neither its request nor its response has. Filled while it is carried out."""

    resources: dict[str, Audience] = {}
    """Keys and roles, by their ARNs."""
    denied_reference: str = ""
    """The key id, ARN or alias on which the call was denied. `resources.py` looks it up."""
    denied_key_id: str = ""
    """The same for a key that only a ciphertext names."""
    command: CommandBody | None = None
    """A write's command, unless it is an operator's."""
    receipt: Receipt | None = None
    """Set once a write was carried out."""
    web_identity: WebIdentity | None = None
    """The claims of the caller's identity token, once it is verified."""
    operation: str = ""
    """The operation of a request whose answer names none, because its credentials were refused."""


class CallResult(msgspec.Struct, frozen=True):
    """The answer to one request. Either `response` or `error` is set, never both.

    The class must not have `gc=False`: an error may refer back to an object that holds the answer, and only the garbage
    collector can free such a cycle.
    """

    number: int
    """The request's number on its connection: chosen by the client at the native API, counted by the AWS API."""
    operation: str
    """The name in the request, which may be unknown. Empty if the request was refused before its name was read."""
    caller: Caller | None
    """None if the caller wasn't authenticated."""
    response: msgspec.Struct | None
    error: KmsError | None
    request: Any = None
    """None if the request wasn't decoded."""
    request_id: bytes = b""
    """Of a change, or of an operator's call."""
    stores: tuple[str, ...] = ()
    """The custom key stores whose HSMs were asked for it. Unless all are still connected, the answer may not leave."""
    logged_as: str = ""
    """The id by which HSMs have the request in their logs. The trail shows the same."""
    details: CallDetails | None = None


def without_trace(error: KmsError) -> KmsError:
    """Removes the traceback and the causes from an error that becomes an answer, and returns the error.

    A traceback refers to stack frames, and so to the request and to the list that contains this answer. Such a cycle
    stays in memory until the garbage collector runs. A client whose large requests are refused could fill the memory
    faster than that.
    """
    error.__traceback__ = error.__context__ = error.__cause__ = None
    return error
