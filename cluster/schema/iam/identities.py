"""Stored users and roles. From version 2 on.

Access keys, sessions and the principals of stored policies all refer to a user or role by its *unique id*. A name may
be reused, but a unique id never is. A deleted user or role therefore loses all permissions immediately, and a new one
with the same name inherits none of them.

A session is an access key that expires (`AccessKeyRecord`). Its row is deleted a little after it has expired.

Source of names, lengths and patterns: the IAM and STS API References. Source of limits, unless marked as our own: "IAM
and AWS STS quotas" in the IAM User Guide.
"""

import re
from collections.abc import Iterator
from enum import Enum
from typing import Annotated, Final

from keycluster.cluster import features
from keycluster.cluster.schema.iam.credentials import AccessKeyRecord
from keycluster.cluster.schema.records import Record, StateReader, Table, decode_record, load
from keycluster.cluster.types import AccountId, ClusterTime
from keycluster.cluster.versions import Since

USERS_MAX: Final = 5_000  # Per account.
ROLES_MAX: Final = 5_000  # AWS allows 1,000 by default, and this many on request.
SESSIONS_MAX: Final = 50_000  # Our own limit, per account. One twelve-hour session per second comes to 43,200.
USER_ACCESS_KEYS_MAX: Final = 2
POLICIES_BYTES_MAX: Final = 32_768
"""The limit on the total size of a user's or role's inline policies.

AWS allows 2,048 characters for a user and 10,240 for a role, plus managed policies.
"""

HOUR_S: Final = 3_600
SESSION_SECONDS_MIN: Final = 900
SESSION_SECONDS_MAX: Final = 12 * HOUR_S

NAME_PATTERN: Final = re.compile(r"[a-zA-Z0-9_+=,.@-]+", re.ASCII)
NAME_CHARACTERS_MAX: Final = 64  # For the names of users, roles and sessions.
POLICY_NAME_CHARACTERS_MAX: Final = 128
PATH_PATTERN: Final = re.compile(r"/|/[\x21-\x7e]+/", re.ASCII)
PATH_CHARACTERS_MAX: Final = 512
USER_KEY_PREFIX: Final = "AKIA"
SESSION_KEY_PREFIX: Final = "ASIA"
"""Prefixes of long-term and temporary access key ids, as in AWS. SDKs send a session token with temporary ones."""
ACCESS_KEY_ID_PATTERN: Final = re.compile(r"(AKIA|ASIA)[A-Z2-7]{16}", re.ASCII)
UNIQUE_ID_PATTERN: Final = re.compile(r"(AIDA|AROA)[A-Z2-7]{17}", re.ASCII)


Tags = tuple[tuple[str, str], ...]
"""Tag keys and values, sorted by key. No two keys of a user or role differ only in case."""


class IdentityKind(Enum):
    """The kind of identity that a unique id belongs to. The values are AWS's id prefixes."""

    USER = "AIDA"
    ROLE = "AROA"


class PolicyRecord(Record, frozen=True):
    """An inline policy of a user, role or group."""

    name: str
    document: str


class UserRecord(Record, frozen=True):
    account: AccountId
    name: str  # In its original case. Names that differ only in case are the same user.
    path: str
    unique_id: str
    created: ClusterTime
    access_keys: tuple[str, ...] = ()  # Access key ids, oldest first.
    policies: tuple[PolicyRecord, ...] = ()  # Sorted by name.
    tags: Annotated[Tags, Since(3)] = ()
    attached: Annotated[tuple[str, ...], Since(3)] = ()  # ARNs of managed policies, sorted.
    boundary: Annotated[str, Since(3)] = ""  # The ARN of the managed policy that is its permissions boundary.
    groups: Annotated[tuple[str, ...], Since(3)] = ()  # Unique ids of its groups, sorted.


class RoleRecord(Record, frozen=True):
    account: AccountId
    name: str  # In its original case. Names that differ only in case are the same role.
    path: str
    unique_id: str
    created: ClusterTime
    trust_policy: str  # Decides who may assume the role.
    trusted: tuple[tuple[str, str], ...]  # ARN and unique id of each user and role that the trust policy names.
    session_seconds_max: int
    description: str = ""
    policies: tuple[PolicyRecord, ...] = ()
    tags: Annotated[Tags, Since(3)] = ()
    attached: Annotated[tuple[str, ...], Since(3)] = ()  # ARNs of managed policies, sorted.
    boundary: Annotated[str, Since(3)] = ""  # The ARN of the managed policy that is its permissions boundary.


