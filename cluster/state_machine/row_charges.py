"""Charges an account's quota for its rows other than keys and grants, from version 3 on.

`ChargedState` intercepts every write of `apply`, so no handler can forget the charge.

These rows are free:

- Sessions, of about 1 kB each, because administrators must be able to assume a role when the quota is full.
- The remembered outcomes of writes, because a deletion needs one too. Only the rate limit on writes bounds their size.
- The journal of writes and the announced audit files, because they belong to the region.
- A deleted key's grants and its name in HSMs, a deleted OIDC provider's marker, and a key's few other index rows.

Rows from before version 3 are charged by a background scan, the *survey*, in small batches and in order of table and
key (`CountKeys`). Writes to a row are charged once the survey has passed it. Both also drive the review of
policies (`policy_review.py`).
"""

from collections import Counter
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Final

from msgspec.structs import replace

from keycluster.cluster import features
from keycluster.cluster.schema.iam.groups import GroupRecord
from keycluster.cluster.schema.iam.identities import RoleRecord, UserRecord
from keycluster.cluster.schema.keys.records import KeyRecord
from keycluster.cluster.schema.records import (
    ONLY_ROW,
    Record,
    StateReader,
    StateWriter,
    Table,
    account_of_row,
    decode_record,
    encode_record,
    load,
    store,
)
from keycluster.cluster.schema.region.records import RegionRecord, region_version
from keycluster.cluster.schema.roles_anywhere.records import AnchorRecord
from keycluster.cluster.state_machine import policy_review
from keycluster.cluster.state_machine.quotas import BLOCK_BYTES, count_bytes, in_blocks
from keycluster.cluster.types import AccountId

SURVEYED_ROWS_MAX: Final = 32
SURVEYED_BYTES_MAX: Final = 32_768
"""The size limit of one batch of the background scan, so that it compiles at most one or two long policies."""

ACCESS_KEY_BYTES: Final = BLOCK_BYTES
KEY_STORE_BYTES: Final = 4 * BLOCK_BYTES
"""Key stores and access keys have fixed charges, so that a full quota never blocks disconnecting or deactivating."""
SHARED_KEY_BYTES: Final = 128
INDEX_ROW_BYTES: Final = 128

_DONE: Final = 256
"""A table number above all real ones, which marks the background scan as complete."""


class SurveyRecord(Record, frozen=True):
    """The last row processed by the background scan that charges rows from before version 3 to quotas."""

    table: int = 0
    key: bytes = b""


def _holder_bytes(row: bytes, holder: UserRecord | RoleRecord | GroupRecord) -> int:
    """An attachment or boundary has an index row, and may have a row of counts, which repeats its ARN."""
    arns = holder.attached if isinstance(holder, GroupRecord) else filter(None, (*holder.attached, holder.boundary))
    return in_blocks(row) + BLOCK_BYTES + sum(INDEX_ROW_BYTES * 2 + len(arn) for arn in arns)


def _user_bytes(row: bytes) -> int:
    user = decode_record(row, UserRecord)
    return _holder_bytes(row, user) + ACCESS_KEY_BYTES * len(user.access_keys) + INDEX_ROW_BYTES * len(user.groups)


def _without_lists(anchor: AnchorRecord) -> int:
    """CRLs aren't charged, so that a full quota never blocks a revocation. Their number and size are limited."""
    return in_blocks(encode_record(replace(anchor, crls=())))


_CHARGES: Final[dict[int, Callable[[bytes], int]]] = {
    Table.KEYS: lambda row: SHARED_KEY_BYTES * len(decode_record(row, KeyRecord).shared_with),
    Table.ALIASES: lambda _: BLOCK_BYTES,
    Table.HSM_CLUSTERS: in_blocks,
    Table.SESSION_TERMS: in_blocks,
    Table.OIDC_PROVIDERS: in_blocks,
    Table.TRUST_ANCHORS: lambda row: _without_lists(decode_record(row, AnchorRecord)),
    Table.CERTIFICATE_PROFILES: in_blocks,
    Table.INSTANCE_PROFILES: lambda row: in_blocks(row) + 2 * INDEX_ROW_BYTES,
    Table.ACCOUNT_KEY_STORES: lambda _: KEY_STORE_BYTES,
    Table.USERS: _user_bytes,
    Table.ROLES: lambda row: _holder_bytes(row, decode_record(row, RoleRecord)),
    Table.MANAGED_POLICIES: lambda row: in_blocks(row) + BLOCK_BYTES,
    Table.POLICY_VERSIONS: lambda row: 2 * in_blocks(row),  # Any version can become the default, which is copied.
    Table.GROUPS: lambda row: _holder_bytes(row, decode_record(row, GroupRecord)),
}
"""The bytes charged for a row of each table, including its index rows. A key's own row is charged by `quotas.py`."""

