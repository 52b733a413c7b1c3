"""Stores, counts, revokes and deletes the rows of sessions (`cluster/schema/iam/sessions.py`).

No command deletes more than a batch. Each new session deletes more than it adds, so rows can't pile up, and the leader
proposes Ticks for as long as `needs_cleanup` is true.
"""

from typing import Final, cast

from msgspec.structs import replace

from keycluster.cluster import features
from keycluster.cluster.invariant import require
from keycluster.cluster.schema.iam.credentials import AccessKeyRecord, SessionOrigin, access_key_row, load_access_key
from keycluster.cluster.schema.iam.identities import (
    load_identity,
    load_identity_counts,
    parse_session_end_row,
    session_end_row,
)
from keycluster.cluster.schema.iam.managed_policies import policy_ids
from keycluster.cluster.schema.iam.sessions import (
    TOKENS_HOLDER,
    RevocationRecord,
    SessionCountRecord,
    SessionMigrationRecord,
    SessionTermsRecord,
    account_session_row,
    count_sessions,
    is_role_session,
    is_session_token,
    load_migration,
    load_session_terms,
    parse_source_session_row,
    session_count_row,
    session_terms_row,
    source_row,
    source_session_row,
)
from keycluster.cluster.schema.records import EMPTY_ROW, ONLY_ROW, StateReader, StateWriter, Table, decode_record, store
from keycluster.cluster.schema.region.clock import applied_time
from keycluster.cluster.schema.region.operators import binding_source
from keycluster.cluster.schema.region.records import region_version
from keycluster.cluster.state_machine.transition import Transition
from keycluster.cluster.types import AccountId, ClusterTime, LogIndex

BATCH: Final = 32
"""The most sessions that one command deletes or migrates. A session in a long chain counts as several (`_weight`)."""
DROPPED_PER_SESSION: Final = 3  # More than the one that is added, so that the number of rows can fall.
EXPIRED_PER_TICK_BEFORE_3: Final = 128  # Sessions had fewer rows before version 3.


def add_session(transition: Transition, session: AccessKeyRecord, terms: SessionTermsRecord | None) -> None:
    state, session = transition.state, replace(session, lock_outs=transition.region.lock_outs)
    if terms is not None and transition.version >= features.REQUIRED_SESSION_TERMS.since:
        session = replace(session, has_terms=True)
    store(state, Table.ACCESS_KEYS, access_key_row(session.access_key_id), session)
    if terms is not None:
        _store_terms(transition, session, terms)
    state.put(Table.SESSION_ENDS, session_end_row(session.expires, session.access_key_id), EMPTY_ROW)
    _count_in_account(state, session, 1)
    _add_to_indexes(state, session)
    _index_token(transition, session)


def _store_terms(transition: Transition, session: AccessKeyRecord, terms: SessionTermsRecord) -> None:
    """Binds the session to the managed policies that have its ARNs now, unless it is bound already."""
    if transition.version >= features.SESSION_POLICY_IDS.since and not terms.policy_ids:
        terms = replace(terms, policy_ids=policy_ids(transition.state, session.account, terms.policy_arns))
    store(transition.state, Table.SESSION_TERMS, session_terms_row(session.account, session.access_key_id), terms)


def drop_session(transition: Transition, session: AccessKeyRecord) -> None:
    """Deletes a session's rows. Sessions that were chained from it stay valid."""
    state = transition.state
    state.delete(Table.ACCESS_KEYS, access_key_row(session.access_key_id))
    if transition.version >= features.SESSION_POLICIES.since:
        state.delete(Table.SESSION_TERMS, session_terms_row(session.account, session.access_key_id))
    state.delete(Table.SESSION_ENDS, session_end_row(session.expires, session.access_key_id))
    _count_in_account(state, session, -1)
    for table, row in _index_rows(session):
        state.delete(table, row)
    _count_in_quotas(state, session, -1)
    if is_session_token(session) and state.get(Table.ACCOUNT_SESSIONS, _account_row(session)) is not None:
        state.delete(Table.ACCOUNT_SESSIONS, _account_row(session))
        _count(state, session.account, TOKENS_HOLDER, -1)


def revoke_session(transition: Transition, session: AccessKeyRecord) -> None:
    """Deletes a session, and revokes those that were chained from it."""
    drop_session(transition, session)
    revoke_source(transition, session.access_key_id)


def revoke_source(transition: Transition, source: str) -> None:
    """Revokes all sessions that came from an access key, a role or an issuer. Later ones aren't affected."""
    if transition.version < features.SESSION_REVOCATION.since:
        return
    state, row = transition.state, source_row(source)
    if load_migration(state) is not None or state.scan(Table.SOURCE_SESSIONS, prefix=row, limit=1):
        store(state, Table.REVOCATIONS, row, RevocationRecord(transition.index))


def make_room(transition: Transition, new: AccessKeyRecord) -> None:
    """Deletes a few expired or revoked sessions, of any account, before `new` is added."""
    _drop_dead(transition, DROPPED_PER_SESSION * _weight(new))


def clean_up(transition: Transition) -> None:
    """Indexes a batch of sessions from older versions, and deletes a batch of expired or revoked ones."""
    migration = load_migration(transition.state)
    if migration is not None:
        _migrate(transition, migration)
    _drop_dead(
        transition, BATCH if transition.version >= features.SESSION_REVOCATION.since else EXPIRED_PER_TICK_BEFORE_3
    )


def needs_cleanup(state: StateReader) -> bool:
    """Whether `clean_up` has work left. Until it is done, expired and revoked sessions count towards quotas."""
    if region_version(state) < features.SESSION_REVOCATION.since:
        return False
    return (
        load_migration(state) is not None
        or bool(state.scan(Table.REVOCATIONS, limit=1))
        or _first_expired(state, applied_time(state)) is not None
    )


