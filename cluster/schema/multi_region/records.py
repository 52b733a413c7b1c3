"""The stored records and rules of multi-Region keys (docs/internals/decisions/multi-region-keys.md).

The tables here are the replication queues, one for each other region and account. A queue lists the keys whose latest
state that region has yet to acknowledge, oldest first and each at most once. All other replication state is stored with
the key (`MultiRegion`).

Multi-Region keys need region version 3 or later.
"""

from collections.abc import Iterator
from typing import Final

from msgspec.structs import replace

from keycluster.cluster import features
from keycluster.cluster.schema.keys.records import KeyRecord
from keycluster.cluster.schema.limits import DAY, DELETION_WINDOW_DAYS_MIN
from keycluster.cluster.schema.multi_region.links import load_links
from keycluster.cluster.schema.records import EMPTY_ROW, ONLY_ROW, Record, StateReader, StateWriter, Table, load, store
from keycluster.cluster.schema.region.records import RegionRecord, load_region
from keycluster.cluster.types import AccountId, ClusterTime, KeyId, LogIndex
from keycluster.cluster.wire.errors import KMSInvalidStateException
from keycluster.cluster.wire.key_ids import MULTI_REGION_PREFIX

LINEAGE_BYTES: Final = 16
MEMBERS_MAX: Final = 65
"""The most regions that share a key: one region and all of its links."""
MATERIALS_MAX: Final = 8_192
"""The most materials that a key accepts from other regions: 2,000 years of the shortest rotation period."""
ROW_PREFIX: Final = MULTI_REGION_PREFIX.encode()
"""The prefix of multi-Region keys' ids, which selects their rows in the table of keys."""
PRIMARY: Final = "PRIMARY"
REPLICA: Final = "REPLICA"
LOSS_SUSPECTED_NS: Final = DELETION_WINDOW_DAYS_MIN * DAY
"""The time after a restore during which a missing key is suspected to have been lost by the restore.

No deletion that was scheduled since can complete that quickly.
"""

_ACCOUNT_BYTES: Final = 12
_TIME_BYTES: Final = 8


class KeyUpdateRecord(Record, frozen=True):
    """A queue entry for a multi-Region key whose latest state another region hasn't acknowledged.

    The entry remains if the key is deleted, so that the other region learns of the deletion.
    """

    account: AccountId
    since: ClusterTime
    index: LogIndex  # The latest write that queued it. A response to an earlier state doesn't remove the row.


def key_type(key: KeyRecord) -> str:
    """Returns AWS's `MultiRegionKeyType`, or "" for a single-Region key."""
    if key.multi_region is None:
        return ""
    return PRIMARY if key.multi_region.is_primary else REPLICA


def is_primary(key: KeyRecord) -> bool:
    return key_type(key) == PRIMARY


def is_replica(key: KeyRecord) -> bool:
    return key_type(key) == REPLICA


def rotates_itself(key: KeyRecord) -> bool:
    """Whether this region may start rotating the key: the key isn't a replica, and no rotation is in progress."""
    if key.multi_region is None:
        return not any(one.is_bound for one in key.held)
    return key.multi_region.is_primary and not key.multi_region.config.pending and not key.multi_region.is_outranked


def replicas_have(key: KeyRecord, backing_key_id: bytes) -> bool:
    """Whether all of the key's replicas have reported that they have the new material of a pending rotation.

    If an operator has forced a replica to become the primary, the regions that it replaced (`config.lost`) are ignored,
    so that they can't block the rotation.
    """
    shared = key.multi_region
    if shared is None:
        return True
    awaited = (region for region in shared.others if region not in shared.config.lost and shared.has_key_in(region))
    return all(shared.related_in(region).ready == backing_key_id for region in awaited)


def ready_material(key: KeyRecord) -> bytes:
    """Returns the id of the new material in a multi-Region key's pending rotation, if this region can use the material.

    Returns b"" if this region lacks the material, or must first write the material to the archive.
    """
    pending = None if key.multi_region is None else key.backing_key(key.multi_region.config.pending)
    return pending.id if pending is not None and pending.token and not pending.awaits_archive else b""


def material_ids(key: KeyRecord) -> tuple[bytes, ...]:
    """Returns the ids of the key material versions that every region's copy of this multi-Region key must have."""
    return tuple(one.id for one in key.backing_keys if one.is_required)


def bound_ids(key: KeyRecord) -> tuple[bytes, ...]:
    """Returns the ids of the key material versions that this key needn't fetch from other regions.

    These are the versions that the key already has. An imported version counts as soon as its id is known, because
    imported material is never replicated: the key's owner must import it in each region.
    """
    return tuple(one.id for one in key.backing_keys if one.is_bound)


def is_restoring(state: StateReader, account: AccountId) -> bool:
    """Whether this region is still catching up on the account's multi-Region keys, as after a restore from a backup.

    Until the region has fetched any missed writes from its linked regions, those keys may be out of date.
    """
    return any(link.is_restoring and link.allows(account) for link in load_links(state))


