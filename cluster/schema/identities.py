"""Users, roles, their sessions, and the issuers of identity tokens, as the region knows them. From version 2 on.

Everything that rests on a user or role names it by its *unique id*: access keys, sessions, and the principals of stored
policies. A name may be given anew, a unique id never is. So whoever is deleted has no rights any more from that moment
on, and another one under the same name gets none of them.

A session is an access key with an end (`AccessKeyRecord`). Its row is there a little longer than it is good for.

Issuers are the region's: operators vouch for their keys. Which of an issuer's tokens may take a role is up to the
role's trust policy, in whatever account.

Source of names, lengths and patterns: the IAM and STS API References. Of limits: "IAM and AWS STS quotas" in the IAM
User Guide, where ours aren't said to be others.
"""

import re
from collections.abc import Iterator
from enum import Enum
from typing import Final

from keycluster.cluster.schema.records import (
    AccessKeyRecord,
    Record,
    StateReader,
    Table,
    decode_record,
    load,
)
from keycluster.cluster.schema.sessions import is_revoked
from keycluster.cluster.types import SECOND, AccountId, ClusterTime
from keycluster.cluster.wire.errors import ExpiredTokenException, InvalidIdentityTokenException

SINCE: Final = 2

USERS_MAX: Final = 5_000  # Of an account.
ROLES_MAX: Final = 5_000  # AWS has 1,000, and up to this on request.
SESSIONS_MAX: Final = 50_000  # Ours, of an account: one begun each second and twelve hours long comes to 43,200.
USER_ACCESS_KEYS_MAX: Final = 2
POLICIES_BYTES_MAX: Final = 32_768
"""Of a user's or role's policies together. AWS has 2,048 and 10,240 characters, and managed policies besides."""
ISSUERS_MAX: Final = 1_000  # Ours, of the region. AWS has 100 an account.
ISSUER_KEYS_MAX: Final = 32
ISSUER_AUDIENCES_MAX: Final = 100

HOUR_S: Final = 3_600
SESSION_SECONDS_MIN: Final = 900
SESSION_SECONDS_MAX: Final = 12 * HOUR_S
TOKEN_SKEW_S: Final = 300
"""How far an issuer's clock may be off. AWS, too, takes identity tokens until five minutes after their end."""

NAME_PATTERN: Final = re.compile(r"[a-zA-Z0-9_+=,.@-]+", re.ASCII)
NAME_CHARACTERS_MAX: Final = 64  # Of users, roles and sessions.
POLICY_NAME_CHARACTERS_MAX: Final = 128
PATH_PATTERN: Final = re.compile(r"/|/[\x21-\x7e]+/", re.ASCII)
PATH_CHARACTERS_MAX: Final = 512
USER_KEY_PREFIX: Final = "AKIA"
SESSION_KEY_PREFIX: Final = "ASIA"
"""With which the ids of their access keys begin, as at AWS. SDKs send a session token along with the second kind."""
ACCESS_KEY_ID_PATTERN: Final = re.compile(r"(AKIA|ASIA)[A-Z2-7]{16}", re.ASCII)
UNIQUE_ID_PATTERN: Final = re.compile(r"(AIDA|AROA)[A-Z2-7]{17}", re.ASCII)
ISSUER_PATTERN: Final = re.compile(r"https://[a-z0-9.-]+(:[0-9]{1,5})?(/[A-Za-z0-9._~%!$&'()*+,;=:@/-]*)?", re.ASCII)
ISSUER_CHARACTERS_MAX: Final = 255


class IdentityKind(Enum):
    """What a unique id stands for, by its first letters, which are AWS's."""

    USER = "AIDA"
    ROLE = "AROA"


class PolicyRecord(Record, frozen=True):
    """A policy that is written into a user or role."""

    name: str
    document: str


class UserRecord(Record, frozen=True):
    account: AccountId
    name: str  # As it was written: another one that differs in letters' case alone is the same user.
    path: str
    unique_id: str
    created: ClusterTime
    access_keys: tuple[str, ...] = ()  # Their ids, the older one first.
    policies: tuple[PolicyRecord, ...] = ()  # Sorted by name.


class RoleRecord(Record, frozen=True):
    account: AccountId
    name: str  # As a user's.
    path: str
    unique_id: str
    created: ClusterTime
    trust_policy: str  # Who may take the role.
    trusted: tuple[tuple[str, str], ...]  # ARN and unique id of each user and role that the trust policy names.
    session_seconds_max: int
    description: str = ""
    policies: tuple[PolicyRecord, ...] = ()


class IdentityRecord(Record, frozen=True):
    """Whose a unique id is. There is such a row exactly as long as there is the user or role."""

    account: AccountId
    name: str


class IdentityCountsRecord(Record, frozen=True):
    """How much an account has of what is limited."""

    users: int = 0
    roles: int = 0
    sessions: int = 0  # Those whose rows are still there.


class IssuerKey(Record, frozen=True):
    """One of the public keys by which an issuer's tokens are verified."""

    key_id: str  # `kid` in a token's header. Empty: the key has none, and is tried for every token.
    public_key: bytes  # SubjectPublicKeyInfo, DER.
    algorithm: str = ""  # The only one that the key is for. Empty: every one that fits its kind.


