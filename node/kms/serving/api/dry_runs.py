"""Executes a dry run (docs/internals/decisions/dry-runs.md).

Dispatch executes each request as usual, but with stand-ins for consensus and the HSMs, so that nothing lasts.
"""

from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Final, cast

import msgspec

from keycluster.cluster.environment import Helpers
from keycluster.cluster.schema.commands import Outcome
from keycluster.cluster.schema.operation import Operation, Plane, Service
from keycluster.cluster.state_machine.dry_run import DraftState
from keycluster.cluster.store.state import StateView
from keycluster.cluster.types import ClusterTime, LogIndex, RunningTime, Term
from keycluster.cluster.wire.admin import ListGrantsMadeByResponse
from keycluster.cluster.wire.arn import account_of
from keycluster.cluster.wire.dry_runs import SimulateRequestsResponse
from keycluster.cluster.wire.errors import AccessDeniedException, UnsupportedOperationException
from keycluster.node.kms.audit.call_result import BOTH, CallResult
from keycluster.node.kms.serving.api.route import PendingRequest, RequestOptions, Route
from keycluster.node.kms.serving.api.store_calls import StoreCall, StoreCalls
from keycluster.node.kms.serving.framework.key_store_request import KeyStoreRequest
from keycluster.node.kms.serving.framework.node_context import NodeContext
from keycluster.node.kms.serving.framework.operator_context import OperatorContext
from keycluster.node.kms.serving.registry import OPERATOR_HANDLERS
from keycluster.node.kms.upkeep.consensus.interface import Consensus

OPERATOR_OPERATIONS: Final = frozenset(
    {
        *("CreateAccount", "NameAccount", "SuspendAccount", "ResumeAccounts", "CloseAccount", "AbandonKeyStore"),
        *("ListAccounts", "DescribeAccount", "SetAccountQuota", "SetDefaultRateLimit", "ConfirmWipe"),
        *("SetGuardrail", "GetGuardrail", "ResetKeyPolicy", "RevokeGrantsMadeBy", "ListGrantsMadeBy"),
        *("DeactivateAccessKey", "ListAccessKeys", "DeregisterIssuer", "RemoveAccountFromOrganisation"),
        *("UnbindOperator", "ListOperatorBindings", "RevokePerson", "ReinstatePerson", "ListPeople"),
    }
)
"""Those whose handlers need only the state. Others would report that the node lacks a part, such as its backups."""
_OWN_OPERATIONS: Final = frozenset(
    {
        *("ListKeyMaterials", "DisableKeyMaterial", "EnableKeyMaterial"),
        *("ListRoleSessions", "RevokeRoleSessions", "CheckSessionClaims"),
    }
)
_TOO_SLOW: Final = frozenset({"rolesanywhere:ImportCrl", "rolesanywhere:UpdateCrl"})
"""Applying a long CRL would hold up the event loop."""
_AWS_SERVICES: Final = frozenset({Service.KMS, Service.IAM, Service.ROLES_ANYWHERE})


type _Execute = Callable[[Route, bytes], Awaitable[CallResult]]


class _NoDryRun(BaseException):
    """Ends a dry run without a verdict. It passes dispatch's handlers of errors, so that it never becomes a refusal."""


def _check_has_dry_run(operation: Operation) -> None:
    """Logins and the use of keys have none, because their results are useful without a change of the state."""
    is_of_aws = operation.service in _AWS_SERVICES and operation.plane is not Plane.DATA and operation.is_signed
    if operation.name in _TOO_SLOW or not (is_of_aws or operation.name in _OWN_OPERATIONS | OPERATOR_OPERATIONS):
        raise _NoDryRun(f"A dry run can't include {operation.name}.")


class ProbesOnly:
    """Takes the place of `StoreCalls`. Any other request would create or destroy a key in the HSMs."""

    def __init__(self, stores: StoreCalls) -> None:
        self._stores, self.finish = stores, stores.finish

    def new(self, waiting: PendingRequest, terms: RequestOptions, ask: KeyStoreRequest) -> StoreCall:
        if not ask.is_probe:
            raise _NoDryRun("A dry run can't include a request that a key store's HSMs execute.")
        return self._stores.new(waiting, terms, ask)


