"""The lookups, checks and counts that the commands on users, roles, groups and policies share.

Error messages are AWS's.
"""

from typing import Final

from msgspec.structs import replace

from keycluster.cluster import features
from keycluster.cluster.authorisation.request_context import NO_VALUES, Values
from keycluster.cluster.policies import LINKED_PATH, Document, NamedIdentity, unknown_principal
from keycluster.cluster.schema.iam.identities import (
    NAME_CHARACTERS_MAX,
    NAME_PATTERN,
    PATH_CHARACTERS_MAX,
    PATH_PATTERN,
    ROLES_MAX,
    UNIQUE_ID_PATTERN,
    USERS_MAX,
    IdentityKind,
    IdentityRecord,
    RoleRecord,
    UserRecord,
    kind_of,
    load_identity,
    load_identity_counts,
    unique_id_of,
)
from keycluster.cluster.schema.iam.managed_policies import load_default_version
from keycluster.cluster.schema.iam.roles import CreateRole
from keycluster.cluster.schema.iam.services import is_aws_linked_role
from keycluster.cluster.schema.iam.users import CreateUser
from keycluster.cluster.schema.limits import check_length
from keycluster.cluster.schema.records import StateReader, Table, store
from keycluster.cluster.state_machine.iam.session_rows import revoke_source
from keycluster.cluster.state_machine.iam.tag_rules import with_tags
from keycluster.cluster.state_machine.iam.targets import (
    Holder,
    IamTargets,
    boundary_values,
    check_policy_arn,
    holder_arn,
    noun_of,
    policy_not_found,
    request_tag_values,
)
from keycluster.cluster.state_machine.transition import Transition
from keycluster.cluster.types import AccountId
from keycluster.cluster.wire.errors import (
    DeleteConflictException,
    KMSInternalException,
    LimitExceededException,
    UnmodifiableEntityException,
    ValidationException,
)

DESCRIPTION_CHARACTERS_MAX: Final = 1_000


_Creation = CreateUser | CreateRole


def targets_of(transition: Transition, action: str = "") -> IamTargets:
    """Returns the lookups that authorise `action`, by default the operation's, on what they find."""

    def authorise(arn: str, values: Values) -> None:
        transition.authorise_on(arn, action or transition.action, values)

    partition, account = transition.region.partition, transition.caller.account
    return IamTargets(transition.state, partition, account, authorise, transition.unique_ids)


def modifiable_role(transition: Transition, name: str, values: Values = NO_VALUES) -> RoleRecord:
    """Returns a role after authorising the operation on it. Rejects service-linked roles."""
    role = targets_of(transition).role(name, values)
    check_modifiable(role)
    return role


def check_modifiable(role: RoleRecord) -> None:
    if role.path.startswith(LINKED_PATH):
        raise UnmodifiableEntityException(
            f"Cannot perform the operation on the protected role '{role.name}' - this role is only modifiable by AWS"
        )


def authorise_creation(transition: Transition, new: UserRecord | RoleRecord, body: _Creation) -> None:
    """Tags can grant access, so creating a user or role with tags also needs the permission to tag it."""
    arn = holder_arn(transition.region.partition, new)
    values = {**request_tag_values(body.tags), **boundary_values(body.permissions_boundary)}
    transition.authorise_on(arn, transition.action, values)
    if body.tags:
        transition.authorise_on(arn, f"iam:Tag{noun_of(new).title()}", values)


def with_boundary_and_tags[Identity: (UserRecord, RoleRecord)](
    transition: Transition, new: Identity, body: _Creation
) -> Identity:
    if body.permissions_boundary is not None:
        check_attachable(transition, body.permissions_boundary)
    return replace(new, boundary=body.permissions_boundary or "", tags=with_tags((), body.tags, ignore_case=True))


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
    path = owner.path if transition.version >= features.CURRENT_ARNS.since else ""
    store(transition.state, Table.IDENTITIES, owner.unique_id.encode(), IdentityRecord(owner.account, owner.name, path))


def drop_identity(transition: Transition, gone: UserRecord | RoleRecord) -> None:
    """Invalidates everything that refers to the unique id. For a role, that includes sessions chained from its own."""
    transition.state.delete(Table.IDENTITIES, gone.unique_id.encode())
    _count(transition, gone, -1)
    if isinstance(gone, RoleRecord):
        revoke_source(transition, gone.unique_id)
        if transition.version >= features.ROLE_LAST_USE.since:
            transition.state.delete(Table.KEY_USES, gone.unique_id.encode())


def _count(transition: Transition, identity: UserRecord | RoleRecord, change: int) -> None:
    counts = load_identity_counts(transition.state, identity.account)
    if isinstance(identity, UserRecord):
        counts = replace(counts, users=counts.users + change)
    else:
        counts = replace(counts, roles=counts.roles + change)
    store(transition.state, Table.IDENTITY_COUNTS, identity.account.encode(), counts)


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
        unique_id = current_unique_id(state, named)
        if unique_id is not None:
            found.append((named.arn, unique_id))
        elif not is_aws_linked_role(state, named):
            raise unknown_principal(document.kind, named)
    return tuple(found)


def is_missing(state: StateReader, named: NamedIdentity) -> bool:
    """Whether `identities_behind` rejects a policy because of this principal."""
    return current_unique_id(state, named) is None and not is_aws_linked_role(state, named)


def current_unique_id(state: StateReader, named: NamedIdentity) -> str | None:
    """Returns the unique id of the user or role that currently has this ARN."""
    kind = IdentityKind.ROLE if named.is_role else IdentityKind.USER
    return unique_id_of(state, AccountId(named.account), named.name, named.path, kind)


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
