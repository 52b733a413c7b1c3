"""Applies the commands for roles and their trust policies."""

from typing import Final

from msgspec.structs import replace

from keycluster.cluster import features
from keycluster.cluster.authorisation.stored_policies import read_new_trust_policy
from keycluster.cluster.policies import LINKED_PATH
from keycluster.cluster.schema.iam.identities import HOUR_S, SESSION_SECONDS_MAX, IdentityKind, RoleRecord, load_role
from keycluster.cluster.schema.iam.instance_profiles import profiles_with
from keycluster.cluster.schema.iam.roles import (
    CreateRole,
    DeleteRole,
    UpdateAssumeRolePolicy,
    UpdateRole,
    UpdateRoleDescription,
)
from keycluster.cluster.schema.limits import check_length, check_range
from keycluster.cluster.state_machine.iam.descriptions import role_description
from keycluster.cluster.state_machine.iam.identities import (
    DESCRIPTION_CHARACTERS_MAX,
    add_identity,
    authorise_creation,
    bind_principals,
    check_name,
    check_path,
    check_without_policies,
    drop_identity,
    modifiable_role,
    targets_of,
    with_boundary_and_tags,
)
from keycluster.cluster.state_machine.iam.policy_holders import delete_holder, put_holder
from keycluster.cluster.state_machine.transition import Handlers, Transition
from keycluster.cluster.wire import iam
from keycluster.cluster.wire.errors import DeleteConflictException, EntityAlreadyExistsException, ValidationException


def create_role(transition: Transition, body: CreateRole) -> iam.CreateRoleResponse:
    new = RoleRecord(
        account=transition.caller.account,
        name=body.role,
        path=body.path,
        unique_id=body.unique_id,
        created=transition.now,
        trust_policy=body.trust_policy,
        trusted=(),
        session_seconds_max=body.session_seconds_max,
        description=body.description,
    )
    authorise_creation(transition, new, body)
    check_name(body.role, "roleName")
    check_path(body.path)
    if body.path.startswith(LINKED_PATH):
        raise ValidationException(f"The path {LINKED_PATH} is reserved for roles of services")
    check_length(body.description, "description", most=DESCRIPTION_CHARACTERS_MAX)
    check_range(body.session_seconds_max, "maxSessionDuration", least=HOUR_S, most=SESSION_SECONDS_MAX)
    if load_role(transition.state, new.account, body.role) is not None:
        raise EntityAlreadyExistsException(f"Role with name {body.role} already exists.")
    new = replace(new, trusted=_whom_it_trusts(transition, body.trust_policy))
    new = with_boundary_and_tags(transition, new, body)
    add_identity(transition, new, IdentityKind.ROLE)
    put_holder(transition.state, new, replacing=None)
    return iam.CreateRoleResponse(role=role_description(transition.state, transition.region.partition, new))


def delete_role(transition: Transition, body: DeleteRole) -> iam.DeleteRoleResponse:
    role = modifiable_role(transition, body.role)
    check_without_policies(role)
    if any(profiles_with(transition.state, role, limit=1)):
        raise DeleteConflictException("Cannot delete entity, must remove roles from instance profile first.")
    delete_holder(transition.state, role)
    drop_identity(transition, role)
    return iam.DeleteRoleResponse()


def update_assume_role_policy(
    transition: Transition, body: UpdateAssumeRolePolicy
) -> iam.UpdateAssumeRolePolicyResponse:
    role = modifiable_role(transition, body.role)
    trusted = _whom_it_trusts(transition, body.document)
    put_holder(transition.state, replace(role, trust_policy=body.document, trusted=trusted), replacing=role)
    return iam.UpdateAssumeRolePolicyResponse()


def _whom_it_trusts(transition: Transition, trust_policy: str) -> tuple[tuple[str, str], ...]:
    """Validates a trust policy, and returns the value for `RoleRecord.trusted`."""
    return bind_principals(transition, read_new_trust_policy(trust_policy, transition.version))


def update_role(transition: Transition, body: UpdateRole) -> iam.UpdateRoleResponse:
    """Changes the fields that are given. A shorter session limit applies only to new sessions."""
    if body.session_seconds_max is None:
        role = changed = targets_of(transition).role(body.role)
    else:
        role = modifiable_role(transition, body.role)
        check_range(body.session_seconds_max, "maxSessionDuration", least=HOUR_S, most=SESSION_SECONDS_MAX)
        changed = replace(role, session_seconds_max=body.session_seconds_max)
    if body.description is not None:
        changed = _described(changed, body.description)
    put_holder(transition.state, changed, replacing=role)
    return iam.UpdateRoleResponse()


def update_role_description(transition: Transition, body: UpdateRoleDescription) -> iam.UpdateRoleDescriptionResponse:
    role = targets_of(transition).role(body.role)
    changed = _described(role, body.description)
    put_holder(transition.state, changed, replacing=role)
    described = role_description(transition.state, transition.region.partition, changed)
    if transition.version < features.CURRENT_ARNS.since:
        described = replace(described, assume_role_policy_document=role.trust_policy)
    return iam.UpdateRoleDescriptionResponse(role=described)


def _described(role: RoleRecord, description: str) -> RoleRecord:
    check_length(description, "description", most=DESCRIPTION_CHARACTERS_MAX)
    return replace(role, description=description)


HANDLERS: Final[Handlers] = {
    CreateRole: create_role,
    DeleteRole: delete_role,
    UpdateRole: update_role,
    UpdateRoleDescription: update_role_description,
    UpdateAssumeRolePolicy: update_assume_role_policy,
}