def begin_migration(state: StateWriter) -> None:
    """Starts indexing the existing sessions. Called when the region is upgraded to version 3 or 4."""
    if state.scan(Table.SESSION_ENDS, limit=1):
        store(state, Table.SESSION_MIGRATION, ONLY_ROW, SessionMigrationRecord(b""))


def _migrate(transition: Transition, migration: SessionMigrationRecord) -> None:
    """Indexes a batch of older sessions. Those from before version 3 don't record which credential started them."""
    state = transition.state
    rows = state.scan(Table.SESSION_ENDS, after=migration.after or None, limit=BATCH)
    for row, _ in rows:
        session = _session(state, parse_session_end_row(row)[1])
        if session.origin is not None:
            _index_token(transition, session)
            if (
                transition.version >= features.SESSION_POLICY_IDS.since
                and (terms := load_session_terms(state, session)) is not None
            ):
                _store_terms(transition, session, terms)
            continue
        if load_identity(state, session.identity) is None:
            drop_session(transition, session)
            continue
        session = replace(session, origin=SessionOrigin(LogIndex(0), (session.identity,)))
        store(state, Table.ACCESS_KEYS, access_key_row(session.access_key_id), session)
        _add_to_indexes(state, session)
    if len(rows) < BATCH:
        state.delete(Table.SESSION_MIGRATION, ONLY_ROW)
    else:
        store(state, Table.SESSION_MIGRATION, ONLY_ROW, SessionMigrationRecord(rows[-1][0]))


def _drop_dead(transition: Transition, budget: int) -> None:
    """Deletes expired sessions, and then revoked ones, until the work done (`_weight`) reaches `budget`."""
    state = transition.state
    while budget > 0 and (session := _first_expired(state, transition.now)) is not None:
        drop_session(transition, session)
        budget -= _weight(session)
    # A revocation must outlast its sessions, and during the migration the index doesn't have them all.
    if transition.version < features.SESSION_REVOCATION.since or load_migration(state) is not None:
        return
    while budget > 0 and (revocations := state.scan(Table.REVOCATIONS, limit=1)):
        source, revocation = revocations[0]
        session = _first_revoked(state, source, decode_record(revocation, RevocationRecord))
        if session is None:
            state.delete(Table.REVOCATIONS, source)
            budget -= 1
        else:
            drop_session(transition, session)
            budget -= _weight(session)


def _first_expired(state: StateReader, now: ClusterTime) -> AccessKeyRecord | None:
    for row, _ in state.scan(Table.SESSION_ENDS, limit=1):
        expires, access_key_id = parse_session_end_row(row)
        if expires <= now:
            return _session(state, access_key_id)
    return None


def _first_revoked(state: StateReader, source: bytes, revocation: RevocationRecord) -> AccessKeyRecord | None:
    for row, _ in state.scan(Table.SOURCE_SESSIONS, prefix=source, limit=1):
        started, access_key_id = parse_source_session_row(row)
        if started < revocation.index:
            return _session(state, access_key_id)
    return None


def _session(state: StateReader, access_key_id: str) -> AccessKeyRecord:
    session = load_access_key(state, access_key_id)
    require(session is not None, f"session {access_key_id} is in an index and has no row")
    return cast(AccessKeyRecord, session)


def _weight(session: AccessKeyRecord) -> int:
    """The work of writing or deleting a session's rows, relative to a session that isn't chained."""
    return 1 if session.origin is None else 1 + len(session.origin.sources) // 8


def _add_to_indexes(state: StateWriter, session: AccessKeyRecord) -> None:
    for table, row in _index_rows(session):
        state.put(table, row, EMPTY_ROW)
    _count_in_quotas(state, session, 1)


def _index_rows(session: AccessKeyRecord) -> list[tuple[Table, bytes]]:
    origin, access_key_id = session.origin, session.access_key_id
    if origin is None:
        return []
    rows = [(Table.SOURCE_SESSIONS, source_session_row(one, origin.index, access_key_id)) for one in origin.sources]
    if not is_role_session(session):
        return rows
    return [*rows, (Table.ACCOUNT_SESSIONS, _account_row(session))]


def _account_row(session: AccessKeyRecord) -> bytes:
    return account_session_row(session.account, session.identity, session.access_key_id)


def _index_token(transition: Transition, session: AccessKeyRecord) -> None:
    """Lists and counts credentials from GetSessionToken, unless that has been done."""
    state, row = transition.state, _account_row(session)
    is_wanted = transition.version >= features.SESSION_TOKEN_REVOCATION.since and is_session_token(session)
    if is_wanted and state.get(Table.ACCOUNT_SESSIONS, row) is None:
        state.put(Table.ACCOUNT_SESSIONS, row, EMPTY_ROW)
        _count(state, session.account, TOKENS_HOLDER, 1)


def _count_in_account(state: StateWriter, session: AccessKeyRecord, change: int) -> None:
    counts = load_identity_counts(state, session.account)
    store(state, Table.IDENTITY_COUNTS, session.account.encode(), replace(counts, sessions=counts.sessions + change))


def _count_in_quotas(state: StateWriter, session: AccessKeyRecord, change: int) -> None:
    if session.origin is None:
        return
    role = session.identity if is_role_session(session) else ""
    binding = "" if session.login is None else binding_source(session.login.binding)
    for holder in filter(None, (role, binding, session.origin.holder)):
        _count(state, session.account, holder, change)


def _count(state: StateWriter, account: AccountId, holder: str, change: int) -> None:
    row, count = session_count_row(account, holder), count_sessions(state, account, holder) + change
    if count:
        store(state, Table.SESSION_COUNTS, row, SessionCountRecord(count))
    else:
        state.delete(Table.SESSION_COUNTS, row)
