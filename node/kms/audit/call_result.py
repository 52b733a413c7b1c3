"""The result of a call, as a server passes it through the audit gate."""

from enum import Enum
from typing import Any, Final

import msgspec

from keycluster.cluster.schema.commands import Caller, CommandBody, Receipt
from keycluster.cluster.schema.iam.credentials import WebIdentity
from keycluster.cluster.types import KeyId
from keycluster.cluster.wire.denial import Denial
from keycluster.cluster.wire.errors import KmsError


class Audience(Enum):
    """The accounts whose audit record may list a key or role."""

    BOTH = "both"
    """The call was authorised for the resource, or named it by ARN and it exists. Its owner gets a copy of the record.
    """
    CALLER = "caller"
    """Only the caller: the request names the resource, which may not exist."""
    OWNER = "owner"
    """Only the owner: access to the resource was denied, and the caller must not learn that it exists."""


BOTH: Final = Audience.BOTH


class CallDetails(msgspec.Struct, gc=False):
    """Audit data that is in neither the request nor the response. It is collected while the call executes."""

    resources: dict[str, Audience] = {}
    """The keys and roles involved, by ARN."""
    denied_reference: str = ""
    """The key id, ARN or alias to which access was denied. `resources.py` resolves it."""
    denied_key_id: str = ""
    """The id of the key to which access was denied, if only a ciphertext identifies it."""
    denial: Denial | None = None
    """The cause of an AccessDeniedException, if a policy decided it."""
    command: CommandBody | None = None
    """The Raft command that a write request proposed. None for operator calls."""
    receipt: Receipt | None = None
    """The receipt of a write that has been applied."""
    web_identity: WebIdentity | None = None
    """The claims of the caller's identity token, once it is verified."""
    certificate_holder: Caller | None = None
    """Set if the caller has presented a certificate to a trust anchor that exists. It may not be valid."""
    has_verified_chain: bool = False
    """Whether one of the trust anchor's CAs has issued that certificate, and its key has signed the request."""
    cause: str = ""
    """The error's message for the trust anchor's account, if the caller gets a vaguer one."""
    audited_account: str = ""
    """The account in which the caller, an operator, makes this read (`as_auditor`)."""
    operation: str = ""
    """The operation's name, for when `CallResult.operation` is empty because the credentials were rejected."""
    material: bytes = b""
    """The material with which an HSM has served an Encrypt. Neither the response nor its blob names it."""
    is_counted: bool = False
    """Whether the call has been counted against a rate limit. Its handler may run several times."""


class StoreMaterial(msgspec.Struct, frozen=True, gc=False):
    """A material with which an HSM has served a call."""

    key_id: KeyId
    name: bytes
    encrypts: bool


class CallResult(msgspec.Struct, frozen=True):
    """The result of one request. Either `response` or `error` is set, never both.

    The class must not use `gc=False`: an error may refer back to an object that holds the result, and only the garbage
    collector can free such a cycle.
    """

    number: int
    """The request's number on its connection. The native API's client chooses it; the AWS API counts requests."""
    operation: str
    """The operation name in the request, possibly an unknown one. Empty if the request was rejected before that."""
    caller: Caller | None
    """The authenticated caller, or None if authentication failed."""
    response: msgspec.Struct | None
    error: KmsError | None
    request: Any = None
    """The decoded request, or None if it wasn't decoded."""
    request_id: bytes = b""
    """The request id of a write or an operator call."""
    stores: tuple[str, ...] = ()
    """The custom key stores whose HSMs served the call. The response is sent only if all are still connected."""
    logged_as: str = ""
    """The request id in the HSMs' logs or a linked region's trail. The response and the audit record use it too."""
    details: CallDetails | None = None
    materials: tuple[StoreMaterial, ...] = ()
    """The response is sent only if none of these has been disabled meanwhile."""
