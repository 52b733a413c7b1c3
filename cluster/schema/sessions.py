"""Origins, revocations and quotas of role sessions. From version 3 on (docs/decisions/users-and-sessions.md).

A session names its *sources*: its role, the access key or issuer that started its chain, and the roles and sessions in
between. Revoking a source writes one row with the log index of the revocation. Every older session with that source is
invalid from then on, however many there are. Their rows are deleted later, in batches, and the revocation's row last.
"""

from hashlib import sha256
from typing import Annotated, Final

from keycluster.cluster.schema.records import ONLY_ROW, AccessKeyRecord, Record, StateReader, Table, load
from keycluster.cluster.types import AccountId, LogIndex
from keycluster.cluster.versions import Since

SINCE: Final = 3
TOKENS_INDEXED_SINCE: Final = 4
"""From this version on, credentials from GetSessionToken are listed, can be revoked, and have their own quota."""

ROLE_SESSIONS_MAX: Final = 25_000
"""The limit on sessions per role: half of the account's limit."""
CALLER_SESSIONS_MAX: Final = 12_500
"""The limit per caller, across all roles of an account: a quarter of the account's limit, and half of a role's."""
TOKENS_MAX: Final = 50_000
"""The limit on an account's credentials from GetSessionToken. Anybody may get them, so role sessions don't share it."""
TOKENS_RESERVED: Final = 10
"""A user or root can have this many even beyond `TOKENS_MAX`, so that others can't lock it out."""
TOKENS_HOLDER: Final = "session tokens"
"""The name under which SESSION_COUNTS has their number."""
SOURCES_MAX: Final = 32
"""The most credentials, roles and sessions that one session may descend from.

That is enough for a chain of 16 roles, or a session that renews every two minutes.
"""

SOURCE_BYTES: Final = 16

POLICY_ARNS_MAX: Final = 10
TAGS_MAX: Final = 50
TERMS_BYTES_MAX: Final = 8_192
"""The limit on the total size of a session's inline policy, policy ARNs and tags, in UTF-8.

AWS compresses them into a session token of at most 4,096 bytes.
"""
TOKEN_SECONDS_DEFAULT: Final = 12 * 3_600
TOKEN_SECONDS_MAX: Final = 36 * 3_600
"""The lifetimes of a user's credentials from GetSessionToken. A root's expire after an hour at most."""


class SessionTermsRecord(Record, frozen=True):
    """The session policies and session tags of a role session. There is no row for a session that has neither."""

    policy: str = ""
    policy_arns: tuple[str, ...] = ()  # Managed policies. Decisions use their current default versions.
    tags: tuple[tuple[str, str], ...] = ()  # Includes the transitive tags of the session that started this one.
    transitive_tag_keys: tuple[str, ...] = ()  # The tags that pass to sessions chained from this one.
    policy_ids: Annotated[tuple[str, ...], Since(4)] = ()  # The unique id behind each of `policy_arns`.

    @property
    def transitive_tags(self) -> tuple[tuple[str, str], ...]:
        return tuple(tag for tag in self.tags if tag[0] in self.transitive_tag_keys)


NO_TERMS: Final = SessionTermsRecord()


class RevocationRecord(Record, frozen=True):
    """Revokes the sessions that descend from one credential, issuer or role and started before log entry `index`."""

    index: LogIndex


class SessionCountRecord(Record, frozen=True):
    """The number of stored sessions of a role or caller. There is no row for zero."""

    sessions: int


class SessionMigrationRecord(Record, frozen=True):
    """Exists until all sessions from older versions are in the indexes."""

    after: bytes  # The last row of SESSION_ENDS that was migrated.


def source_row(source: str) -> bytes:
    """Hashes an access key id, a role's unique id or an issuer's URL to a row key of fixed length."""
    return sha256(source.encode()).digest()[:SOURCE_BYTES]


def source_session_row(source: str, started: LogIndex, access_key_id: str) -> bytes:
    return source_row(source) + started.to_bytes(8, "big") + access_key_id.encode()


def parse_source_session_row(row: bytes) -> tuple[LogIndex, str]:
    return LogIndex(int.from_bytes(row[SOURCE_BYTES : SOURCE_BYTES + 8], "big")), row[SOURCE_BYTES + 8 :].decode()


def account_session_row(account: AccountId, identity: str = "", access_key_id: str = "") -> bytes:
    """Returns a row key in ACCOUNT_SESSIONS or, without the later arguments, an account's or identity's prefix."""
    return f"{account}{identity}{access_key_id}".encode()


def session_count_row(account: AccountId, holder: str) -> bytes:
    """Returns a row key in SESSION_COUNTS. `holder` is a role's unique id, or `SessionOrigin.holder`."""
    return account.encode() + source_row(holder)


def session_terms_row(account: AccountId, access_key_id: str) -> bytes:
    return f"{account}{access_key_id}".encode()


def load_session_terms(state: StateReader, session: AccessKeyRecord) -> SessionTermsRecord | None:
    if not session.expires:
        return None
    row = session_terms_row(session.account, session.access_key_id)
    return load(state, Table.SESSION_TERMS, row, SessionTermsRecord)


def is_role_session(access_key: AccessKeyRecord) -> bool:
    """Whether the access key came from assuming a role."""
    return access_key.principal.partition("/")[0].endswith(":assumed-role")


def is_session_token(access_key: AccessKeyRecord) -> bool:
    """Whether the access key came from GetSessionToken."""
    return bool(access_key.expires) and not is_role_session(access_key)


def count_sessions(state: StateReader, account: AccountId, holder: str) -> int:
    count = load(state, Table.SESSION_COUNTS, session_count_row(account, holder), SessionCountRecord)
    return 0 if count is None else count.sessions


def load_migration(state: StateReader) -> SessionMigrationRecord | None:
    return load(state, Table.SESSION_MIGRATION, ONLY_ROW, SessionMigrationRecord)


def sources_of(access_key: AccessKeyRecord) -> tuple[str, ...]:
    """The ids whose revocation or deletion invalidates the access key, other than its own."""
    if access_key.origin is not None:
        return access_key.origin.sources
    return (access_key.identity,) if access_key.identity else ()


def is_revoked(state: StateReader, access_key: AccessKeyRecord) -> bool:
    """Whether the access key is a session, and a credential, issuer or role that it descends from was revoked since."""
    if not access_key.expires:
        return False
    started = 0 if access_key.origin is None else access_key.origin.index
    for source in sources_of(access_key):
        revocation = load(state, Table.REVOCATIONS, source_row(source), RevocationRecord)
        if revocation is not None and revocation.index > started:
            return True
    return False
