"""Applies the commands on services: an operator registers them, and each account grants or revokes their access.

All of a service's access to an account depends on its service-linked role. When the role is deleted, its sessions
become invalid at every node. The AWS managed key is kept, because data encrypted under it still exists.
"""

from typing import Final

from keycluster.cluster.authorisation.resolve import ACCOUNT_PATTERN
from keycluster.cluster.policies import LINKED_PATH
from keycluster.cluster.schema.iam.identities import HOUR_S, IdentityKind, RoleRecord, load_role, role_arn, role_row
from keycluster.cluster.schema.iam.services import (
    NAME_PATTERN,
    ROTATION_DAYS,
    SERVICES_MAX,
    CreateServiceLinkedRole,
    DeleteServiceLinkedRole,
    RegisterService,
    ServiceAccountRecord,
    ServiceRecord,
    is_managed,
    linked_path,
    linked_role,
    load_service,
    managed_alias,
    managed_key_policy,
    name_in,
    service_of,
    trust_policy,
)
from keycluster.cluster.schema.keys.aliases import AliasRecord, alias_row
from keycluster.cluster.schema.keys.records import KeyRecord, KeyState, RotationType, account_key_row, load_key
from keycluster.cluster.schema.limits import check_length
from keycluster.cluster.schema.records import EMPTY_ROW, Table, load, store
from keycluster.cluster.state_machine.accounts.register import check_not_closed
from keycluster.cluster.state_machine.iam.descriptions import role_description
from keycluster.cluster.state_machine.iam.identities import (
    DESCRIPTION_CHARACTERS_MAX,
    add_identity,
    drop_identity,
    targets_of,
)
from keycluster.cluster.state_machine.iam.policy_holders import put_holder
from keycluster.cluster.state_machine.keys.descriptions import days_from
from keycluster.cluster.state_machine.transition import Handlers, Transition
from keycluster.cluster.wire import iam
from keycluster.cluster.wire.errors import (
    AlreadyExistsException,
    InvalidInputException,
    LimitExceededException,
    NoSuchEntityException,
    ValidationException,
)


def register_service(transition: Transition, body: RegisterService) -> ServiceRecord:
    state = transition.state
    if NAME_PATTERN.fullmatch(body.name) is None or ACCOUNT_PATTERN.fullmatch(body.account) is None:
        raise ValidationException("The command's name or account is malformed")
    if load_service(state, body.name) is not None:
        raise AlreadyExistsException(f"There is a service {body.name} already")
    check_not_closed(transition.state, body.account)
    other = service_of(state, body.account)
    if other:
        raise AlreadyExistsException(f"Account {body.account} is that of {other}")
    if len(state.scan(Table.SERVICES, limit=SERVICES_MAX)) >= SERVICES_MAX:
        raise LimitExceededException(f"A region has at most {SERVICES_MAX:,} services")
    transition.concerned.add(body.account)
    service = ServiceRecord(body.name, body.account, transition.now)
    store(state, Table.SERVICES, body.name.encode(), service)
    store(state, Table.SERVICE_ACCOUNTS, body.account.encode(), ServiceAccountRecord(body.name))
    return service


def create_service_linked_role(
    transition: Transition, body: CreateServiceLinkedRole
) -> iam.CreateServiceLinkedRoleResponse:
    """Grants a service access to the caller's account, and creates its AWS managed key if there is none yet."""
    partition, account, name = transition.region.partition, transition.caller.account, name_in(body.service)
    role = RoleRecord(
        account=account,
        name=linked_role(name),
        path=linked_path(name),
        unique_id=body.unique_id,
        created=transition.now,
        trust_policy=trust_policy(name),
        trusted=(),
        session_seconds_max=HOUR_S,
        description=body.description,
    )
    transition.authorise_on(role_arn(partition, role), transition.action, {("iam:AWSServiceName", ""): (body.service,)})
    check_length(body.description, "description", most=DESCRIPTION_CHARACTERS_MAX)
    if load_service(transition.state, name) is None:
        raise NoSuchEntityException(f"This region has no service {body.service}")
    if load_role(transition.state, account, role.name) is not None:
        raise InvalidInputException(f"Service role name {role.name} has been taken in this account")
    add_identity(transition, role, IdentityKind.ROLE)
    put_holder(transition.state, role, replacing=None)
    if load(transition.state, Table.ALIASES, alias_row(account, managed_alias(name)), AliasRecord) is None:
        _create_managed_key(transition, body, name)
    return iam.CreateServiceLinkedRoleResponse(role=role_description(transition.state, partition, role))


def _create_managed_key(transition: Transition, body: CreateServiceLinkedRole, name: str) -> None:
    """Creates the account's AWS managed key for a service.

    Its policy's principal is `*`, but its conditions admit only this account. It is therefore not indexed as shared
    with other accounts, which must not learn that it exists.
    """
    state, region, account = transition.state, transition.region, transition.caller.account
    if not is_managed(body.key_id):
        raise ValidationException("The command's key id is malformed")
    if load_key(state, body.key_id) is not None:
        raise AlreadyExistsException("The command's key id is taken")
    alias = managed_alias(name)
    key = KeyRecord(
        key_id=body.key_id,
        account=account,
        created=transition.now,
        state=KeyState.ENABLED,
        backing_keys=(transition.accept(body.backing, RotationType.INITIAL),),
        description=f"Default key that protects what {name} keeps, if no other key is given",
        policy=managed_key_policy(region.partition, region.region, account, name),
        aliases=(alias,),
        rotation_period_days=ROTATION_DAYS,
        rotation_next=days_from(transition.now, ROTATION_DAYS),
    )
    transition.put_key(key, replacing=None)
    state.put(Table.ACCOUNT_KEYS, account_key_row(account, key.key_id), EMPTY_ROW)
    named = AliasRecord(key.key_id, created=transition.now, updated=transition.now)
    store(state, Table.ALIASES, alias_row(account, alias), named)


def delete_service_linked_role(
    transition: Transition, body: DeleteServiceLinkedRole
) -> iam.DeleteServiceLinkedRoleResponse:
    """Revokes a service's access. This takes effect before the call returns, so AWS's deletion task is already done."""
    role = targets_of(transition).role(body.role)
    if not role.path.startswith(LINKED_PATH):
        raise NoSuchEntityException(f"{role.name} is no service-linked role")
    transition.state.delete(Table.ROLES, role_row(role.account, role.name))
    drop_identity(transition, role)
    return iam.DeleteServiceLinkedRoleResponse(deletion_task_id=f"task{role.path}{role.name}/{role.unique_id}")


HANDLERS: Final[Handlers] = {
    RegisterService: register_service,
    CreateServiceLinkedRole: create_service_linked_role,
    DeleteServiceLinkedRole: delete_service_linked_role,
}
