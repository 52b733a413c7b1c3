"""Request handlers for IAM users."""

from functools import partial
from typing import Final

from msgspec.structs import replace

from keycluster.cluster.schema.iam.identities import IdentityKind, UserRecord, load_user, users_of
from keycluster.cluster.schema.iam.users import CreateUser, DeleteUser, UpdateUser
from keycluster.cluster.state_machine.iam.descriptions import user_description
from keycluster.cluster.state_machine.iam.tag_rules import stored_tags
from keycluster.cluster.wire import iam
from keycluster.node.kms.serving.framework.invocation import Handler, Invocation
from keycluster.node.kms.serving.handlers.iam.aws_policy_names import check_known
from keycluster.node.kms.serving.handlers.iam.pages import named_page
from keycluster.node.kms.serving.handlers.iam.targets import find_user, partition_of, user_asked_for
from keycluster.node.kms.upkeep.identity.access_keys import generate_unique_id


def create_user(call: Invocation, request: iam.CreateUserRequest) -> CreateUser:
    check_known(request.permissions_boundary)
    unique_id = generate_unique_id(IdentityKind.USER, call.node.entropy)
    return CreateUser(
        request.user_name, request.path or "/", unique_id, request.permissions_boundary, stored_tags(request.tags)
    )


def delete_user(call: Invocation, request: iam.DeleteUserRequest) -> DeleteUser:
    return DeleteUser(request.user_name)


def update_user(call: Invocation, request: iam.UpdateUserRequest) -> UpdateUser:
    user = load_user(call.node.view, call.caller.account, request.user_name)
    return UpdateUser(request.user_name, request.new_user_name, request.new_path, user.unique_id if user else "")


def get_user(call: Invocation, request: iam.GetUserRequest) -> iam.GetUserResponse:
    user = find_user(call, user_asked_for(call, request.user_name))
    return iam.GetUserResponse(user=user_description(partition_of(call), user))


def list_users(call: Invocation, request: iam.ListUsersRequest) -> iam.ListUsersResponse:
    call.authorise_on(f"arn:{partition_of(call)}:iam::{call.caller.account}:user/")
    found, marker = named_page(partial(users_of, call.node.view, call.caller.account), request)
    shown = [user for user in found if user.path.startswith(request.path_prefix or "/")]
    return iam.ListUsersResponse(
        users=tuple(listed_user(partition_of(call), user) for user in shown),
        is_truncated=marker is not None,
        marker=marker,
    )


def listed_user(partition: str, user: UserRecord) -> iam.User:
    """Describes a user for a list. As in AWS, lists leave out tags."""
    return user_description(partition, replace(user, tags=()))


HANDLERS: Final[dict[str, Handler]] = {
    "iam:CreateUser": create_user,
    "iam:GetUser": get_user,
    "iam:ListUsers": list_users,
    "iam:DeleteUser": delete_user,
    "iam:UpdateUser": update_user,
}
