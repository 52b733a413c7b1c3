"""Updates a multi-Region key's rotation and deletion state after a write, and queues the key for other regions.

`Transition.put_key` calls this module for every write to such a key, so no command can forget these steps.

Comments cite the numbered rules of docs/internals/decisions/multi-region-keys.md, and call example regions A, B and C.
"""

from typing import Any

from msgspec.structs import replace

from keycluster.cluster import features
from keycluster.cluster.invariant import InvariantBroken
from keycluster.cluster.schema.keys.records import DELETION_STATES, KeyRecord, KeyState, MultiRegion, RelatedKey
from keycluster.cluster.schema.limits import DAY, DELETION_WINDOW_DAYS_DEFAULT
from keycluster.cluster.schema.multi_region.links import load_link
from keycluster.cluster.schema.multi_region.records import (
    bound_ids,
    is_restoring,
    material_ids,
    queue_update,
    ready_material,
    replicas_have,
)
from keycluster.cluster.schema.multi_region.roster import Admission, Roster, Stage
from keycluster.cluster.schema.records import StateReader, StateWriter
from keycluster.cluster.schema.region.records import RegionRecord, region_version
from keycluster.cluster.state_machine.keys.material import make_current
from keycluster.cluster.types import ClusterTime, LogIndex


def shared_of(key: KeyRecord) -> MultiRegion:
    if key.multi_region is None:
        raise InvariantBroken(f"key {key.key_id} isn't multi-Region")
    return key.multi_region


def roster_of(key: KeyRecord) -> Roster:
    roster = shared_of(key).roster
    if roster is None:
        raise InvariantBroken(f"key {key.key_id} has no roster")
    return roster


def with_shared(key: KeyRecord, **fields: Any) -> KeyRecord:
    return replace(key, multi_region=replace(shared_of(key), **fields))


def with_related(key: KeyRecord, related: RelatedKey) -> KeyRecord:
    others = (one for one in shared_of(key).related if one.region != related.region)
    return with_shared(key, related=tuple(sorted((*others, related), key=lambda one: one.region)))


def with_config(key: KeyRecord, now: ClusterTime, **fields: Any) -> KeyRecord:
    """Returns the key with `fields` changed in the configuration that all its regions share, under a higher revision.

    If no value changes, the key is returned as it is.
    """
    shared = shared_of(key)
    before, config = shared.config, replace(shared.config, **fields)
    # M6: `precedence` needs to know whether the primary got its role before or after its latest drop.
    if "primary" in fields and shared.roster is not None:
        config = replace(config, tenure=shared.roster.entry(config.primary).overrides, is_alone=not shared.is_member)
    if config.pending == config.discarded:  # It was imported again.
        config = replace(config, discarded=b"")
    return key if config == before else with_shared(key, config=replace(config, revision=max(before.revision + 1, now)))


def upgraded(key: KeyRecord, region: RegionRecord) -> KeyRecord:
    """Migrates a multi-Region key's record to the format with a roster (the list of its added and removed regions).

    The key is returned unchanged until the local region has upgraded to a version that supports rosters. Migration is
    lazy: each key is converted when it is next written.
    """
    shared = shared_of(key)
    if region.version < features.ROSTERS.since or shared.roster is not None:
        return key
    entries = tuple(
        Admission(one.region, 0, Stage.JOINED)
        if one.offer is None
        else Admission(one.region, one.offered_at, Stage.OFFERED)
        for one in map(shared.related_in, shared.config.members)
    )
    return with_shared(key, roster=Roster(entries, shared.config.revision), region_id=region.region_id)


def with_listed_members(key: KeyRecord, now: ClusterTime, *, may_configure: bool) -> KeyRecord:
    """Returns the multi-Region key with `config.members` rebuilt from its record of added and removed regions.

    On a primary key, a change to that list of regions also creates a new revision of the configuration, and may cancel
    a pending rotation. `may_configure=False` prevents both. Pass it while this region catches up after a restore,
    because other regions may have a later revision than the backup.
    """
    shared = shared_of(key)
    if shared.roster is None:
        return key
    config = shared.config
    # The primary's region is always a member. During UpdatePrimaryRegion, so is the previous primary's.
    roles = (config.primary,) if config.handover is None else (config.primary, config.handover.region)
    members = tuple(sorted({*shared.roster.listed, *roles}))
    lost = tuple(one for one in config.lost if one in members and one != config.primary)
    # M8, as in `settle`.
    if not (shared.is_primary and may_configure) or shared.is_outranked:
        return with_shared(key, config=replace(config, members=members, lost=lost))
    # Cancel a pending rotation if a region has left, and no remaining one has the new material.
    # M12. Otherwise: A begins a rotation, hands its role to B, and is dropped before B has pulled the material. B waits
    # for that material permanently.
    is_kept = any(one.ready == config.pending and one.region in members for one in shared.related)
    pending = config.pending if is_kept or {*config.members} <= {*members} else obtainable_pending(key)
    # Regions on release 0.3.0 notice the change only if the revision number rises.
    return with_config(key, now, members=members, lost=lost, pending=pending)


