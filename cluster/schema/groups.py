"""Stored IAM groups. From version 3 on.

A group's row is keyed by its unique id, and a user's row lists the ids of its groups. A decision therefore reads one
row per group, and neither a rename nor a new member changes a row that other members' decisions depend on.

Source of limits: "IAM and AWS STS quotas" in the IAM User Guide, at the most that AWS grants on request.
"""

import re
from collections.abc import Iterator
from typing import Final

from keycluster.cluster.invariant import InvariantBroken
from keycluster.cluster.schema.identities import PolicyRecord, UserRecord, user_row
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