def may_lack_admissions(state: StateReader) -> bool:
    """Whether a restore from a backup may have made this region forget some replicas of its multi-Region keys.

    While this is true, an operator may remove a region from a key even if the key doesn't list that region, because it
    may hold one of the forgotten replicas.
    """
    region = load_region(state)
    if region is None or region.version < features.ROSTERS.since:
        return False
    return bool(region.held_before) or any(link.is_restoring for link in load_links(state))


def note_resumed(state: StateWriter, now: ClusterTime) -> None:
    """Records that the region serves again after a restore from a backup or a recovery from a lost quorum."""
    region = load_region(state)
    if region is not None and region.version >= features.ROSTERS.since:
        store(state, Table.REGION, ONLY_ROW, replace(region, resumed_at=now))


def may_have_lost_keys(state: StateReader, region: RegionRecord, account: AccountId, now: ClusterTime) -> bool:
    """Whether this region may have lost one of the account's multi-Region keys that another region still has.

    The result is true for `LOSS_SUSPECTED_NS` after a restore from a backup or a recovery from a lost quorum. It is
    false if no link to another region allows the account.
    """
    is_recent = region.resumed_at > max(0, now - LOSS_SUSPECTED_NS)
    return is_recent and any(link.allows(account) for link in load_links(state))


def check_not_restoring(state: StateReader, key: KeyRecord) -> None:
    """Raises KMSInvalidStateException for a multi-Region key while its region is catching up after a restore.

    Until the links to the other regions are active again, the key may be out of date.
    """
    if key.multi_region is not None and is_restoring(state, key.account):
        raise KMSInvalidStateException(
            f"Key {key.key_id} may be out of date, because a link to another region isn't active yet. After a restore, "
            "an operator must confirm or remove each link."
        )


def region_key_row(region: str, key_id: str) -> bytes:
    return f"{region}\0{key_id}".encode()


def related_keys(state: StateReader, region: str, *, after: str = "", limit: int) -> list[KeyId]:
    """Returns a page of the ids of multi-Region keys that also exist in `region`, in sorted order.

    A key is listed even if it is no longer shared with `region`, as long as `region` still has a copy.
    """
    prefix = region_key_row(region, "")
    rows = state.scan(Table.RELATED_KEYS, prefix=prefix, after=region_key_row(region, after), limit=limit)
    return [KeyId(row[len(prefix) :].decode()) for row, _ in rows]


def load_update(state: StateReader, region: str, key_id: KeyId) -> KeyUpdateRecord | None:
    return load(state, Table.KEY_UPDATES, region_key_row(region, key_id), KeyUpdateRecord)


def queue_update(state: StateWriter, region: str, key: KeyRecord, now: ClusterTime, index: LogIndex) -> None:
    """Queues a multi-Region key for replication to `region`. A key that is already queued keeps its position."""
    queued = load_update(state, region, key.key_id)
    if queued is not None and queued.account != key.account:  # The id belonged to a key that was deleted.
        remove_update(state, region, key.key_id, queued)
        queued = None
    if queued is None:
        queued = KeyUpdateRecord(key.account, now, index)
        state.put(Table.UPDATE_QUEUES, _queue_row(region, key.key_id, queued), EMPTY_ROW)
    store(state, Table.KEY_UPDATES, region_key_row(region, key.key_id), replace(queued, index=index))


def remove_update(state: StateWriter, region: str, key_id: KeyId, queued: KeyUpdateRecord) -> None:
    state.delete(Table.KEY_UPDATES, region_key_row(region, key_id))
    state.delete(Table.UPDATE_QUEUES, _queue_row(region, key_id, queued))


def queued_accounts(state: StateReader, region: str) -> Iterator[tuple[AccountId, ClusterTime]]:
    """Yields each account that has updates of multi-Region keys waiting to be sent to `region`.

    Each account comes with the time at which its oldest update was queued. Only one row is read per account.
    """
    prefix = after = region_key_row(region, "")
    while rows := state.scan(Table.UPDATE_QUEUES, prefix=prefix, after=after, limit=1):
        row = rows[0][0][len(prefix) :]
        account = row[:_ACCOUNT_BYTES]
        yield AccountId(account.decode()), ClusterTime(int.from_bytes(row[_ACCOUNT_BYTES:][:_TIME_BYTES], "big"))
        after = prefix + account + b"\xff"


def queued_keys(state: StateReader, region: str, account: AccountId, *, limit: int) -> list[KeyId]:
    """Returns up to `limit` of the account's multi-Region keys whose updates wait to be sent to `region`.

    The key that has waited longest comes first.
    """
    prefix = region_key_row(region, account)
    rows = state.scan(Table.UPDATE_QUEUES, prefix=prefix, limit=limit)
    return [KeyId(row[len(prefix) + _TIME_BYTES :].decode()) for row, _ in rows]


def _queue_row(region: str, key_id: KeyId, queued: KeyUpdateRecord) -> bytes:
    return region_key_row(region, queued.account) + queued.since.to_bytes(_TIME_BYTES, "big") + key_id.encode()
