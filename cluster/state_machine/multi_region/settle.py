"""Derives the consequences of any write to a multi-Region key. `Transition.put_key` calls it, so none is forgotten."""

from typing import Any

from msgspec.structs import replace

from keycluster.cluster.invariant import InvariantBroken
from keycluster.cluster.schema.keys.records import DELETION_STATES, KeyRecord, KeyState, MultiRegion, RelatedKey
from keycluster.cluster.schema.limits import DAY, DELETION_WINDOW_DAYS_DEFAULT
from keycluster.cluster.schema.multi_region.links import load_link
from keycluster.cluster.schema.multi_region.records import (
    is_restoring,
    material_ids,
    queue_update,
    ready_material,
    replicas_have,
)
from keycluster.cluster.schema.records import StateWriter
from keycluster.cluster.state_machine.keys.material import make_current
from keycluster.cluster.types import ClusterTime, LogIndex


def shared_of(key: KeyRecord) -> MultiRegion:
    if key.multi_region is None:
        raise InvariantBroken(f"key {key.key_id} isn't multi-Region")
    return key.multi_region


def with_shared(key: KeyRecord, **fields: Any) -> KeyRecord:
    return replace(key, multi_region=replace(shared_of(key), **fields))


def with_related(key: KeyRecord, related: RelatedKey) -> KeyRecord:
    others = (one for one in shared_of(key).related if one.region != related.region)
    return with_shared(key, related=tuple(sorted((*others, related), key=lambda one: one.region)))


def with_config(key: KeyRecord, now: ClusterTime, **fields: Any) -> KeyRecord:
    """Returns the key with a new revision of its configuration, unless `fields` change nothing."""
    before = shared_of(key).config
    config = replace(before, **fields)
    return key if config == before else with_shared(key, config=replace(config, revision=max(before.revision + 1, now)))


def without_member(key: KeyRecord, region: str, now: ClusterTime, **fields: Any) -> KeyRecord:
    config = shared_of(key).config
    members, lost = (tuple(one for one in regions if one != region) for regions in (config.members, config.lost))
    # Pending material that a new primary hasn't pulled yet may be gone with that region. Nothing was encrypted with it.
    pending = config.pending if key.backing_key(config.pending) is not None else b""
    return with_config(key, now, members=members, lost=lost, pending=pending, **fields)


def with_own_materials(key: KeyRecord, now: ClusterTime) -> KeyRecord:
    """Returns the key with a configuration that names its own current and pending material."""
    held, pending = [one.id for one in key.held], shared_of(key).config.pending
    current = key.current.id if key.backing_keys else b""
    return with_config(key, now, current=current, pending=pending if pending in held else next(iter(held), b""))


def settle(
    state: StateWriter, key: KeyRecord, before: KeyRecord | None, now: ClusterTime, index: LogIndex
) -> KeyRecord:
    """Returns the record to store in place of `before`, and queues it for the regions that need it."""
    key = _forget_former_members(key)
    if shared_of(key).is_primary and (before is None or not is_restoring(state, key.account)):
        key = with_config(key, now, rotation_period_days=key.rotation_period_days, rotation_next=key.rotation_next)
        if _has_configured_materials(key, before):
            key = with_own_materials(_finish_rotation(key), now)
    key = _settle_deletion(key, now)
    if before is not None and _reported(key) == _reported(before):
        return key
    for region in _audience(key, before):
        if load_link(state, region) is not None:  # A new link begins with all related keys anyway.
            queue_update(state, region, key, now, index)
    return with_shared(key, clock=max(shared_of(key).clock + 1, now))


def _forget_former_members(key: KeyRecord) -> KeyRecord:
    shared = shared_of(key)
    others = shared.others
    related = (one if shared.is_primary else replace(one, offer=None) for one in shared.related if one.region in others)
    predecessor = shared.predecessor if shared.is_primary and shared.predecessor in others else ""
    return with_shared(key, related=tuple(related), predecessor=predecessor)


def _has_configured_materials(key: KeyRecord, before: KeyRecord | None) -> bool:
    """A new primary may still have to pull material that the configuration names. It must not unpublish that."""
    config = shared_of(key).config
    known = (b"", *(one.id for record in (key, before) if record is not None for one in record.backing_keys))
    return config.current in (b"", *material_ids(key)) and config.pending in known


def _finish_rotation(key: KeyRecord) -> KeyRecord:
    for held in key.held:
        if held.is_bound and not held.awaits_archive and replicas_have(key, held.id):
            return make_current(key, held.id)
    return key


def _settle_deletion(key: KeyRecord, now: ClusterTime) -> KeyRecord:
    """A primary's deletion window begins when it has no replica left, or stops being the primary."""
    shared = shared_of(key)
    if key.state not in DELETION_STATES:
        return with_shared(key, deletion_window_days=None)
    days = shared.deletion_window_days or DELETION_WINDOW_DAYS_DEFAULT
    key = with_shared(key, deletion_window_days=days)
    if shared.outlives_replicas:
        return replace(key, state=KeyState.PENDING_REPLICA_DELETION, deletion_at=None)
    return replace(key, state=KeyState.PENDING_DELETION, deletion_at=key.deletion_at or ClusterTime(now + days * DAY))


def _reported(key: KeyRecord) -> tuple[object, ...]:
    shared = shared_of(key)
    return shared.config, shared.is_complete, ready_material(key), material_ids(key)


def _audience(key: KeyRecord, before: KeyRecord | None) -> list[str]:
    """A primary informs all members, including former ones and when it steps down. A replica informs the primary."""
    states = [shared_of(record) for record in (key, before) if record is not None]
    regions = {states[0].config.primary}
    if any(shared.config.primary == shared.region for shared in states):
        regions.update(member for shared in states for member in shared.config.members)
    return sorted(regions - {states[0].region})
