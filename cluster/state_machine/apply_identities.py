"""Applies the commands on users, roles, their policies and users' access keys. For sessions see `apply_sessions.py`.

Error messages are AWS's.
"""

from typing import Final, TypeVar

from msgspec.structs import replace

from keycluster.cluster.authorisation.request_context import NO_VALUES, Values
from keycluster.cluster.authorisation.stored_policies import (
    read_new_policy,
    read_new_trust_policy,
)
from keycluster.cluster.policies import LINKED_PATH, Document, PolicyKind, unknown_principal
from keycluster.cluster.schema import identity_commands as commands
from keycluster.cluster.schema.identities import (
    ACCESS_KEY_ID_PATTERN,
    BY_ID_SINCE,
    HOUR_S,
    NAME_CHARACTERS_MAX,
    NAME_PATTERN,
    PATH_CHARACTERS_MAX,
    PATH_PATTERN,
    POLICIES_BYTES_MAX,
    POLICY_NAME_CHARACTERS_MAX,
    ROLES_MAX,
    SESSION_SECONDS_MAX,
    UNIQUE_ID_PATTERN,
    USER_ACCESS_KEYS_MAX,
    USER_KEY_PREFIX,
    USERS_MAX,
    IdentityKind,
    IdentityRecord,
    PolicyRecord,
    RoleRecord,
    UserRecord,
    kind_of,
    load_identity,
    load_identity_counts,
    load_role,
    load_user,
    unique_id_of,
    user_arn,
)
from keycluster.cluster.schema.limits import check_length, check_range
from keycluster.cluster.schema.managed_policies import load_default_version
from keycluster.cluster.schema.records import (
    AccessKeyRecord,
    StateReader,
    Table,
    access_key_row,
    load_access_key,
    store,
)
from keycluster.cluster.schema.services import is_aws_linked_role
from keycluster.cluster.state_machine.apply_uses import ACCESS_KEYS_SINCE
from keycluster.cluster.state_machine.describe_identities import new_access_key, role_description, user_description
from keycluster.cluster.state_machine.iam_tags import with_tags
from keycluster.cluster.state_machine.iam_targets import (
    Holder,
    IamTargets,
    boundary_values,
    check_policy_arn,
    holder_arn,
    not_found,
    noun_of,
    policy_not_found,
    request_tag_values,
)
from keycluster.cluster.state_machine.policy_holders import (
    check_inline_cost,
    delete_holder,
    put_holder,
)
from keycluster.cluster.state_machine.session_rows import revoke_source
from keycluster.cluster.state_machine.transition import Transition
from keycluster.cluster.types import AccountId
from keycluster.cluster.wire import iam
from keycluster.cluster.wire.errors import (
    DeleteConflictException,
    EntityAlreadyExistsException,
    KMSInternalException,
    LimitExceededException,
    NoSuchEntityException,
    UnmodifiableEntityException,
    ValidationException,
)

DESCRIPTION_CHARACTERS_MAX: Final = 1_000


# Users.


def create_user(transition: Transition, body: commands.CreateUser) -> iam.CreateUserResponse:
    account = transition.caller.account
    new = UserRecord(account, body.user, body.path, body.unique_id, transition.now)
    _authorise_creation(transition, new, body)
    check_name(body.user, "userName")
    check_path(body.path)
    if load_user(transition.state, account, body.user) is not None:
        raise EntityAlreadyExistsException(f"User with name {body.user} already exists.")
    new = _with_boundary_and_tags(transition, new, body)
    add_identity(transition, new, IdentityKind.USER)
    put_holder(transition.state, new, replacing=None)
    return iam.CreateUserResponse(user=user_description(transition.region.partition, new))


def delete_user(transition: Transition, body: commands.DeleteUser) -> iam.DeleteUserResponse:
    user = _user(transition, body.user, body.operation)
    if user.access_keys:
        raise DeleteConflictException("Cannot delete entity, must delete access keys first.")
    check_without_policies(user)
    if user.groups:
        raise DeleteConflictException("Cannot delete entity, must remove users from group first.")
    delete_holder(transition.state, user)
    drop_identity(transition, user)
    return iam.DeleteUserResponse()


def put_user_policy(transition: Transition, body: commands.PutUserPolicy) -> iam.PutUserPolicyResponse:
    user = _user(transition, body.user, body.operation)
    put_inline_policy(transition, user, PolicyRecord(body.policy_name, body.document))
    return iam.PutUserPolicyResponse()


def delete_user_policy(transition: Transition, body: commands.DeleteUserPolicy) -> iam.DeleteUserPolicyResponse:
    delete_inline_policy(transition, _user(transition, body.user, body.operation), body.policy_name)
    return iam.DeleteUserPolicyResponse()


# Access keys.


