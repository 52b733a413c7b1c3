"""Finds the handler and the types of each operation by its name.

`CreateKey` takes a `CreateKeyRequest` and is carried out by the function `create_key` in a module of its plane.
What operators ask of the region is in `admin.py`, and what is asked of IAM and STS in `identities.py`.
"""

from typing import Final

from keycluster.cluster.invariant import require
from keycluster.cluster.schema.operations import OPERATIONS, Operation, Plane, Service
from keycluster.cluster.wire import access, admin, hsm_clusters, iam, nodes, sts
from keycluster.cluster.wire import operations as wire
from keycluster.node.operations import (
    asymmetric,
    data,
    grants,
    imports,
    macs,
    multi_region,
    reads,
    role_sessions,
    simulated_access,
    store_writes,
    writes,
)
from keycluster.node.operations.identities import IDENTITY_HANDLERS
from keycluster.node.operations.invocation import Handler

_IDENTITY: Final = {Service.IAM: iam, Service.STS: sts}
_MODULES: Final = {
    Plane.DATA: (data, asymmetric, macs),
    Plane.READ: (reads, grants, simulated_access, multi_region, role_sessions),
    Plane.WRITE: (writes, store_writes, grants, imports, role_sessions),
}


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
"""The handlers of all that an account may ask for, by the operations' names."""


def request_type(operation: Operation) -> type[wire.Shape]:
    return _type(operation, "Request")


def response_type(operation: Operation) -> type[wire.Shape]:
    return _type(operation, "Response")


def _type(operation: Operation, role: str) -> type[wire.Shape]:
    name = f"{operation.title}{role}"
    own = next((module for module in (admin, hsm_clusters, access, nodes) if hasattr(module, name)), None)
    module = _IDENTITY.get(operation.service) or (wire if operation.is_aws else own)
    found: type[wire.Shape] = getattr(module, name)
    return found
