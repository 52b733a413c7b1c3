"""Applies the commands that change the name, path, description, session limit or tags of a user or role."""

from msgspec.structs import replace

from keycluster.cluster.schema import iam_commands as commands
from keycluster.cluster.schema.identities import (
    BY_ID_SINCE,
    HOUR_S,
    SESSION_SECONDS_MAX,
    RoleRecord,
    UserRecord,
    load_user,
    user_arn,
)
from keycluster.cluster.schema.limits import check_length, check_range
from keycluster.cluster.schema.records import Table, access_key_row, load_access_key, store
from keycluster.cluster.state_machine.apply_identities import (
    DESCRIPTION_CHARACTERS_MAX,
    check_name,
    check_path,
    index_identity,
    modifiable_role,
    targets_of,
)
from keycluster.cluster.state_machine.describe_identities import role_description
from keycluster.cluster.state_machine.iam_tags import with_tags, without_tags
from keycluster.cluster.state_machine.iam_targets import identity_values, request_tag_values, tag_key_values
from keycluster.cluster.state_machine.policy_holders import put_holder
from keycluster.cluster.state_machine.transition import PROPOSER_BEHIND, Transition
from keycluster.cluster.wire import iam
from keycluster.cluster.wire.errors import EntityAlreadyExistsException, KMSInternalException


def update_user(transition: Transition, body: commands.UpdateUser) -> iam.UpdateUserResponse:
    """Renames or moves a user. As in AWS, the caller needs permission on both the old and the new ARN."""
    user = targets_of(transition, body.operation).user(body.user)
    if user.unique_id != body.unique_id:
        raise KMSInternalException(PROPOSER_BEHIND)
    moved = replace(user, name=body.new_user_name or user.name, path=body.new_path or user.path)
    transition.authorise_on(user_arn(transition.region.partition, moved), body.operation, identity_values(user))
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


def update_role(transition: Transition, body: commands.UpdateRole) -> iam.UpdateRoleResponse:
    """Changes the fields that are given. A shorter session limit applies only to new sessions."""
    if body.session_seconds_max is None:
        role = changed = targets_of(transition, body.operation).role(body.role)
    else:
        role = modifiable_role(transition, body.role, body.operation)
        check_range(body.session_seconds_max, "maxSessionDuration", least=HOUR_S, most=SESSION_SECONDS_MAX)
        changed = replace(role, session_seconds_max=body.session_seconds_max)
    if body.description is not None:
        changed = _described(changed, body.description)
    put_holder(transition.state, changed, replacing=role)
    return iam.UpdateRoleResponse()


def update_role_description(
    transition: Transition, body: commands.UpdateRoleDescription
) -> iam.UpdateRoleDescriptionResponse:
    role = targets_of(transition, body.operation).role(body.role)
    changed = _described(role, body.description)
    put_holder(transition.state, changed, replacing=role)
    described = role_description(transition.state, transition.region.partition, changed)
    if transition.version < BY_ID_SINCE:
        described = replace(described, assume_role_policy_document=role.trust_policy)
    return iam.UpdateRoleDescriptionResponse(role=described)


def _described(role: RoleRecord, description: str) -> RoleRecord:
    check_length(description, "description", most=DESCRIPTION_CHARACTERS_MAX)
    return replace(role, description=description)


def tag_user(transition: Transition, body: commands.TagUser) -> iam.TagUserResponse:
    user = targets_of(transition, body.operation).user(body.user, request_tag_values(body.tags))
    put_holder(transition.state, replace(user, tags=with_tags(user.tags, body.tags, ignore_case=True)), replacing=user)
    return iam.TagUserResponse()


def tag_role(transition: Transition, body: commands.TagRole) -> iam.TagRoleResponse:
    role = targets_of(transition, body.operation).role(body.role, request_tag_values(body.tags))
    put_holder(transition.state, replace(role, tags=with_tags(role.tags, body.tags, ignore_case=True)), replacing=role)
    return iam.TagRoleResponse()


def untag_user(transition: Transition, body: commands.UntagUser) -> iam.UntagUserResponse:
    user = targets_of(transition, body.operation).user(body.user, tag_key_values(body.tag_keys))
    left = without_tags(user.tags, body.tag_keys, ignore_case=True)
    put_holder(transition.state, replace(user, tags=left), replacing=user)
    return iam.UntagUserResponse()


def untag_role(transition: Transition, body: commands.UntagRole) -> iam.UntagRoleResponse:
    role = targets_of(transition, body.operation).role(body.role, tag_key_values(body.tag_keys))
    left = without_tags(role.tags, body.tag_keys, ignore_case=True)
    put_holder(transition.state, replace(role, tags=left), replacing=role)
    return iam.UntagRoleResponse()
