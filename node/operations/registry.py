"""Finds the handler and the wire types of each operation by its name.

`CreateKey` takes a `CreateKeyRequest`, and is handled by the function `create_key` in one of its plane's modules.
Operator requests are handled in `handlers/admin.py`, and IAM and STS requests by `IDENTITY_HANDLERS`.
"""

from typing import Final

from keycluster.cluster.invariant import require
from keycluster.cluster.schema.operations import OPERATIONS, Operation, Plane, Service
from keycluster.cluster.wire import access, admin, hsm_clusters, iam, nodes, sts, trail
from keycluster.cluster.wire import operations as wire
from keycluster.node.operations.framework.invocation import Handler
from keycluster.node.operations.handlers import (
    absent_resources,
    asymmetric,
    data,
    grants,
    group_reads,
    iam_writes,
    identity_reads,
    identity_writes,
    imports,
    key_access,
    key_search,
    macs,
    oidc_providers,
    policy_reads,
    reads,
    role_sessions,
    service_roles,
    simulated_access,
    store_writes,
    trail_reads,
    writes,
)

_IDENTITY: Final = {Service.IAM: iam, Service.STS: sts}
_MODULES: Final = {
    Plane.DATA: (data, asymmetric, macs),
    Plane.READ: (reads, key_search, trail_reads, grants, key_access, simulated_access, role_sessions),
    Plane.WRITE: (writes, store_writes, grants, imports, role_sessions),
}
IDENTITY_HANDLERS: Final[dict[str, Handler]] = {
    **identity_reads.HANDLERS,
    **identity_writes.HANDLERS,
    **service_roles.HANDLERS,
    **{
        operation.name: getattr(module, operation.function)
        for module in (absent_resources, group_reads, iam_writes, policy_reads)
        for operation in OPERATIONS.values()
        if operation.service is Service.IAM and hasattr(module, operation.function)
    },
    **oidc_providers.HANDLERS,
}
"""The IAM and STS handlers, keyed by operation name. Catalogue entries without one are rejected as unsupported."""


def _handler(operation: Operation) -> Handler:
    found = (getattr(module, operation.function, None) for module in _MODULES[operation.plane])
    handler: Handler | None = next(filter(None, found), None)
    require(handler is not None, f"{operation.name} has no handler {operation.function}")
    return handler  # type: ignore[return-value]  # `require` has checked that it isn't None.


HANDLERS: Final = {
    operation.name: _handler(operation)
    for operation in OPERATIONS.values()
    if operation.plane is not Plane.OPERATOR and operation.service not in _IDENTITY
} | IDENTITY_HANDLERS
"""The handlers of all operations that accounts may call, keyed by operation name."""


def request_type(operation: Operation) -> type[wire.Shape]:
    return _type(operation, "Request")


def response_type(operation: Operation) -> type[wire.Shape]:
    return _type(operation, "Response")


def _type(operation: Operation, role: str) -> type[wire.Shape]:
    name = f"{operation.title}{role}"
    own = next((module for module in (admin, hsm_clusters, access, nodes, trail) if hasattr(module, name)), None)
    module = _IDENTITY.get(operation.service) or (wire if operation.is_aws else own)
    found: type[wire.Shape] = getattr(module, name)
    return found