def create_access_key(transition: Transition, body: commands.CreateUserAccessKey) -> iam.CreateAccessKeyResponse:
    """Creates an access key. A user may have two, so that a new one can be rolled out before the old one is deleted."""
    user = _user(transition, body.user, body.operation)
    if len(user.access_keys) >= USER_ACCESS_KEYS_MAX:
        raise LimitExceededException(f"Cannot exceed quota for AccessKeysPerUser: {USER_ACCESS_KEYS_MAX}")
    check_new_credential(transition, body.credential, USER_KEY_PREFIX)
    access_key = AccessKeyRecord(
        access_key_id=body.credential.access_key_id,
        account=user.account,
        principal=user_arn(transition.region.partition, user),
        secret_sealed=body.credential.secret_sealed,
        version=1,
        operator=False,
        active=True,
        created=transition.now,
        identity=user.unique_id,
    )
    _put_access_key(transition, access_key)
    access_keys = (*user.access_keys, access_key.access_key_id)
    put_holder(transition.state, replace(user, access_keys=access_keys), replacing=user)
    return new_access_key(user, access_key)


def update_access_key(transition: Transition, body: commands.UpdateUserAccessKey) -> iam.UpdateAccessKeyResponse:
    """Activates or deactivates an access key. Its version is incremented, so that commands in flight are rejected.

    Deactivating it revokes the sessions that it started. They stay revoked when it is activated again.
    """
    access_key = _access_key(transition, _user(transition, body.user, body.operation), body.access_key_id)
    if access_key.active is not body.active:
        _put_access_key(transition, replace(access_key, active=body.active, version=access_key.version + 1))
        if not body.active:
            revoke_source(transition, access_key.access_key_id)
    return iam.UpdateAccessKeyResponse()


def delete_access_key(transition: Transition, body: commands.DeleteUserAccessKey) -> iam.DeleteAccessKeyResponse:
    user = _user(transition, body.user, body.operation)
    drop_access_key(transition, _access_key(transition, user, body.access_key_id))
    return iam.DeleteAccessKeyResponse()


def drop_access_key(transition: Transition, access_key: AccessKeyRecord) -> None:
    """Deletes a user's access key, and revokes the sessions that it started."""
    identity = load_identity(transition.state, access_key.identity)
    user = None if identity is None else load_user(transition.state, identity.account, identity.name)
    if user is not None:
        left = tuple(other for other in user.access_keys if other != access_key.access_key_id)
        put_holder(transition.state, replace(user, access_keys=left), replacing=user)
    transition.state.delete(Table.ACCESS_KEYS, access_key_row(access_key.access_key_id))
    if transition.version >= ACCESS_KEYS_SINCE:
        transition.state.delete(Table.KEY_USES, access_key_row(access_key.access_key_id))
    revoke_source(transition, access_key.access_key_id)


def check_new_credential(transition: Transition, new: commands.NewCredential, prefix: str) -> None:
    """Validates an access key that the proposer generated.

    Raises KMSInternalException, which is retryable, if its id is already in use.
    """
    if ACCESS_KEY_ID_PATTERN.fullmatch(new.access_key_id) is None or not new.access_key_id.startswith(prefix):
        raise ValidationException("The command's access key id is malformed")
    transition.check_sealed(new.secret_sealed, "access key's secret")
    if load_access_key(transition.state, new.access_key_id) is not None:
        raise KMSInternalException("The new access key's id is taken: try again")


# Roles.


def create_role(transition: Transition, body: commands.CreateRole) -> iam.CreateRoleResponse:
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
    _authorise_creation(transition, new, body)
    check_name(body.role, "roleName")
    check_path(body.path)
    if body.path.startswith(LINKED_PATH):
        raise ValidationException(f"The path {LINKED_PATH} is reserved for roles of services")
    check_length(body.description, "description", most=DESCRIPTION_CHARACTERS_MAX)
    check_range(body.session_seconds_max, "maxSessionDuration", least=HOUR_S, most=SESSION_SECONDS_MAX)
    if load_role(transition.state, new.account, body.role) is not None:
        raise EntityAlreadyExistsException(f"Role with name {body.role} already exists.")
    new = replace(new, trusted=_whom_it_trusts(transition, body.trust_policy))
    new = _with_boundary_and_tags(transition, new, body)
    add_identity(transition, new, IdentityKind.ROLE)
    put_holder(transition.state, new, replacing=None)
    return iam.CreateRoleResponse(role=role_description(transition.state, transition.region.partition, new))


def delete_role(transition: Transition, body: commands.DeleteRole) -> iam.DeleteRoleResponse:
    role = modifiable_role(transition, body.role, body.operation)
    check_without_policies(role)
    delete_holder(transition.state, role)
    drop_identity(transition, role)
    return iam.DeleteRoleResponse()


