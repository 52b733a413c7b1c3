"""Per-account quotas on keys, aliases per key, and stored bytes. From version 2 on (`cluster/versions.py`).

Every write to a key's row is counted in `apply`, so all nodes agree on each account's usage. Rows are counted in whole
blocks: most writes don't change the number of blocks, and then the account's row needn't be written.

A region created before version 2 has uncounted keys. The leader has them counted in small batches, in order of key id
(`CountKeys`). The region's row records the progress, and keys beyond that point are counted when their turn comes.

Only growth is rejected. An account that is over its quota keeps its data, and can always delete.
"""

from collections import defaultdict
from typing import Final

from msgspec.structs import replace

from keycluster.cluster import features
from keycluster.cluster.schema.keys.records import KeyRecord
from keycluster.cluster.schema.limits import ALIASES_PER_KEY_MAX
from keycluster.cluster.schema.records import (
    ONLY_ROW,
    StateReader,
    StateWriter,
    Table,
    account_row,
    decode_record,
    store,
)
from keycluster.cluster.schema.region.quotas import AccountRecord, SetAccountQuota, load_account, rate_limit_of
from keycluster.cluster.schema.region.records import RegionRecord
from keycluster.cluster.types import AccountId
from keycluster.cluster.wire import admin
from keycluster.cluster.wire.errors import LimitExceededException

KEYS_MAX: Final = 100_000
BYTES_MAX: Final = 1 << 30
BLOCK_BYTES: Final = 512  # A key without policy, tags or aliases takes one block.
COUNTED_AT_ONCE: Final = 32  # A row can be 180 kB; this limits one command to a few milliseconds.
ALL_COUNTED: Final = "~"
"""A value of `RegionRecord.counted` that sorts after every key id."""


def in_blocks(row: bytes) -> int:
    """Returns the bytes charged for a row: its size, rounded up to whole blocks."""
    return -(-len(row) // BLOCK_BYTES) * BLOCK_BYTES


def count_key(
    state: StateWriter, region: RegionRecord, key: KeyRecord, *, keys: int, growth: int, enforce: bool = True
) -> None:
    """Adds `keys` keys and `growth` bytes to the usage of the key's account.

    Raises LimitExceededException if that exceeds the quota, unless `enforce` is false, as it is for internal commands.
    """
    if region.version >= features.ACCOUNT_QUOTAS.since and key.key_id <= region.counted and (keys or growth):
        _count(state, key.account, keys=keys, growth=growth, enforce=enforce)


def count_bytes(state: StateWriter, account: AccountId, growth: int, *, enforce: bool = True) -> None:
    """Charges for rows other than keys: grants, and those of `row_charges.py`. Raises LimitExceededException."""
    _count(state, account, keys=0, growth=growth, enforce=enforce)


def check_room_for_key(state: StateReader, account: AccountId, size: int) -> None:
    """Raises LimitExceededException unless the quota allows another key. Internal commands are otherwise exempt."""
    _counted(state, account, keys=1, growth=size, enforce=True)


def _count(state: StateWriter, owner: AccountId, *, keys: int, growth: int, enforce: bool) -> None:
    store(state, Table.ACCOUNTS, account_row(owner), _counted(state, owner, keys=keys, growth=growth, enforce=enforce))


def _counted(state: StateReader, owner: AccountId, *, keys: int, growth: int, enforce: bool) -> AccountRecord:
    account = load_account(state, owner)
    counted = replace(account, keys=account.keys + keys, bytes_used=account.bytes_used + growth)
    if enforce and keys > 0 and counted.keys > keys_max(account):
        raise LimitExceededException(f"The account has {account.keys:,} keys; its quota is {keys_max(account):,}")
    if enforce and growth > 0 and counted.bytes_used > bytes_max(account):
        excess = f"would take more than {bytes_max(account):,} bytes, its quota"
        raise LimitExceededException(
            f"The account's keys, aliases, grants, users and roles {excess}",
            until=(features.ROW_CHARGES.since, f"The account's keys {excess}"),
        )
    return counted


def keys_max(account: AccountRecord) -> int:
    return KEYS_MAX if account.keys_max is None else account.keys_max


def bytes_max(account: AccountRecord) -> int:
    return BYTES_MAX if account.bytes_max is None else account.bytes_max


def aliases_max(state: StateReader, region: RegionRecord, account: AccountId) -> int:
    """Returns the account's limit on aliases per key."""
    own = load_account(state, account).aliases_max if region.version >= features.ACCOUNT_QUOTAS.since else None
    return ALIASES_PER_KEY_MAX if own is None else own


def count_keys(state: StateWriter, region: RegionRecord) -> None:
    """Counts the next batch of keys that were created before quotas existed."""
    if region.counted == ALL_COUNTED:
        return
    rows = state.scan(Table.KEYS, after=region.counted.encode() or None, limit=COUNTED_AT_ONCE)
    found: dict[AccountId, list[int]] = defaultdict(list)
    for _, row in rows:
        found[decode_record(row, KeyRecord).account].append(in_blocks(row))
    for account, sizes in sorted(found.items()):
        had = load_account(state, account)
        has = replace(had, keys=had.keys + len(sizes), bytes_used=had.bytes_used + sum(sizes))
        store(state, Table.ACCOUNTS, account_row(account), has)
    upto = rows[-1][0].decode() if len(rows) == COUNTED_AT_ONCE else ALL_COUNTED
    store(state, Table.REGION, ONLY_ROW, replace(region, counted=upto))


def set_quota(state: StateWriter, body: SetAccountQuota) -> AccountRecord:
    """Updates the limits that the command sets, and leaves the others unchanged."""
    account = load_account(state, body.account)
    changed = replace(
        account,
        keys_max=account.keys_max if body.keys_max is None else body.keys_max,
        aliases_max=account.aliases_max if body.aliases_max is None else body.aliases_max,
        bytes_max=account.bytes_max if body.bytes_max is None else body.bytes_max,
        calls_per_second=account.calls_per_second if body.calls_per_second is None else body.calls_per_second,
    )
    store(state, Table.ACCOUNTS, account_row(body.account), changed)
    return changed


def as_response(account: AccountId, record: AccountRecord, default_rate: int) -> admin.AccountQuota:
    return admin.AccountQuota(
        account=account,
        keys=record.keys,
        bytes_used=record.bytes_used,
        keys_max=keys_max(record),
        aliases_max=ALIASES_PER_KEY_MAX if record.aliases_max is None else record.aliases_max,
        bytes_max=bytes_max(record),
        calls_per_second=rate_limit_of(record, default_rate) or None,
        has_default_rate_limit=bool(default_rate and not record.calls_per_second) or None,
    )
