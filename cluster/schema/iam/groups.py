"""The rows, commands and operations for IAM groups. From version 3 on.

A group's row is keyed by its unique id, and a user's row lists the ids of its groups. A decision therefore reads one
row per group, and neither a rename nor a new member changes a row that other members' decisions depend on.

Source of limits: "IAM and AWS STS quotas" in the IAM User Guide, at the most that AWS grants on request.
"""

import re
from collections.abc import Iterator
from typing import ClassVar, Final

from keycluster.cluster import features
from keycluster.cluster.invariant import InvariantBroken
from keycluster.cluster.schema.command_parts import Body
from keycluster.cluster.schema.declaration import AfterRestore, Effect, Footprint, SentBy, no_details, read, write
from keycluster.cluster.schema.iam.identities import PolicyRecord, UserRecord, user_row
from keycluster.cluster.schema.operation import iam_operation
from keycluster.cluster.schema.records import Record, StateReader, Table, decode_record, load
from keycluster.cluster.types import AccountId, ClusterTime

GROUPS_MAX: Final = 500  # Per account.
USER_GROUPS_MAX: Final = 10
GROUP_NAME_CHARACTERS_MAX: Final = 128
GROUP_ID_PREFIX: Final = "AGPA"
GROUP_ID_PATTERN: Final = re.compile(r"AGPA[A-Z2-7]{17}", re.ASCII)


class GroupRecord(Record, frozen=True):
    account: AccountId
    name: str  # In its original case. Names that differ only in case are the same group.
    path: str
    unique_id: str
    created: ClusterTime
    policies: tuple[PolicyRecord, ...] = ()  # Sorted by name.
    attached: tuple[str, ...] = ()  # ARNs of managed policies, sorted.


class GroupNameRecord(Record, frozen=True):
    unique_id: str


def group_row(account: AccountId, unique_id: str) -> bytes:
    return account.encode() + unique_id.encode()


def group_name_row(account: AccountId, name: str) -> bytes:
    return user_row(account, name)


def group_member_row(group: GroupRecord, user_id: str) -> bytes:
    return group_row(group.account, group.unique_id) + user_id.encode()


def group_arn(partition: str, group: GroupRecord) -> str:
    return f"arn:{partition}:iam::{group.account}:group{group.path}{group.name}"


def load_group(state: StateReader, account: AccountId, name: str) -> GroupRecord | None:
    named = load(state, Table.GROUP_NAMES, group_name_row(account, name), GroupNameRecord)
    return None if named is None else group_by_id(state, account, named.unique_id)


def group_by_id(state: StateReader, account: AccountId, unique_id: str) -> GroupRecord:
    """Returns a group that another row refers to. Such a group can't have been deleted."""
    group = load(state, Table.GROUPS, group_row(account, unique_id), GroupRecord)
    if group is None:
        raise InvariantBroken(f"a row of account {account} refers to the group {unique_id}, which doesn't exist")
    return group


def groups_of_user(state: StateReader, user: UserRecord) -> list[GroupRecord]:
    return [group_by_id(state, user.account, unique_id) for unique_id in user.groups]


def groups_of(state: StateReader, account: AccountId, *, after: str = "", limit: int) -> Iterator[GroupRecord]:
    """Yields the account's groups in order of lower-case name, starting after `after`."""
    begin = group_name_row(account, after) if after else None
    for _, row in state.scan(Table.GROUP_NAMES, prefix=account.encode(), after=begin, limit=limit):
        yield group_by_id(state, account, decode_record(row, GroupNameRecord).unique_id)


def member_ids(state: StateReader, group: GroupRecord, *, after: str = "", limit: int) -> list[str]:
    """Returns the unique ids of the group's users in order, starting after `after`."""
    prefix = group_row(group.account, group.unique_id)
    rows = state.scan(Table.GROUP_MEMBERS, prefix=prefix, after=group_member_row(group, after), limit=limit)
    return [row[len(prefix) :].decode() for row, _ in rows]