class IssuerRecord(Record, frozen=True):
    """Whoever issues identity tokens: a Kubernetes cluster, or any other OpenID Connect provider."""

    url: str  # As in tokens: https://…
    audiences: tuple[str, ...]  # A token is meant for at least one of them. AWS calls them client ids.
    keys: tuple[IssuerKey, ...]
    registered: ClusterTime

    @property
    def name(self) -> str:
        """As in the ARN of its provider and in condition keys."""
        return issuer_name(self.url)


def user_row(account: AccountId, name: str) -> bytes:
    return account.encode() + name.lower().encode()


role_row = user_row  # In a table of their own.


def session_end_row(expires: ClusterTime, access_key_id: str) -> bytes:
    return expires.to_bytes(8, "big") + access_key_id.encode()


def parse_session_end_row(row: bytes) -> tuple[ClusterTime, str]:
    return ClusterTime(int.from_bytes(row[:8], "big")), row[8:].decode()


def kind_of(unique_id: str) -> IdentityKind:
    return IdentityKind(unique_id[:4])


def issuer_name(url: str) -> str:
    return url.removeprefix("https://")


def unknown_issuer(url: str) -> InvalidIdentityTokenException:
    return InvalidIdentityTokenException(f"No OpenIDConnect provider found in your account for {url}")


def expired_token(now: ClusterTime, expires: ClusterTime) -> ExpiredTokenException:
    return ExpiredTokenException(
        f"Token expired: current date/time {now // SECOND} must be before the expiration date/time {expires // SECOND}"
    )


def user_arn(partition: str, user: UserRecord) -> str:
    return f"arn:{partition}:iam::{user.account}:user{user.path}{user.name}"


def role_arn(partition: str, role: RoleRecord) -> str:
    return f"arn:{partition}:iam::{role.account}:role{role.path}{role.name}"


def session_arn(partition: str, role: RoleRecord, session: str) -> str:
    return f"arn:{partition}:sts::{role.account}:assumed-role/{role.name}/{session}"


def issuer_arn(partition: str, account: AccountId, url: str) -> str:
    """The issuer as an account's trust policies name it."""
    return f"arn:{partition}:iam::{account}:oidc-provider/{issuer_name(url)}"


def load_user(state: StateReader, account: AccountId, name: str) -> UserRecord | None:
    return load(state, Table.USERS, user_row(account, name), UserRecord)


def load_role(state: StateReader, account: AccountId, name: str) -> RoleRecord | None:
    return load(state, Table.ROLES, role_row(account, name), RoleRecord)


def load_identity(state: StateReader, unique_id: str) -> IdentityRecord | None:
    return load(state, Table.IDENTITIES, unique_id.encode(), IdentityRecord)


def load_identity_counts(state: StateReader, account: AccountId) -> IdentityCountsRecord:
    return load(state, Table.IDENTITY_COUNTS, account.encode(), IdentityCountsRecord) or IdentityCountsRecord()


def load_issuer(state: StateReader, url: str) -> IssuerRecord | None:
    return load(state, Table.ISSUERS, url.encode(), IssuerRecord)


def users_of(state: StateReader, account: AccountId, *, after: str = "", limit: int) -> Iterator[UserRecord]:
    """The account's users in the order of their lower-case names, from behind `after` on."""
    for row in _page(state, Table.USERS, account, after, limit):
        yield decode_record(row, UserRecord)


def roles_of(state: StateReader, account: AccountId, *, after: str = "", limit: int) -> Iterator[RoleRecord]:
    """The same for roles."""
    for row in _page(state, Table.ROLES, account, after, limit):
        yield decode_record(row, RoleRecord)


def _page(state: StateReader, table: Table, account: AccountId, after: str, limit: int) -> list[bytes]:
    begin = user_row(account, after) if after else None
    return [row for _, row in state.scan(table, prefix=account.encode(), after=begin, limit=limit)]


def issuers(state: StateReader, *, after: str = "", limit: int = ISSUERS_MAX) -> Iterator[IssuerRecord]:
    """The region's issuers in the order of their URLs."""
    for _, row in state.scan(Table.ISSUERS, after=after.encode() or None, limit=limit):
        yield decode_record(row, IssuerRecord)


def owner_of(state: StateReader, access_key: AccessKeyRecord) -> UserRecord | RoleRecord | None:
    """The user or role that the access key acts for, with its policies. None for its account's root, and if the user
    or role is gone: `still_stands` tells these apart."""
    identity = load_identity(state, access_key.identity) if access_key.identity else None
    if identity is None:
        return None
    if kind_of(access_key.identity) is IdentityKind.USER:
        return load_user(state, identity.account, identity.name)
    return load_role(state, identity.account, identity.name)


def still_stands(state: StateReader, access_key: AccessKeyRecord) -> bool:
    """Whether the user or role that the access key acts for still exists, and a session hasn't been revoked."""
    if not access_key.identity:
        return True
    return load_identity(state, access_key.identity) is not None and not is_revoked(state, access_key)


def unique_id_of(state: StateReader, account: AccountId, name: str, path: str | None, kind: IdentityKind) -> str | None:
    """The unique id of the user or role that an ARN names, to the letter. None if there is none.

    `path` is None where the ARN is that of a role's session, which has no path.
    """
    load = load_user if kind is IdentityKind.USER else load_role
    found = load(state, account, name)
    is_meant = found is not None and found.name == name and path in (None, found.path)
    return found.unique_id if found is not None and is_meant else None