def obtainable_pending(key: KeyRecord) -> bytes:
    """Returns the id of a pending rotation's new key material, or b"" if this region doesn't have that material.

    A region that is removed from a multi-Region key may have had the only copy of that material. So after a removal,
    store the result in `config.pending`, where b"" cancels the rotation. No data is lost, because pending material
    hasn't encrypted anything yet.
    """
    pending = shared_of(key).config.pending
    return pending if key.backing_key(pending) is not None else b""


def with_own_materials(key: KeyRecord, now: ClusterTime) -> KeyRecord:
    """Returns the primary key with the ids of its current and pending key material published to its replicas.

    The ids are written to the configuration that all regions of the multi-Region key share.
    """
    held, pending = [one.id for one in key.held], shared_of(key).config.pending
    current = key.current.id if key.backing_keys else b""
    return with_config(key, now, current=current, pending=pending if pending in held else next(iter(held), b""))


def with_discarded(state: StateReader, key: KeyRecord, material: bytes, now: ClusterTime) -> KeyRecord:
    """Returns the primary key with an instruction for its replicas to erase a pending rotation's `material`.

    The key is returned unchanged while this region catches up after a restore from a backup. A rotation that looks
    pending here may have completed after that backup, and the replicas would then need the material to decrypt data.
    """
    pending = shared_of(key).config.pending
    # M8. Otherwise: A rotates to imported material, and is restored from before that. A caller deletes the material as
    # pending, and the replicas erase it although it has encrypted data.
    if is_restoring(state, key.account):
        return key
    return with_config(key, now, discarded=material, pending=b"" if pending == material else pending)


def settle(
    state: StateWriter, key: KeyRecord, before: KeyRecord | None, now: ClusterTime, index: LogIndex
) -> KeyRecord:
    """Returns the multi-Region key to store after a write, with its rotation and deletion state brought up to date.

    `before` is the key before the write. The key is also queued to be sent to the regions that must learn of the write.
    """
    # M8. Otherwise: A rotates, and is restored from before that. Its next write gives the old configuration the highest
    # revision, and all regions go back to the old material.
    may_configure = shared_of(key).is_primary and (before is None or not is_restoring(state, key.account))
    key = _forget_former_members(with_listed_members(key, now, may_configure=may_configure))
    if may_configure and not shared_of(key).is_outranked:
        key = with_config(key, now, rotation_period_days=key.rotation_period_days, rotation_next=key.rotation_next)
        # M12. Otherwise: B becomes the primary before it has pulled the latest material, and its next revision undoes
        # that rotation.
        if _has_configured_materials(key, before):
            # M12. If it didn't wait: A encrypts with new material, and is lost before B has pulled it.
            rotated = finishable_rotation(key)
            key = with_own_materials(key if rotated is None else make_current(key, rotated), now)
    key = _forget_ended_disputes(_settle_deletion(key, now))
    version = region_version(state)
    if before is not None and version >= features.SINGLE_COPIES.since:
        key = _note_lost_copy(key, before)
    if before is not None and _reported(key, version) == _reported(before, version):
        return key
    for region in _regions_to_inform(key, before):
        if load_link(state, region) is not None:  # A new link begins with all related keys anyway.
            queue_update(state, region, key, now, index)
    return with_shared(key, clock=max(shared_of(key).clock + 1, now))


def _forget_former_members(key: KeyRecord) -> KeyRecord:
    shared = shared_of(key)
    others = shared.others
    # M7. An unlisted region's report stays. Otherwise `status` couldn't name a replica that a restore has left out.
    known = (one for one in shared.related if one.region in others or one.region_id)
    related = (one if _is_offering(shared, one.region) else replace(one, offer=None) for one in known)
    predecessor = shared.predecessor if shared.is_primary and shared.predecessor in others else ""
    return with_shared(key, related=tuple(related), predecessor=predecessor)


def _forget_ended_disputes(key: KeyRecord) -> KeyRecord:
    """Returns the multi-Region key without the entries of `disputes` that no longer apply.

    Each entry warns that another region may be sharing the key's material with a third region that this one has removed
    from the key, or never added.
    """
    shared = shared_of(key)
    if not shared.disputes or shared.roster is None:
        return key
    kept = []
    for dispute in shared.disputes:
        entry = shared.roster.entry(dispute.region)
        # A dispute ends when its region joins the key. If no operator ever removed that region, the dispute also ends
        # when the other members stop sharing the key with it.
        if not entry.admits(entry.region_id) and (entry.dropped or entry.region in shared.disputed):
            kept.append(dispute)
    return with_shared(key, disputes=tuple(kept))


