"""The cached forms of users, roles and sessions, with the policies that apply to them.

Each is derived from several rows: groups and managed policies have rows of their own. The rows are recorded while they
are read, and the row cache evicts the object when any of them changes.
"""

from itertools import count
from typing import Final

from msgspec import Struct

from keycluster.cluster.authorisation.principal_policies import (
    IdentityPolicies,
    SessionPolicies,
    load_identity_policies,
    load_session_policies,
)
from keycluster.cluster.invariant import InvariantBroken
from keycluster.cluster.schema.iam.identities import (
    IdentityKind,
    RoleRecord,
    UserRecord,
    kind_of,
    load_identity,
    load_role,
    load_user,
)
from keycluster.cluster.schema.iam.sessions import SessionTermsRecord, session_terms_row
from keycluster.cluster.schema.records import StateReader, Table, load
from keycluster.cluster.types import AccountId
from keycluster.node.kms.serving.caches.row_cache import Row, RowCache

# Memory estimates, measured and rounded up.
_ENTRY_BYTES: Final = 1_500
_BYTES_PER_ROW_BYTE: Final = 3
_ITEM_BYTES: Final = 300  # One policy or tag.

_numbers: Final = count(1)


class CachedIdentity(Struct, frozen=True, gc=False):
    """A user or role. `number` is never reused, so decisions that are cached under it can't outlive their inputs."""

    number: int
    record: UserRecord | RoleRecord
    policies: IdentityPolicies


class CachedTerms(Struct, frozen=True, gc=False):
    """The policies and tags of a role session. `number` is like that of `CachedIdentity`."""

    number: int
    policies: SessionPolicies


class _RecordingReader:
    """A `StateReader` that records which rows are read, including missing ones."""

    def __init__(self, state: StateReader) -> None:
        self._state = state
        self.rows: list[Row] = []
        self.weight = _ENTRY_BYTES

    def get(self, table: int, key: bytes, /) -> bytes | None:
        stored = self._state.get(table, key)
        self.rows.append((table, key))
        self.weight += _BYTES_PER_ROW_BYTE * len(stored or b"")
        return stored

    def scan(
        self, table: int, *, prefix: bytes = b"", after: bytes | None = None, limit: int
    ) -> list[tuple[bytes, bytes]]:
        raise InvariantBroken("a cached object can't depend on a scan: a new row wouldn't evict it")


def cache_identity(state: StateReader, cache: RowCache, unique_id: str) -> CachedIdentity | None:
    """Loads a user or role, and caches it under its row in `Table.IDENTITIES`. Returns None if it is deleted."""
    named = load_identity(state, unique_id)
    if named is None:
        return None
    reader = _RecordingReader(state)
    load_owner = load_user if kind_of(unique_id) is IdentityKind.USER else load_role
    owner = load_owner(reader, named.account, named.name)
    if owner is None:
        raise InvariantBroken(f"{unique_id} is in the index of users and roles, and has no row")
    policies = load_identity_policies(reader, owner)
    identity = CachedIdentity(next(_numbers), owner, policies)
    weight = reader.weight + _ITEM_BYTES * (len(policies.inline) + len(policies.shared) + len(policies.tags))
    cache.keep((Table.IDENTITIES, unique_id.encode()), identity, weight, account=owner.account, depends_on=reader.rows)
    return identity


def cache_terms(state: StateReader, cache: RowCache, account: AccountId, access_key_id: str) -> CachedTerms | None:
    """Loads a session's policies and tags, and caches them under their row. Returns None if there is no such row."""
    reader, row = _RecordingReader(state), session_terms_row(account, access_key_id)
    record = load(reader, Table.SESSION_TERMS, row, SessionTermsRecord)
    if record is None:
        return None
    policies = load_session_policies(reader, account, record)
    terms = CachedTerms(next(_numbers), policies)
    weight = reader.weight + _ITEM_BYTES * (len(policies.policies) + len(policies.tags))
    cache.keep((Table.SESSION_TERMS, row), terms, weight, account=account, depends_on=reader.rows)
    return terms