def update_assume_role_policy(
    transition: Transition, body: commands.UpdateAssumeRolePolicy
) -> iam.UpdateAssumeRolePolicyResponse:
    role = modifiable_role(transition, body.role, body.operation)
    trusted = _whom_it_trusts(transition, body.document)
    put_holder(transition.state, replace(role, trust_policy=body.document, trusted=trusted), replacing=role)
    return iam.UpdateAssumeRolePolicyResponse()


def put_role_policy(transition: Transition, body: commands.PutRolePolicy) -> iam.PutRolePolicyResponse:
    role = modifiable_role(transition, body.role, body.operation)
    put_inline_policy(transition, role, PolicyRecord(body.policy_name, body.document))
    return iam.PutRolePolicyResponse()


def delete_role_policy(transition: Transition, body: commands.DeleteRolePolicy) -> iam.DeleteRolePolicyResponse:
    delete_inline_policy(transition, modifiable_role(transition, body.role, body.operation), body.policy_name)
    return iam.DeleteRolePolicyResponse()


# Helpers for the handlers above.


def targets_of(transition: Transition, action: str) -> IamTargets:
    """Returns the lookups that authorise `action` on what they find."""

    def authorise(arn: str, values: Values) -> None:
        transition.authorise_on(arn, action, values)

    partition, account = transition.region.partition, transition.caller.account
    return IamTargets(transition.state, partition, account, authorise, transition.unique_ids)


def _user(transition: Transition, name: str, action: str) -> UserRecord:
    return targets_of(transition, action).user(name)


def find_role(transition: Transition, name: str, action: str) -> RoleRecord:
    """Returns a role of the caller's account, after authorising `action` on it. It may be a service-linked role."""
    return targets_of(transition, action).role(name)


def modifiable_role(transition: Transition, name: str, action: str, values: Values = NO_VALUES) -> RoleRecord:
    """Like `find_role`, but rejects service-linked roles."""
    role = targets_of(transition, action).role(name, values)
    if role.path.startswith(LINKED_PATH):
        raise UnmodifiableEntityException(
            f"Cannot perform the operation on the protected role '{role.name}' - this role is only modifiable by AWS"
        )
    return role


_Creation = commands.CreateUser | commands.CreateRole
_Identity = TypeVar("_Identity", UserRecord, RoleRecord)


def _authorise_creation(transition: Transition, new: UserRecord | RoleRecord, body: _Creation) -> None:
    """Tags can grant access, so creating a user or role with tags also needs the permission to tag it."""
    arn = holder_arn(transition.region.partition, new)
    values = {**request_tag_values(body.tags), **boundary_values(body.permissions_boundary)}
    transition.authorise_on(arn, body.operation, values)
    if body.tags:
        transition.authorise_on(arn, f"iam:Tag{noun_of(new).title()}", values)


def _with_boundary_and_tags(transition: Transition, new: _Identity, body: _Creation) -> _Identity:
    if body.permissions_boundary is not None:
        check_attachable(transition, body.permissions_boundary)
    return replace(new, boundary=body.permissions_boundary or "", tags=with_tags((), body.tags, ignore_case=True))


def _access_key(transition: Transition, user: UserRecord, access_key_id: str) -> AccessKeyRecord:
    access_key = load_access_key(transition.state, access_key_id) if access_key_id in user.access_keys else None
    if access_key is None:
        raise NoSuchEntityException(f"The Access Key with id {access_key_id} cannot be found.")
    return access_key


def _put_access_key(transition: Transition, access_key: AccessKeyRecord) -> None:
    store(transition.state, Table.ACCESS_KEYS, access_key_row(access_key.access_key_id), access_key)


def add_identity(transition: Transition, new: UserRecord | RoleRecord, kind: IdentityKind) -> None:
    """Counts a new user or role towards the account's limit, and registers its unique id."""
    if UNIQUE_ID_PATTERN.fullmatch(new.unique_id) is None or kind_of(new.unique_id) is not kind:
        raise ValidationException("The command's unique id is malformed")
    if load_identity(transition.state, new.unique_id) is not None:
        raise KMSInternalException("The new unique id is taken: try again")
    counts = load_identity_counts(transition.state, new.account)
    if kind is IdentityKind.USER and counts.users >= USERS_MAX:
        raise LimitExceededException(f"Cannot exceed quota for UsersPerAccount: {USERS_MAX}")
    if kind is IdentityKind.ROLE and counts.roles >= ROLES_MAX:
        raise LimitExceededException(f"Cannot exceed quota for RolesPerAccount: {ROLES_MAX}")
    _count(transition, new, 1)
    index_identity(transition, new)