class IdentityRecord(Record, frozen=True):
    """Maps a unique id to its user or role. The row exists exactly as long as the user or role does."""

    account: AccountId
    name: str
    path: Annotated[str, Since(features.CURRENT_ARNS.since)] = ""
    """Saves reading a user's large row for its ARN. Empty in older rows."""


class IdentityCountsRecord(Record, frozen=True):
    """The number of IAM objects and sessions in an account, for enforcing their limits."""

    users: int = 0
    roles: int = 0
    sessions: int = 0  # Includes expired and revoked sessions until their rows are deleted.
    groups: Annotated[int, Since(3)] = 0
    policies: Annotated[int, Since(3)] = 0  # Customer managed policies.
    instance_profiles: Annotated[int, Since(4)] = 0


def user_row(account: AccountId, name: str) -> bytes:
    return account.encode() + name.lower().encode()


role_row = user_row  # Roles have the same row keys, in a table of their own.


def session_end_row(expires: ClusterTime, access_key_id: str) -> bytes:
    return expires.to_bytes(8, "big") + access_key_id.encode()


def parse_session_end_row(row: bytes) -> tuple[ClusterTime, str]:
    return ClusterTime(int.from_bytes(row[:8], "big")), row[8:].decode()


def kind_of(unique_id: str) -> IdentityKind:
    return IdentityKind(unique_id[:4])


def user_arn(partition: str, user: UserRecord) -> str:
    return f"arn:{partition}:iam::{user.account}:user{user.path}{user.name}"


def role_arn(partition: str, role: RoleRecord) -> str:
    return f"arn:{partition}:iam::{role.account}:role{role.path}{role.name}"


def session_arn(partition: str, role: RoleRecord, session: str) -> str:
    return f"arn:{partition}:sts::{role.account}:assumed-role/{role.name}/{session}"


def load_user(state: StateReader, account: AccountId, name: str) -> UserRecord | None:
    return load(state, Table.USERS, user_row(account, name), UserRecord)


def load_role(state: StateReader, account: AccountId, name: str) -> RoleRecord | None:
    return load(state, Table.ROLES, role_row(account, name), RoleRecord)


def load_identity(state: StateReader, unique_id: str) -> IdentityRecord | None:
    return load(state, Table.IDENTITIES, unique_id.encode(), IdentityRecord)


def load_identity_counts(state: StateReader, account: AccountId) -> IdentityCountsRecord:
    return load(state, Table.IDENTITY_COUNTS, account.encode(), IdentityCountsRecord) or IdentityCountsRecord()


def users_of(state: StateReader, account: AccountId, *, after: str = "", limit: int) -> Iterator[UserRecord]:
    """Yields the account's users in order of lower-case name, starting after `after`."""
    for row in _page(state, Table.USERS, account, after, limit):
        yield decode_record(row, UserRecord)


def roles_of(state: StateReader, account: AccountId, *, after: str = "", limit: int) -> Iterator[RoleRecord]:
    """Yields the account's roles in order of lower-case name, starting after `after`."""
    for row in _page(state, Table.ROLES, account, after, limit):
        yield decode_record(row, RoleRecord)


def _page(state: StateReader, table: Table, account: AccountId, after: str, limit: int) -> list[bytes]:
    begin = user_row(account, after) if after else None
    return [row for _, row in state.scan(table, prefix=account.encode(), after=begin, limit=limit)]


def owner_of(state: StateReader, access_key: AccessKeyRecord) -> UserRecord | RoleRecord | None:
    """Returns the user or role that owns the access key, with its policies.

    Returns None both for an account's root and for a deleted user or role; `still_stands` tells these apart.
    """
    identity = load_identity(state, access_key.identity) if access_key.identity else None
    if identity is None:
        return None
    if kind_of(access_key.identity) is IdentityKind.USER:
        return load_user(state, identity.account, identity.name)
    return load_role(state, identity.account, identity.name)


def unique_id_of(state: StateReader, account: AccountId, name: str, path: str | None, kind: IdentityKind) -> str | None:
    """Returns the unique id of the user or role with exactly this name and path, or None if there is none.

    `path` is None for the ARN of a role session, which has no path.
    """
    load = load_user if kind is IdentityKind.USER else load_role
    found = load(state, account, name)
    is_meant = found is not None and found.name == name and path in (None, found.path)
    return found.unique_id if found is not None and is_meant else None
