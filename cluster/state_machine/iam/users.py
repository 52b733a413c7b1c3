"""Applies the commands for IAM users."""

from typing import Final

from msgspec.structs import replace

from keycluster.cluster.schema.iam.credentials import access_key_row, load_access_key
from keycluster.cluster.schema.iam.identities import IdentityKind, UserRecord, load_user, user_arn
from keycluster.cluster.schema.iam.users import CreateUser, DeleteUser, UpdateUser
from keycluster.cluster.schema.records import Table, store
from keycluster.cluster.state_machine.iam.descriptions import user_description
from keycluster.cluster.state_machine.iam.identities import (
    add_identity,
    authorise_creation,
    check_name,
    check_path,
    check_without_policies,
    drop_identity,
    index_identity,
    targets_of,
    with_boundary_and_tags,
)
from keycluster.cluster.state_machine.iam.policy_holders import delete_holder, put_holder
from keycluster.cluster.state_machine.iam.targets import identity_values
from keycluster.cluster.state_machine.transition import PROPOSER_BEHIND, Handlers, Transition
from keycluster.cluster.wire import iam
from keycluster.cluster.wire.errors import DeleteConflictException, EntityAlreadyExistsException, KMSInternalException


def create_user(transition: Transition, body: CreateUser) -> iam.CreateUserResponse:
    account = transition.caller.account
    new = UserRecord(account, body.user, body.path, body.unique_id, transition.now)
    authorise_creation(transition, new, body)
    check_name(body.user, "userName")
    check_path(body.path)
    if load_user(transition.state, account, body.user) is not None:
        raise EntityAlreadyExistsException(f"User with name {body.user} already exists.")
    new = with_boundary_and_tags(transition, new, body)
    add_identity(transition, new, IdentityKind.USER)
    put_holder(transition.state, new, replacing=None)
    return iam.CreateUserResponse(user=user_description(transition.region.partition, new))


def delete_user(transition: Transition, body: DeleteUser) -> iam.DeleteUserResponse:
    user = targets_of(transition).user(body.user)
    if user.access_keys:
        raise DeleteConflictException("Cannot delete entity, must delete access keys first.")
    check_without_policies(user)
    if user.groups:
        raise DeleteConflictException("Cannot delete entity, must remove users from group first.")
    delete_holder(transition.state, user)
    drop_identity(transition, user)
    return iam.DeleteUserResponse()


def update_user(transition: Transition, body: UpdateUser) -> iam.UpdateUserResponse:
    """Renames or moves a user. As in AWS, the caller needs permission on both the old and the new ARN."""
    user = targets_of(transition).user(body.user)
    if user.unique_id != body.unique_id:
        raise KMSInternalException(PROPOSER_BEHIND)
    moved = replace(user, name=body.new_user_name or user.name, path=body.new_path or user.path)
    transition.authorise_on(user_arn(transition.region.partition, moved), transition.action, identity_values(user))
    if moved != user:
        move_user(transition, user, moved)
    return iam.UpdateUserResponse()


def move_user(transition: Transition, user: UserRecord, moved: UserRecord) -> None:
    """Gives a user a new ARN. Key policies, trust policies and grants refer to its unique id, so they still apply."""
    check_name(moved.name, "newUserName")
    check_path(moved.path)
    state = transition.state
    namesake = load_user(state, moved.account, moved.name)
    if namesake is not None and namesake.unique_id != user.unique_id:
        raise EntityAlreadyExistsException(f"User with name {moved.name} already exists.")
    put_holder(state, moved, replacing=user)
    index_identity(transition, moved)
    arn = user_arn(transition.region.partition, moved)
    for access_key_id in user.access_keys:
        if (access_key := load_access_key(state, access_key_id)) is not None:
            # The new version makes open connections log in again, and so learn the new ARN.
            renamed = replace(access_key, principal=arn, version=access_key.version + 1)
            store(state, Table.ACCESS_KEYS, access_key_row(access_key_id), renamed)


HANDLERS: Final[Handlers] = {CreateUser: create_user, DeleteUser: delete_user, UpdateUser: update_user}
