"""Request handlers for users' access keys."""

from typing import Final

from keycluster.cluster.authorisation.denials import owner_hidden
from keycluster.cluster.schema.iam.access_keys import CreateUserAccessKey, DeleteUserAccessKey, UpdateUserAccessKey
from keycluster.cluster.schema.iam.credentials import load_access_key
from keycluster.cluster.schema.iam.identities import UserRecord, owner_of
from keycluster.cluster.schema.keys.last_use import KeyUseRecord, load_key_use
from keycluster.cluster.schema.operation import Service
from keycluster.cluster.state_machine.iam.descriptions import access_key_description
from keycluster.cluster.state_machine.keys.descriptions import unix_seconds
from keycluster.cluster.types import KeyId
from keycluster.cluster.wire import iam
from keycluster.cluster.wire.errors import NoSuchEntityException, ValidationException
from keycluster.node.kms.serving.framework.invocation import Handler, Invocation
from keycluster.node.kms.serving.framework.node_context import NodeContext
from keycluster.node.kms.serving.handlers.iam.credentials import new_credential
from keycluster.node.kms.serving.handlers.iam.pages import sorted_page
from keycluster.node.kms.serving.handlers.iam.targets import find_user, targets_of, user_asked_for

ACTIVE: Final = {"Active": True, "Inactive": False}

NEVER_USED: Final = "N/A"


def create_access_key(call: Invocation, request: iam.CreateAccessKeyRequest) -> CreateUserAccessKey:
    return CreateUserAccessKey(user_asked_for(call, request.user_name), new_credential(call))


def update_access_key(call: Invocation, request: iam.UpdateAccessKeyRequest) -> UpdateUserAccessKey:
    if request.status not in ACTIVE:
        raise ValidationException("Status must be Active or Inactive")
    user = user_asked_for(call, request.user_name)
    return UpdateUserAccessKey(user, request.access_key_id, ACTIVE[request.status])


def delete_access_key(call: Invocation, request: iam.DeleteAccessKeyRequest) -> DeleteUserAccessKey:
    return DeleteUserAccessKey(user_asked_for(call, request.user_name), request.access_key_id)


def list_access_keys(call: Invocation, request: iam.ListAccessKeysRequest) -> iam.ListAccessKeysResponse:
    user = find_user(call, user_asked_for(call, request.user_name))
    ids, marker = sorted_page(sorted(user.access_keys), request)
    found = [load_access_key(call.node.view, access_key_id) for access_key_id in ids]
    listed = tuple(access_key_description(user, access_key) for access_key in found if access_key is not None)
    return iam.ListAccessKeysResponse(access_key_metadata=listed, is_truncated=marker is not None, marker=marker)


def get_access_key_last_used(
    call: Invocation, request: iam.GetAccessKeyLastUsedRequest
) -> iam.GetAccessKeyLastUsedResponse:
    view, access_key_id, targets = call.node.view, request.access_key_id, targets_of(call)
    access_key = load_access_key(view, access_key_id)
    owner = None if access_key is None or access_key.account != targets.account else owner_of(view, access_key)
    with owner_hidden(call.caller.principal, call.operation.action, access_key_id):
        if not isinstance(owner, UserRecord) or access_key_id not in owner.access_keys:
            call.authorise_on(targets.arn("user/"))
            raise NoSuchEntityException(f"The Access Key with id {access_key_id} cannot be found.")
        targets.user(owner.name)
    use = last_use_of(call.node, access_key_id)
    last = iam.AccessKeyLastUsed(service_name=NEVER_USED, region=NEVER_USED)
    if use is not None:
        service = use.operation.rpartition(":")[0] or Service.KMS.value
        last = iam.AccessKeyLastUsed(
            last_used_date=unix_seconds(use.time), service_name=service, region=call.node.region
        )
    return iam.GetAccessKeyLastUsedResponse(user_name=owner.name, access_key_last_used=last)


def last_use_of(node: NodeContext, used: str) -> KeyUseRecord | None:
    """Returns the later of the stored and this process's unreported use, for an access key id or a role's unique id."""
    uses = filter(None, (load_key_use(node.view, KeyId(used)), node.uses.last(used)))
    return max(uses, key=lambda use: use.time, default=None)


HANDLERS: Final[dict[str, Handler]] = {
    "iam:CreateAccessKey": create_access_key,
    "iam:ListAccessKeys": list_access_keys,
    "iam:UpdateAccessKey": update_access_key,
    "iam:DeleteAccessKey": delete_access_key,
    "iam:GetAccessKeyLastUsed": get_access_key_last_used,
}
