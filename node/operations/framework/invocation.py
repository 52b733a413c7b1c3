"""One call being carried out: it gives a handler the keys that its caller may use.

The catalogue says what a policy must allow and in which state a key allows the operation. `carry_out` returns no
response of a handler that hasn't checked both, for each key that it uses: a forgotten check refuses, it doesn't let
through. Writes get an invocation too, but `apply` makes their checks.
"""

from collections.abc import Callable, Hashable
from typing import Any, Final

from keycluster.cluster.authorisation.resolve import key_arn, resolve
from keycluster.cluster.authorisation.resources import is_role
from keycluster.cluster.schema.commands import Caller
from keycluster.cluster.schema.key_stores import state_in_store
from keycluster.cluster.schema.limits import ALIAS_PREFIX
from keycluster.cluster.schema.operations import KeyStates, Operation, check_key, check_key_state
from keycluster.cluster.schema.records import KeyRecord
from keycluster.cluster.types import KeyId
from keycluster.cluster.wire.errors import AccessDeniedException, InvalidArnException
from keycluster.node.audit.call_result import BOTH, Audience, CallDetails
from keycluster.node.operations.caches.cached_key import CachedKey
from keycluster.node.operations.framework.node_context import NodeContext

_ANY_STATE: Final = KeyStates.ANY  # An enumeration's member takes ten times as long to look up as a global name.


class AuthorisationSkipped(Exception):
    """A handler answered without asking whether caller and key state allow it: a fault of ours."""


class Invocation:
    """One call, by whom, of which operation, at which node."""

    __slots__ = (
        "authorised",
        "caller",
        "clearances",
        "computed",
        "details",
        "node",
        "operation",
        "request",
        "request_id",
    )

    def __init__(
        self,
        operation: Operation,
        caller: Caller,
        node: NodeContext,
        *,
        request_id: bytes = b"",
        request: Any = None,
        computed: dict[Hashable, Any] | None = None,
        details: CallDetails | None = None,
    ) -> None:
        self.operation = operation
        self.caller = caller
        self.node = node
        self.clearances = 0
        """How many keys the caller may use, in a state that allows the operation. Not counted for writes."""
        self.authorised: CachedKey | None = None
        """The last key that the caller may use. Its state is still to be checked."""
        self.request_id = request_id
        """For writes: all attempts at one change have the same."""
        self.request = request
        """What is asked for. Conditions in policies may ask what it says."""
        self.computed = computed
        """The results of slow work that earlier runs of the handler have asked for (`slow.py`)."""
        self.details = CallDetails() if details is None else details
        """Collects the keys and roles that the call is authorised for or denied on."""

    def authorise(self) -> None:
        """For a call on no key in particular. Raises AccessDeniedException unless the caller may make it."""
        self.node.rights.check_on(self.caller, self.operation.action, "*", self.request)
        if self.operation.key_states is None or self.operation.key_states is _ANY_STATE:
            self.clearances += 1

    def authorise_on(self, resource: str) -> None:
        """Raises AccessDeniedException unless the caller may ask this about a user or role of its account, by ARN."""
        if is_role(resource):
            self.details.resources[resource] = Audience.CALLER
        self.node.rights.check_on(self.caller, self.operation.action, resource, self.request)
        self.clearances += 1

    def resolve(self, reference: str) -> CachedKey:
        """The key that an id, ARN, alias or alias ARN names, if the caller may do this with it.

        Raises NotFoundException, InvalidArnException or AccessDeniedException. `check_state` must follow.
        """
        self.authorised = key = self._authorised(reference, self.operation.action)
        return key

    def resolve_destination(self, reference: str) -> CachedKey:
        """As `resolve`, for the key that ReEncrypt encrypts under: a policy allows that by an action of its own."""
        self.authorised = key = self._authorised(reference, self.operation.destination_action or "")
        return key

    def _authorised(self, reference: str, action: str) -> CachedKey:
        try:
            key = self.node.resolve(reference, self.caller, action=action, request=self.request)
        except AccessDeniedException:
            self.details.denied_reference = reference
            raise
        self.details.resources[key.arn] = BOTH
        return key

    def claimed_key(self, key_id: KeyId) -> CachedKey | None:
        """The key that a blob claims, or None if there is none that the caller may use. Both take the same time."""
        self.authorised = key = self.node.claimed_key(
            key_id, self.caller, action=self.operation.action, request=self.request
        )
        if key is None:
            self.details.denied_key_id = key_id
        else:
            self.details.resources[key.arn] = BOTH
        return key

    def check_state(self, key: CachedKey) -> None:
        """Raises DisabledException or KMSInvalidStateException unless the key's state allows the operation."""
        if key is not self.authorised:
            raise AuthorisationSkipped(self.operation.name)
        record, state = key.record, key.record.state
        if record.custom_key_store_id:
            state = state_in_store(record, self.node.key_store(record.custom_key_store_id))
        elif record.imported is not None:
            state = record.state_at(self.node.now())
        check_key_state(self.operation, state, key.arn)
        self.clearances += 1

    def record(self, reference: str) -> KeyRecord:
        """The record of the key that a key id or key ARN names, authorised and in a state that allows the operation."""
        refuse_alias(reference)
        key = self._authorised(reference, self.operation.action)
        check_key(self.operation, key.record, key.arn, self.node.view)
        self.clearances += 1
        return key.record

    def own_record(self, reference: str) -> KeyRecord:
        """The same for an operation that key policies have no say in: `authorise` has decided. Only for keys of the
        caller's account."""
        refuse_alias(reference)
        region = self.node.region_record
        key = resolve(self.node.view, reference, self.caller, region, action=self.operation.action, aliases=False)
        self.details.resources[key_arn(region, key.account, key.key_id)] = BOTH
        return key


def refuse_alias(reference: str) -> None:
    """Raises InvalidArnException for an alias or alias ARN where AWS takes a key's id or ARN alone."""
    if reference.rpartition(":")[2].startswith(ALIAS_PREFIX):
        raise InvalidArnException("Key Aliases are not supported for this operation.")


def check_write(operation: Operation, request: Any) -> None:
    """Checks the key that a write names, before there is a command. `apply` looks it up and authorises."""
    reference = getattr(request, "key_id", None) or getattr(request, "target_key_id", None)
    if reference is not None and not operation.aliases:
        refuse_alias(reference)


Handler = Callable[[Invocation, Any], Any]
"""Returns the response; for a write, the body of its command. Raises KmsError. Never waits."""


def carry_out(
    operation: Operation,
    handler: Handler,
    caller: Caller,
    node: NodeContext,
    request: Any,
    *,
    computed: dict[Hashable, Any] | None = None,
    details: CallDetails | None = None,
) -> Any:
    """The handler's response. Raises KmsError, or `AuthorisationSkipped`."""
    invocation = Invocation(operation, caller, node, request=request, computed=computed, details=details)
    response = handler(invocation, request)
    if invocation.clearances < operation.clearances:
        raise AuthorisationSkipped(operation.name)
    return response