class CreateGroup(Body, frozen=True, tag=45):
    since: ClassVar[int] = features.MANAGED_POLICIES.since

    group: str
    path: str
    unique_id: str


class DeleteGroup(Body, frozen=True, tag=46):
    since: ClassVar[int] = features.MANAGED_POLICIES.since

    group: str


class UpdateGroup(Body, frozen=True, tag=47):
    since: ClassVar[int] = features.MANAGED_POLICIES.since

    group: str
    new_group_name: str | None
    new_path: str | None
    unique_id: str  # The id that the proposer found under the name, for the audit record. `apply` checks it.


class AddUserToGroup(Body, frozen=True, tag=48):
    since: ClassVar[int] = features.MANAGED_POLICIES.since

    group: str
    user: str


class RemoveUserFromGroup(Body, frozen=True, tag=49):
    since: ClassVar[int] = features.MANAGED_POLICIES.since

    group: str
    user: str


DECLARATIONS: Final = (
    write(
        CreateGroup,
        iam_operation("iam:CreateGroup", "Creates a group."),
        sent_by=SentBy.ACCOUNT,
        grows=True,
        cost=lambda body: Footprint(group=body.group),
        recorded={"path": lambda body: body.path, "group_name": lambda body: body.group},
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.NEITHER, has_steps=False),
    ),
    read(
        iam_operation("iam:GetGroup", "Describes a group, and lists its users (paginated)."),
        recorded=("group_name", "marker", "max_items"),
        resources=(),
    ),
    read(
        iam_operation("iam:ListGroups", "Lists the account's groups (paginated)."),
        recorded=("path_prefix", "marker", "max_items"),
        resources=(),
    ),
    write(
        UpdateGroup,
        iam_operation("iam:UpdateGroup", "Changes a group's name or path."),
        sent_by=SentBy.ACCOUNT,
        grows=True,
        cost=lambda body: Footprint(group=body.group),
        recorded={
            "group_name": lambda body: body.group,
            "new_path": lambda body: body.new_path,
            "new_group_name": lambda body: body.new_group_name,
        },
        resources=(),
        details=lambda body: {"GroupId": body.unique_id},
        restore=AfterRestore(
            Effect.NEITHER, has_steps=False, advice="the group has the name and path of the backup: change them again"
        ),
    ),
    write(
        DeleteGroup,
        iam_operation("iam:DeleteGroup", "Deletes a group that has no users or policies."),
        sent_by=SentBy.ACCOUNT,
        grows=False,
        cost=lambda body: Footprint(group=body.group),
        recorded={"group_name": lambda body: body.group},
        resources=(),
        details=no_details,
        restore=AfterRestore(
            Effect.NEITHER,
            has_steps=False,
            advice="the group is back, without its users and permissions: delete it again",
        ),
    ),
    write(
        AddUserToGroup,
        iam_operation("iam:AddUserToGroup", "Adds a user to a group."),
        sent_by=SentBy.ACCOUNT,
        grows=True,
        cost=lambda body: Footprint(user=body.user, group=body.group, adds_policies=True),
        recorded={"group_name": lambda body: body.group, "user_name": lambda body: body.user},
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.BOTH, has_steps=True),
    ),
    write(
        RemoveUserFromGroup,
        iam_operation("iam:RemoveUserFromGroup", "Removes a user from a group."),
        sent_by=SentBy.ACCOUNT,
        grows=False,
        cost=lambda body: Footprint(user=body.user, group=body.group),
        recorded={"group_name": lambda body: body.group, "user_name": lambda body: body.user},
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.REVOKES, has_steps=True),
    ),
    read(
        iam_operation("iam:ListGroupsForUser", "Lists a user's groups (paginated)."),
        recorded=("user_name", "marker", "max_items"),
        resources=(),
    ),
)
