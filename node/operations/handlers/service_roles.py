"""Handlers of IAM's operations on service-linked roles, by which an account grants and revokes a service's access."""

import re
import uuid
from typing import Final

from keycluster.cluster.policies import LINKED_PATH
from keycluster.cluster.schema import service_commands as commands
from keycluster.cluster.schema.identities import IdentityKind, load_identity
from keycluster.cluster.schema.services import MANAGED_VERSION
from keycluster.cluster.types import KeyId
from keycluster.cluster.wire import iam
from keycluster.cluster.wire.errors import NoSuchEntityException
from keycluster.node.backing_keys import new_backing_key
from keycluster.node.identity.access_keys import generate_unique_id
from keycluster.node.operations.framework.invocation import Handler, Invocation

_TASK: Final = re.compile(rf"task({LINKED_PATH}[a-z0-9.]+/[\w+=,.@-]+)/(AROA[A-Z2-7]+)", re.ASCII)


def create_service_linked_role(
    call: Invocation, request: iam.CreateServiceLinkedRoleRequest
) -> commands.CreateServiceLinkedRole:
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
    return commands.CreateServiceLinkedRole(
        request.aws_service_name, request.description or "", unique_id, key_id, backing
    )


def delete_service_linked_role(
    call: Invocation, request: iam.DeleteServiceLinkedRoleRequest
) -> commands.DeleteServiceLinkedRole:
    return commands.DeleteServiceLinkedRole(request.role_name)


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


HANDLERS: Final[dict[str, Handler]] = {
    commands.CreateServiceLinkedRole.operation: create_service_linked_role,
    commands.DeleteServiceLinkedRole.operation: delete_service_linked_role,
    "iam:GetServiceLinkedRoleDeletionStatus": get_deletion_status,
}
"""This module's handlers, keyed by operation name."""
