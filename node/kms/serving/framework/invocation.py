"""The context of one request, through which a handler gets the keys that its caller may use.

The catalogue specifies the action that a policy must allow, and the key states that allow the operation. `carry_out`
returns a handler's response only if the handler has checked both, for each key that it uses, so a forgotten check fails
closed. Writes get an invocation too, but `apply` makes their checks.
"""

from collections.abc import Callable, Hashable
from typing import Any, Final

from keycluster.cluster.authorisation.request_context import NO_VALUES, Values
from keycluster.cluster.authorisation.resolve import key_arn, parse_reference, resolve
from keycluster.cluster.authorisation.resources import is_role
from keycluster.cluster.rerun import RerunHandler
from keycluster.cluster.schema.commands import Caller
from keycluster.cluster.schema.key_stores.records import state_in_store
from keycluster.cluster.schema.keys.records import KeyRecord
from keycluster.cluster.schema.keys.states import check_key, check_key_state
from keycluster.cluster.schema.limits import ALIAS_PREFIX
from keycluster.cluster.schema.multi_region.records import may_have_lost_keys
from keycluster.cluster.schema.operation import KeyStates, Operation, Plane
from keycluster.cluster.schema.region.archive import load_archive
from keycluster.cluster.schema.region.backups import load_recovery_key
from keycluster.cluster.types import KeyId
from keycluster.cluster.wire.arn import resource_of
from keycluster.cluster.wire.errors import MAY_BE_LOST, AccessDeniedException, InvalidArnException, NotFoundException
from keycluster.cluster.wire.key_ids import is_multi_region
from keycluster.node.kms.audit.call_result import BOTH, Audience, CallDetails
from keycluster.node.kms.serving.caches.cached_key import CachedKey
from keycluster.node.kms.serving.framework.node_context import NodeContext

_DATA: Final = Plane.DATA  # Looking up a global name is ten times as fast as an enum member.
WITHOUT_LASTING_RESULT: Final = frozenset({"Decrypt", "DescribeKey", "Verify", "VerifyMac"})
"""The operations that the archive doesn't delay, because they return nothing that will need the key later."""


class AuthorisationSkipped(Exception):
    """A handler responded without checking the caller's permissions and the key's state. This is always a bug."""


class NotArchivedYet(RerunHandler):
    """The archive doesn't have the key's material yet. Run the handler again later."""

    def __init__(self, arn: str, *, has_recovery_key: bool) -> None:
        if has_recovery_key:
            cause = "the archive's store is unreachable or slow. If this lasts, an operator can repair it"
        else:
            cause = "the archive needs a recovery key. An operator can run `keycluster recovery-key create`"
        super().__init__(
            f"{arn} can't be used until the region has archived it, and {cause}, or risk the key's loss with "
            "`keycluster region archive release`."
        )