def _note_lost_copy(key: KeyRecord, before: KeyRecord) -> KeyRecord:
    """Returns the multi-Region key, with `lost_copy` set if its last copy in another region has just been lost.

    `lost_copy` names the region that had that copy, and triggers a warning. A copy that was deleted on purpose doesn't
    count as lost. The field is cleared once another copy exists.
    """
    shared = shared_of(key)
    if shared.roster is None or _other_copies(shared):
        return with_shared(key, lost_copy="")
    lost = (one for one in _other_copies(shared_of(before)) if shared.roster.entry(one).stage is not Stage.GONE)
    return with_shared(key, lost_copy=next(lost, shared.lost_copy))


def _other_copies(shared: MultiRegion) -> list[str]:
    """Returns the other regions that have accepted a copy of this key, and aren't known to have lost it."""
    present = filter(shared.has_key_in, shared.others)
    return [one for one in present if shared.roster is None or shared.roster.entry(one).stage is Stage.JOINED]


def _is_offering(shared: MultiRegion, region: str) -> bool:
    if shared.roster is None or not shared.is_primary:
        return shared.is_primary
    entry = shared.roster.entry(region)
    # M11. Otherwise: A's offer to B is overtaken by a drop, or by another primary's offer. A goes on sending it, and B
    # creates a replica with a policy that is no longer wanted.
    return entry.stage is Stage.OFFERED and entry.is_listed and entry.sponsor in ("", shared.region)


def _has_configured_materials(key: KeyRecord, before: KeyRecord | None) -> bool:
    """Whether this region has a multi-Region key's current material, and the new material of any pending rotation.

    A primary publishes the ids of both to the other regions. A replica that has just become the primary may still be
    fetching them. Until then it must not publish, or it would announce its own, older material as current.
    """
    config = shared_of(key).config
    known = (b"", *(one.id for record in (key, before) if record is not None for one in record.backing_keys))
    return config.current in (b"", *material_ids(key)) and config.pending in known


def finishable_rotation(key: KeyRecord) -> bytes | None:
    """Returns the id of a pending rotation's new key material if the rotation can complete now, or else None.

    The rotation must wait until the key's replicas have the material, and until any required backup of the material to
    the region's archive is done.
    """
    for held in key.held:
        if held.is_bound and not held.awaits_archive and replicas_have(key, held.id):
            return held.id
    return None


def _settle_deletion(key: KeyRecord, now: ClusterTime) -> KeyRecord:
    """Returns the multi-Region key with the state and date of its scheduled deletion brought up to date.

    A primary stays in PendingReplicaDeletion while it has replicas. The deletion's waiting period begins once no
    replica is left, or once another region has become the primary.
    """
    shared = shared_of(key)
    if key.state not in DELETION_STATES:
        return with_shared(key, deletion_window_days=None, holds_deletion=False)
    days = shared.deletion_window_days or DELETION_WINDOW_DAYS_DEFAULT
    key = with_shared(key, deletion_window_days=days)
    # M10. Otherwise: the primary is deleted before its replicas, which then can't be rotated or replicated.
    if shared.outlives_replicas:
        return replace(key, state=KeyState.PENDING_REPLICA_DELETION, deletion_at=None)
    return replace(key, state=KeyState.PENDING_DELETION, deletion_at=key.deletion_at or ClusterTime(now + days * DAY))


def _reported(key: KeyRecord, version: int) -> tuple[object, ...]:
    """Returns the parts of a multi-Region key's state whose change must be sent to the key's other regions."""
    shared = shared_of(key)
    materials = ready_material(key), material_ids(key), bound_ids(key)
    return shared.config, shared.roster, shared.is_complete, materials, announces_deletion(key, version)


def announces_deletion(key: KeyRecord, version: int) -> bool:
    is_doomed = key.state is KeyState.PENDING_DELETION or shared_of(key).is_closing
    return version >= features.ANNOUNCED_DELETIONS.since and is_doomed


def _regions_to_inform(key: KeyRecord, before: KeyRecord | None) -> list[str]:
    """Returns the other regions to notify of a write to a multi-Region key.

    These are all regions that held the key before or after the write. But if this region still runs with the rules of
    release 0.3.0 (region version 3), a replica notifies only the primary.
    """
    states = [shared_of(record) for record in (key, before) if record is not None]
    regions = {states[0].config.primary}
    if any(shared.config.primary == shared.region or shared.roster is not None for shared in states):
        regions.update(member for shared in states for member in shared.config.members)
    return sorted(regions - {states[0].region})