def index_identity(transition: Transition, owner: UserRecord | RoleRecord) -> None:
    """Maps the unique id to the current name."""
    path = owner.path if transition.version >= BY_ID_SINCE else ""
    store(transition.state, Table.IDENTITIES, owner.unique_id.encode(), IdentityRecord(owner.account, owner.name, path))


def drop_identity(transition: Transition, gone: UserRecord | RoleRecord) -> None:
    """Invalidates everything that refers to the unique id. For a role, that includes sessions chained from its own."""
    transition.state.delete(Table.IDENTITIES, gone.unique_id.encode())
    _count(transition, gone, -1)
    if isinstance(gone, RoleRecord):
        revoke_source(transition, gone.unique_id)


def _count(transition: Transition, identity: UserRecord | RoleRecord, change: int) -> None:
    counts = load_identity_counts(transition.state, identity.account)
    if isinstance(identity, UserRecord):
        counts = replace(counts, users=counts.users + change)
    else:
        counts = replace(counts, roles=counts.roles + change)
    store(transition.state, Table.IDENTITY_COUNTS, identity.account.encode(), counts)


# Policies.


def put_inline_policy(transition: Transition, holder: Holder, policy: PolicyRecord) -> None:
    check_name(policy.name, "policyName", most=POLICY_NAME_CHARACTERS_MAX)
    read_new_policy(policy.document, PolicyKind.IDENTITY, transition.version)
    others, whose = (
        [known for known in holder.policies if known.name != policy.name],
        f"{noun_of(holder)} {holder.name}",
    )
    policies = tuple(sorted((*others, policy), key=lambda known: known.name))
    if sum(len(known.document.encode()) for known in policies) > POLICIES_BYTES_MAX:
        raise LimitExceededException(f"Maximum policy size of {POLICIES_BYTES_MAX} bytes exceeded for {whose}")
    changed = replace(holder, policies=policies)
    check_inline_cost(transition.state, holder, changed, transition.budget)
    put_holder(transition.state, changed, replacing=holder)


def delete_inline_policy(transition: Transition, holder: Holder, name: str) -> None:
    left = tuple(policy for policy in holder.policies if policy.name != name)
    if left == holder.policies:
        raise not_found(f"{noun_of(holder)} policy", name)
    put_holder(transition.state, replace(holder, policies=left), replacing=holder)


def check_without_policies(holder: Holder) -> None:
    if holder.attached:
        raise DeleteConflictException("Cannot delete entity, must detach all policies first.")
    if holder.policies:
        raise DeleteConflictException("Cannot delete entity, must delete policies first.")


def check_attachable(transition: Transition, arn: str) -> None:
    """Raises KmsError unless the ARN is that of an AWS managed policy, or of one in the caller's account."""
    check_policy_arn(arn)
    is_there = load_default_version(transition.state, transition.caller.account, arn) is not None
    if not is_there or not arn.startswith(f"arn:{transition.region.partition}:"):
        raise policy_not_found(arn)


def _whom_it_trusts(transition: Transition, trust_policy: str) -> tuple[tuple[str, str], ...]:
    """Validates a trust policy, and returns the value for `RoleRecord.trusted`."""
    return bind_principals(transition, read_new_trust_policy(trust_policy, transition.version))


def bind_principals(transition: Transition, document: Document) -> tuple[tuple[str, str], ...]:
    """Returns `identities_behind` for a policy that is being stored, and adds them to the write's audit record."""
    found = identities_behind(transition.state, document)
    transition.unique_ids.update(found)
    return found


def identities_behind(state: StateReader, document: Document) -> tuple[tuple[str, str], ...]:
    """Returns the ARN and unique id of each user and role that a policy names as a principal, to be stored with it.

    Raises MalformedPolicyDocumentException if one doesn't exist.
    """
    found = []
    for named in document.names:
        kind = IdentityKind.ROLE if named.is_role else IdentityKind.USER
        unique_id = unique_id_of(state, AccountId(named.account), named.name, named.path, kind)
        if unique_id is not None:
            found.append((named.arn, unique_id))
        elif not is_aws_linked_role(state, named):
            raise unknown_principal(document.kind, named)
    return tuple(found)


# Validation.


def check_name(name: str, member: str, *, most: int = NAME_CHARACTERS_MAX) -> None:
    check_length(name, member, most=most)
    if NAME_PATTERN.fullmatch(name) is None:
        raise ValidationException(
            f"The specified value for {member} is invalid. It must contain only alphanumeric characters and/or the "
            "following: +=,.@_-"
        )


def check_path(path: str) -> None:
    check_length(path, "path", most=PATH_CHARACTERS_MAX)
    if PATH_PATTERN.fullmatch(path) is None:
        raise ValidationException(
            "The specified value for path is invalid. It must begin and end with / and contain only alphanumeric "
            "characters and/or / characters."
        )