class _DraftView(DraftState):
    applied_term: Term


class DraftConsensus:
    """The part of `Consensus` that handlers use. It applies each command at once, to the draft."""

    def __init__(
        self, real: NodeContext, helpers: Helpers, scheduled: Callable[[Callable[[], Outcome]], Awaitable[Outcome]]
    ) -> None:
        """`scheduled` runs work in the caller's share of the event loop. No limit on writes holds for a dry run."""
        self._real, self._scheduled = real.consensus, scheduled
        self.draft = _DraftView(lambda: real.view, real.view.applied_index)
        self.draft.applied_term = real.view.applied_term
        self.context = NodeContext(
            region=real.region,
            node=real.node,
            keyring=real.keyring,
            entropy=real.entropy,
            consensus=cast(Consensus, self),
            uses=real.uses,
        )
        self.operator_context = OperatorContext(self.context, "", cast(Consensus, self), helpers=helpers)

    @property
    def view(self) -> StateView:
        return cast(StateView, self.draft)

    def may_serve(self) -> bool:
        return self._real.may_serve()

    def cluster_time(self) -> ClusterTime | None:
        return self._real.cluster_time()

    @property
    def running_time(self) -> RunningTime:
        return self._real.running_time

    @property
    def settled_index(self) -> LogIndex:
        return self.draft.applied_index

    async def settled(self, index: LogIndex) -> None:
        """The dry run as a whole waits for the real state."""

    async def propose(self, command: bytes) -> Outcome:
        outcome = await self._scheduled(partial(self.draft.apply, command, self.context.now()))
        self.context.clear()
        return outcome


async def execute_all(
    outer: PendingRequest, consensus: DraftConsensus, routes: Mapping[str, Route], execute: _Execute
) -> SimulateRequestsResponse:
    """Executes a dry run's requests until one fails. Raises the errors that the trail must show as such."""
    resources = outer.details.resources
    try:
        for name, content in zip(outer.request.operations, outer.request.requests, strict=True):
            result = await execute(_route(routes, name, consensus), content)
            if (details := result.details) is not None:  # Rule D2.
                written = dict.fromkeys(details.receipt.resources if details.receipt else (), BOTH)
                resources |= {arn: one for arn, one in details.resources.items() if resources.get(arn) is not BOTH}
                resources |= written
                outer.details.denial = details.denial
            if isinstance(result.response, ListGrantsMadeByResponse):  # Only its response names the keys.
                resources |= dict.fromkeys((grant.key_arn for grant in result.response.grants), BOTH)
            if result.error is not None:
                break
    except _NoDryRun as none:
        raise UnsupportedOperationException(str(none)) from None
    error = result.error
    # As a success, a stranger's attempt would look like access in the owner's trail, and evade the limit on copies.
    is_foreign = any(account_of(arn) != outer.caller.account for arn in resources)
    if error is not None and (error.retryable or is_foreign or isinstance(error, AccessDeniedException)):
        raise error
    return SimulateRequestsResponse(
        response=None if result.response is None else msgspec.msgpack.encode(result.response),
        error_code=None if error is None else error.code,
        error_message=None if error is None else error.explained,
        is_change=consensus.draft.is_changed,
        needs_approval=consensus.draft.needs_approval,
    )


def _route(routes: Mapping[str, Route], name: str, consensus: DraftConsensus) -> Route:
    if (route := routes.get(name)) is None:
        raise _NoDryRun(f"This node doesn't know {name}.")
    _check_has_dry_run(route.operation)
    # Rule D4. Otherwise an operator removes the guardrail in the draft, without the officers, and reads what it denies.
    if consensus.draft.needs_approval and route.operation.plane is not Plane.OPERATOR:
        raise _NoDryRun("After a command that needs approval, a dry run can include only operators' requests.")
    if route.operation.plane is Plane.OPERATOR:  # The usual handler passes the request to the member process.
        return Route(route.operation, partial(OPERATOR_HANDLERS[name], consensus.operator_context), route.decode)
    return route