CHARGED_TABLES: Final = tuple(sorted(_CHARGES))
_WITH_POLICIES: Final = (Table.KEYS, Table.USERS, Table.ROLES)


def charge_for(table: int, key: bytes, row: bytes) -> tuple[AccountId, int]:
    """Returns the account that owns a row of `CHARGED_TABLES`, and the bytes charged for it."""
    account = decode_record(row, KeyRecord).account if table == Table.KEYS else account_of_row(key)
    return account, _CHARGES[table](row)


def is_surveyed(state: StateReader, table: int = _DONE, key: bytes = b"") -> bool:
    """Whether the survey has charged this row or, without a row, `survey` has only rechecks left to do."""
    if (
        table == _DONE
        and region_version(state) >= features.POLICY_REVIEW.since
        and not policy_review.is_reviewed(state)
    ):
        return False
    last = load(state, Table.SURVEY, ONLY_ROW, SurveyRecord)
    return last is not None and (table, key) <= (last.table, last.key)


class ChargedState:
    """A `StateWriter` that charges for rows. Growth beyond a quota raises LimitExceededException if `enforce`."""

    __slots__ = ("_enforce", "_region", "_state")

    def __init__(self, state: StateWriter, region: RegionRecord, *, enforce: bool) -> None:
        self._state = state
        self._region = region
        self._enforce = enforce

    def get(self, table: int, key: bytes, /) -> bytes | None:
        return self._state.get(table, key)

    def scan(
        self, table: int, *, prefix: bytes = b"", after: bytes | None = None, limit: int
    ) -> list[tuple[bytes, bytes]]:
        return self._state.scan(table, prefix=prefix, after=after, limit=limit)

    def savepoint(self) -> AbstractContextManager[None]:
        return self._state.savepoint()

    def put(self, table: int, key: bytes, value: bytes, /) -> None:
        if table in _CHARGES:
            self._charge(table, key, value)
        policy_review.note_write(self._state, self._region, table, key, value)
        self._state.put(table, key, value)

    def delete(self, table: int, key: bytes, /) -> None:
        if table in _CHARGES:
            self._charge(table, key, None)
        policy_review.note_write(self._state, self._region, table, key, None)
        self._state.delete(table, key)

    def _charge(self, table: int, key: bytes, new: bytes | None) -> None:
        state = self._state
        old = state.get(table, key)
        growth = (0 if new is None else _CHARGES[table](new)) - (0 if old is None else _CHARGES[table](old))
        if growth and is_surveyed(state, table, key):
            account, _ = charge_for(table, key, new or old or b"")
            count_bytes(state, account, growth, enforce=self._enforce)


def survey(state: StateWriter, region: RegionRecord) -> None:
    """Charges the next few rows from before version 3, and reviews the next few policies."""
    policy_review.review_batch(state, region)
    last = load(state, Table.SURVEY, ONLY_ROW, SurveyRecord) or SurveyRecord()
    if region.version < features.ROW_CHARGES.since or last.table == _DONE:
        return
    rows, last = _next_rows(state, last)
    charges = Counter[AccountId]()
    for table, key, row in rows:
        account, size = charge_for(table, key, row)
        charges[account] += size
        if table in _WITH_POLICIES and region.version < features.POLICY_REVIEW.since:
            policy_review.review_row(state, region, table, key, row)
    for account, size in sorted((+charges).items()):
        count_bytes(state, account, size, enforce=False)
    store(state, Table.SURVEY, ONLY_ROW, last)


def _next_rows(state: StateReader, last: SurveyRecord) -> tuple[list[tuple[int, bytes, bytes]], SurveyRecord]:
    """Returns the next batch of rows for the background scan, and the scan's position after them."""
    rows, size = [], 0
    for table in CHARGED_TABLES:
        if table < last.table:
            continue
        for key, row in state.scan(table, after=last.key if table == last.table else None, limit=SURVEYED_ROWS_MAX):
            rows.append((table, key, row))
            size += len(row)
            if len(rows) == SURVEYED_ROWS_MAX or size >= SURVEYED_BYTES_MAX:
                return rows, SurveyRecord(int(table), key)
    return rows, SurveyRecord(_DONE)
