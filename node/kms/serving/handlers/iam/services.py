"""Request handlers for services and their service-linked roles."""

import re
import uuid
from hashlib import sha256
from typing import Final

import msgspec

from keycluster.cluster.policies import LINKED_PATH
from keycluster.cluster.schema.iam.identities import IdentityKind, load_identity
from keycluster.cluster.schema.iam.services import (
    MANAGED_VERSION,
    CreateServiceLinkedRole,
    DeleteServiceLinkedRole,
    RegisterService,
    ServiceRecord,
)
from keycluster.cluster.schema.records import Table, decode_record
from keycluster.cluster.schema.region.records import RegionRecord
from keycluster.cluster.types import SECOND, AccountId, KeyId
from keycluster.cluster.wire import admin, iam
from keycluster.cluster.wire.errors import NoSuchEntityException
from keycluster.node.kms.serving.framework.invocation import Handler, Invocation
from keycluster.node.kms.serving.framework.operator_context import OperatorCall, OperatorContext, OperatorFunction
from keycluster.node.kms.upkeep.identity.access_keys import generate_unique_id
from keycluster.node.kms.upkeep.identity.backing_keys import new_backing_key

_TASK: Final = re.compile(rf"task({LINKED_PATH}[a-z0-9.]+/[\w+=,.@-]+)/(AROA[A-Z2-7]+)", re.ASCII)
SERVICES_PAGE_DEFAULT = 100


def create_service_linked_role(
    call: Invocation, request: iam.CreateServiceLinkedRoleRequest
) -> CreateServiceLinkedRole:
    node = call.node
    drawn = bytearray(node.entropy.random_bytes(16))
    drawn[6] = MANAGED_VERSION << 4 | drawn[6] & 0x0F
    drawn[8] = 0x80 | drawn[8] & 0x3F
    key_id = KeyId(str(uuid.UUID(bytes=bytes(drawn))))
    backing = new_backing_key(
        keyring=node.keyring,
        generation=node.region_record.generation,
        entropy=node.entropy,
        account=call.caller.account,
        key_id=key_id,
    )
    unique_id = generate_unique_id(IdentityKind.ROLE, node.entropy)
    return CreateServiceLinkedRole(request.aws_service_name, request.description or "", unique_id, key_id, backing)


def delete_service_linked_role(
    call: Invocation, request: iam.DeleteServiceLinkedRoleRequest
) -> DeleteServiceLinkedRole:
    return DeleteServiceLinkedRole(request.role_name)


def get_deletion_status(
    call: Invocation, request: iam.GetServiceLinkedRoleDeletionStatusRequest
) -> iam.GetServiceLinkedRoleDeletionStatusResponse:
    """Reports that a deletion has succeeded. AWS's tools poll this after DeleteServiceLinkedRole."""
    task = _TASK.fullmatch(request.deletion_task_id)
    role = "" if task is None else task[1]
    call.authorise_on(f"arn:{call.node.region_record.partition}:iam::{call.caller.account}:role{role}")
    if task is None or load_identity(call.node.view, task[2]) is not None:
        raise NoSuchEntityException(f"There is no deletion task {request.deletion_task_id}")
    return iam.GetServiceLinkedRoleDeletionStatusResponse(status="SUCCEEDED")


def _new_account(region: RegionRecord, service: str) -> str:
    """Derives a service's account id. A random one would differ from the one that a quorum has approved."""
    digest = sha256(f"keycluster/service-account/1 {region.region} {region.founded} {service}".encode()).digest()
    return f"{int.from_bytes(digest[:8]) % 10**12:012}"


async def register_service(
    node: OperatorContext, call: OperatorCall[admin.RegisterServiceRequest]
) -> admin.RegisterServiceResponse:
    account = call.request.account or _new_account(node.context.region_record, call.request.name)
    body = RegisterService(call.request.name, AccountId(account))
    service = decode_record(await node.propose(call, body), ServiceRecord)
    return admin.RegisterServiceResponse(**msgspec.structs.asdict(_service(service)))


async def list_services(
    node: OperatorContext, call: OperatorCall[admin.ListServicesRequest]
) -> admin.ListServicesResponse:
    """Lists services in order of name."""
    request, limit = call.request, call.request.limit or SERVICES_PAGE_DEFAULT
    after = None if request.marker is None else request.marker.encode()
    rows = await node.read(lambda view: view.scan(Table.SERVICES, after=after, limit=limit + 1))
    found = [decode_record(row, ServiceRecord) for _, row in rows[:limit]]
    marker = found[-1].name if len(rows) > limit else None
    return admin.ListServicesResponse(services=tuple(map(_service, found)), next_marker=marker)


def _service(service: ServiceRecord) -> admin.Service:
    return admin.Service(
        name=service.name,
        principal=service.principal,
        account=service.account,
        registered=service.registered / SECOND,
    )


HANDLERS: Final[dict[str, Handler]] = {
    "iam:CreateServiceLinkedRole": create_service_linked_role,
    "iam:DeleteServiceLinkedRole": delete_service_linked_role,
    "iam:GetServiceLinkedRoleDeletionStatus": get_deletion_status,
}

OPERATOR_HANDLERS: Final[dict[str, OperatorFunction]] = {
    "RegisterService": register_service,
    "ListServices": list_services,
}