class Invocation:
    """One request in progress: its operation, its caller, and the node that serves it."""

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
        """The number of keys that have passed both the permission check and the state check. Unused for writes."""
        self.authorised: CachedKey | None = None
        """The last key that passed the permission check. Its state still has to be checked."""
        self.request_id = request_id
        """The idempotency token of a write, which all of its retries share."""
        self.request = request
        """The request's wire type, which supplies condition values."""
        self.computed = computed
        """The results of computations that earlier runs of the handler offloaded to worker threads (`slow.py`)."""
        self.details = CallDetails() if details is None else details
        """Collects the keys and roles on which the request was allowed or denied."""

    def authorise(self) -> None:
        """Raises AccessDeniedException unless the caller may perform an operation that targets no particular key."""
        self.node.authoriser.check_on(self.caller, self.operation.action, "*", self.request)
        if self.operation.key_states is None or self.operation.key_states is KeyStates.ANY:
            self.clearances += 1

    def authorise_on(self, resource: str, values: Values = NO_VALUES) -> None:
        """Raises AccessDeniedException unless the caller may perform the operation on this IAM resource's ARN.

        `values` are further condition values, such as the resource's tags.
        """
        if is_role(resource):
            self.details.resources[resource] = Audience.CALLER
        self.node.authoriser.check_on(self.caller, self.operation.action, resource, self.request, of_resource=values)
        self.clearances += 1

    def resolve(self, reference: str) -> CachedKey:
        """Returns the key that an id, ARN, alias or alias ARN refers to, after authorising the operation on it.

        Raises NotFoundException, InvalidArnException or AccessDeniedException. `check_state` must be called next.
        """
        self.authorised = key = self._authorised(reference, self.operation.action)
        return key

    def resolve_destination(self, reference: str) -> CachedKey:
        """Like `resolve`, for the destination key of ReEncrypt, which has a policy action of its own."""
        self.authorised = key = self._authorised(reference, self.operation.destination_action or "")
        return key

    def _authorised(self, reference: str, action: str) -> CachedKey:
        try:
            key = self.node.resolve(reference, self.caller, action=action, request=self.request)
        except AccessDeniedException:
            self.details.denied_reference = reference
            raise
        except NotFoundException as error:
            if self._may_be_lost(reference):
                raise NotFoundException(error.message, reason=MAY_BE_LOST) from None
            raise
        self.details.resources[key.arn] = BOTH
        return key

    def _may_be_lost(self, reference: str) -> bool:
        """Whether a reference that wasn't found names a multi-Region key that a restore may have lost.

        An alias doesn't count: it may have been deleted since, and its key disabled.
        """
        node, region = self.node, self.node.region_record
        name = parse_reference(reference, self.caller, region, aliases=True).name
        return is_multi_region(name) and may_have_lost_keys(node.view, region, self.caller.account, node.now())

    def claimed_key(self, key_id: KeyId) -> CachedKey | None:
        """Returns the key named in a ciphertext blob, or None if it doesn't exist or the caller may not use it.

        The two failures take the same time. Raises the denials that account rule A9 lets the caller see.
        """
        try:
            self.authorised = key = self.node.claimed_key(
                key_id, self.caller, action=self.operation.action, request=self.request, details=self.details
            )
        except AccessDeniedException:
            self.details.denied_key_id = key_id
            raise
        if key is None:
            self.details.denied_key_id = key_id
        else:
            self.details.resources[key.arn] = BOTH
        return key

    def check_state(self, key: CachedKey) -> None:
        """Raises DisabledException or KMSInvalidStateException unless the key's state allows the operation.

        Raises `NotArchivedYet` if the operation's result could outlive the key, and ThrottlingException.
        """
        if key is not self.authorised:
            raise AuthorisationSkipped(self.operation.name)
        record, state = key.record, key.record.state
        if record.custom_key_store_id:
            state = state_in_store(record, self.node.key_store(record.custom_key_store_id))
        elif record.imported is not None or record.multi_region is not None:
            state = record.state_at(self.node.now())
        check_key_state(self.operation, state, key.arn)
        if not key.is_released:
            self._check_released(key)
        # Only now, so that nobody without the permission can use up the owner's rate limit.
        operation = self.operation
        if operation.plane is _DATA and operation.clearances == 1 and not self.details.is_counted:
            self.node.count_use(record.account, self.caller.principal)
            self.details.is_counted = True
        self.clearances += 1

    def count_both(self, source: CachedKey, destination: CachedKey) -> None:
        """Counts a permitted ReEncrypt against both owners' rate limits, or neither. Raises ThrottlingException."""
        if not self.details.is_counted:
            self.node.count_both(source.record.account, destination.record.account, self.caller.principal)
            self.details.is_counted = True

    def _check_released(self, key: CachedKey) -> None:
        # The region's row is cached, whereas proving the archive's row absent would slow down each key's first use.
        archive = load_archive(self.node.view) if self.node.region_record.has_archive else None
        if archive is None or (key.record.backing_keys and not archive.withholds(key.record.current.index)):
            key.is_released = True
        elif self.operation.name not in WITHOUT_LASTING_RESULT:
            raise NotArchivedYet(key.arn, has_recovery_key=load_recovery_key(self.node.view) is not None)

    def record(self, reference: str) -> KeyRecord:
        """Returns the record for a key id or key ARN, after checking the caller's permission and the key's state."""
        refuse_alias(reference)
        key = self._authorised(reference, self.operation.action)
        check_key(self.operation, key.record, key.arn, self.node.view)
        self.clearances += 1
        return key.record

    def own_record(self, reference: str) -> KeyRecord:
        """Returns the record of a key in the caller's account, without evaluating its key policy.

        This is for operations that only identity policies decide, after `authorise` has been called.
        """
        refuse_alias(reference)
        region = self.node.region_record
        key = resolve(self.node.view, reference, self.caller, region, action=self.operation.action, aliases=False)
        self.details.resources[key_arn(region, key.account, key.key_id)] = BOTH
        return key


def refuse_alias(reference: str) -> None:
    """Raises InvalidArnException for an alias or alias ARN, in operations where AWS accepts only a key id or ARN."""
    if resource_of(reference).startswith(ALIAS_PREFIX):
        raise InvalidArnException("Key Aliases are not supported for this operation.")


def check_write(operation: Operation, request: Any) -> None:
    """Rejects an alias where a write requires a key id or ARN. `apply` resolves the key and authorises the caller."""
    reference = getattr(request, "key_id", None) or getattr(request, "target_key_id", None)
    if reference is not None and not operation.aliases:
        refuse_alias(reference)


Handler = Callable[[Invocation, Any], Any]
"""A handler returns the response or, for a write, the body of its command. It raises KmsError, and never blocks."""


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
    """Runs a handler and returns its response. Raises KmsError, or `AuthorisationSkipped`."""
    invocation = Invocation(operation, caller, node, request=request, computed=computed, details=details)
    response = handler(invocation, request)
    if invocation.clearances < operation.clearances:
        raise AuthorisationSkipped(operation.name)
    return response
