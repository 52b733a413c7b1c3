"""Updates the local copy of a multi-Region key when another region describes its own copy, or reports having none.

Comments cite the numbered rules of docs/internals/decisions/multi-region-keys.md, and call example regions A, B and C.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from keycluster.cluster import features
from keycluster.cluster.schema.keys.records import KeyRecord, KeyState, MultiRegion, Refusal, RelatedKey
from keycluster.cluster.schema.multi_region.records import is_restoring
from keycluster.cluster.schema.multi_region.reports import KeyReport, ReceiveKeyReport
from keycluster.cluster.schema.multi_region.roster import Stage
from keycluster.cluster.state_machine.keys.material import without_foreign
from keycluster.cluster.state_machine.multi_region import materials, version_3_peers
from keycluster.cluster.state_machine.multi_region.exposure import with_disputes
from keycluster.cluster.state_machine.multi_region.membership import (
    agrees_on_members,
    knows_own_admission,
    lists_more,
    precedence,
    with_entry,
    with_other_entries,
    with_roster,
    with_senders_entry,
)
from keycluster.cluster.state_machine.multi_region.settle import (
    roster_of,
    shared_of,
    with_config,
    with_listed_members,
    with_related,
    with_shared,
)
from keycluster.cluster.state_machine.transition import Transition
from keycluster.cluster.wire.errors import AlreadyExistsException, NotFoundException


def merge_report(transition: Transition, key: KeyRecord, body: ReceiveKeyReport, report: KeyReport) -> KeyRecord:
    """Returns the local copy of a multi-Region key after merging `report`, which describes another region's copy.

    Raises KmsError if the report carries a ReplicateKey request that this region refuses.
    """
    before = shared_of(key)
    if report.roster is None:
        report = replace(report, config=version_3_peers.upgraded_config(key, report.config))
    region, region_id = body.region, body.region_id
    key = with_senders_entry(transition.state, key, report, region=region, region_id=region_id)
    # M3. Otherwise: A drops B. B promotes itself and drops A and C, and its next report expels both.
    if not roster_of(key).entry(region).admits(region_id):
        if report.offer is not None:
            raise AlreadyExistsException(
                f"{transition.arn(key)} exists, and doesn't list region {region}. An operator of {before.region} can "
                f"run `keycluster key readmit-replica {region}`."
            )
    elif knows_own_admission(key, report, region=region, region_id=region_id):
        # M3. Without the condition above, the same happens as soon as A readmits B, by a report that B sent earlier.
        key = with_other_entries(transition.state, key, report, region=region)
        if not body.acknowledges:  # Refusing a response would only keep this region's request in the queue.
            version_3_peers.check_offer(transition, key, report)
        key = _accept_offer(transition, key, report, before)
        # M1. A command has one audit event, and a replay needs the drop's. If the material came with it, its RotateKey
        # event would be lost. The changed roster queues the key, so the material comes again.
        if body.materials and before.roster is not None and before.roster.expelled != roster_of(key).expelled:
            body = replace(body, materials=(), lacks_more=True)
        # M5. Otherwise: A, which has dropped B, sends material to C. Meanwhile C comes to list B through a fourth
        # region. C stores the material, and B pulls it.
        if body.materials and lists_more(key, report):
            body = replace(body, materials=(), lacks_more=True)
        # M5. Otherwise: C still shares with B, which A has dropped. C rotates, and A silently encrypts with material
        # that B has.
        if agrees_on_members(key, report):
            key = _merge_members_state(transition, key, body, report)
        else:
            key = with_disputes(key, _listed_only_by_sender(key, report))
    elif report.roster is not None and (own := report.roster.entry(before.region)).is_listed:
        # The exception to M3. Otherwise: A and B drop and then readmit each other. Each ignores the other's reports
        # until that one knows of its readmission, so neither learns it.
        key = with_roster(key, roster_of(key).merged(own))
    return _adjust_to_roster(transition, _note_report(key, body, report), before)


def _listed_only_by_sender(key: KeyRecord, report: KeyReport) -> list[str]:
    """Returns the regions that hold the multi-Region key according to `report`, but not according to this region.

    A region is left out if it was removed from the key and the report's sender just hasn't heard of that yet.
    """
    roster, here = roster_of(key), shared_of(key).region
    return [
        entry.region
        for entry in (() if report.roster is None else report.roster.entries)
        if entry.is_listed
        and entry.region not in (here, *roster.listed)
        and (not roster.knows(entry.region) or roster.entry(entry.region).merged(entry).is_listed)
    ]


def _accept_offer(transition: Transition, key: KeyRecord, report: KeyReport, before: MultiRegion) -> KeyRecord:
    """Accepts another region's ReplicateKey for a key that still exists here, and makes the local key a replica again.

    Raises AlreadyExistsException if the local key differs from the requested replica. The local key isn't changed to
    match the request, because the caller of ReplicateKey has no permissions in this region.
    """
    offer, own = report.offer, roster_of(key).entry(before.region)
    is_new = not before.is_member if report.roster is None else own.stage is Stage.OFFERED
    if offer is None or not is_new or not own.is_listed or not own.is_for(before.region_id):
        return key
    # M11. Otherwise: A drops B, and a caller replicates to B again with a stricter policy. The old replica gets all new
    # material under its old policy.
    if (offer.policy, offer.description, offer.tags) != (key.policy, key.description, key.tags):
        difference = "has another policy, description or tags than requested"
    elif key.state is not KeyState.ENABLED:
        difference = f"is in the state {key.state}"
    else:
        return with_entry(key, before.region, stage=Stage.JOINED)
    raise AlreadyExistsException(
        f"{transition.arn(key)} still exists, and {difference}. To keep it as it is, an operator of "
        f"{offer.call.region} can run `keycluster key readmit-replica {before.region}`."
    )


def _merge_members_state(
    transition: Transition, key: KeyRecord, body: ReceiveKeyReport, report: KeyReport
) -> KeyRecord:
    shared, roster = shared_of(key), roster_of(key)
    theirs, ours = precedence(report.config, roster), precedence(shared.config, roster)
    # M6. A dropped primary continues alone, and a dropped replica only learns who the primary is. Otherwise: A hands
    # its role to B, and is outranked by C, which drops B. A late report makes the dropped B a primary.
    if not shared.is_member:
        is_foreign = shared.region not in (shared.config.primary, report.config.primary)
        return with_shared(key, config=report.config) if theirs > ours and is_foreign else key
    if theirs > ours:
        key = with_shared(key, config=report.config)
    key = materials.merge(transition, key, body, report)
    if theirs >= ours:
        return note_agreement(transition, key, body, report)
    if version_3_peers.follows_dropped_primary(key, report) and _may_configure(transition, key):
        return with_config(key, transition.now, promotions=report.config.promotions + 1)
    return key


def note_agreement(transition: Transition, key: KeyRecord, body: ReceiveKeyReport, report: KeyReport) -> KeyRecord:
    """Returns the multi-Region key, updated after another region's report agrees with the local copy.

    They agree if they name the same primary and the same current key material.

    Such a report can complete three things that were waiting for it: the creation of the local replica, a move of the
    primary from the sender to this region, and the return of a former primary that was replaced by force.
    """
    shared, region = shared_of(key), body.region
    has_all = not body.lacks_more and report.shares_with(shared.region, shared.region_id)
    # M12. Otherwise: a new replica is enabled after its first page of materials, and can't decrypt with the others.
    if has_all and report.is_complete and (key.backing_keys or key.imported is not None):
        key = with_shared(key, is_complete=True)
    if region == shared.predecessor:
        key = with_shared(key, predecessor="")
    # M12. Otherwise: a lost primary returns, and rotation never waits for it again.
    if has_all and region in shared.config.lost and _may_configure(transition, key):
        key = with_config(key, transition.now, lost=tuple(one for one in shared.config.lost if one != region))
    return key


def _note_report(key: KeyRecord, body: ReceiveKeyReport, report: KeyReport) -> KeyRecord:
    """Returns the multi-Region key with `report` stored as the latest known state of the sending region's copy.

    A report that is older than the stored report is ignored, unless the sender has since been restored from a backup.
    In that case the older state really is the sender's current state.
    """
    shared, region = shared_of(key), body.region
    known, roster = shared.related_in(region), report.roster
    # M7. Without the clock: B cancels its deletion, and a late report announces it again. Without the incarnation: B is
    # restored, its clock goes back, and A goes on believing that B has the pending material.
    if (known.region_id, known.incarnation) == (body.region_id, body.incarnation) and report.clock < known.clock:
        return key
    is_member = shared.shares_with(region, body.region_id)
    members = report.config.members if roster is None else roster.listed
    claimed = (roster or roster_of(key)).entry(region).generation
    latest = replace(
        known,
        clock=report.clock,
        is_complete=is_member and report.is_complete,
        ready=report.ready if is_member else b"",
        members=tuple(one for one in members if one != shared.region or report.shares_with(one, shared.region_id)),
        incarnation=body.incarnation,
        region_id=body.region_id,
        generation=min(claimed, roster_of(key).entry(region).generation) if is_member else claimed,
        has_more=is_member and body.lacks_more,
        is_missing=False,
        is_ahead=precedence(report.config, roster_of(key)) > precedence(shared.config, roster_of(key)),
        is_pending_deletion=report.is_pending_deletion,
    )
    return with_related(key, latest)


def merge_absence(transition: Transition, key: KeyRecord, body: ReceiveKeyReport) -> KeyRecord:
    """Returns the multi-Region key, updated after another region reported having no copy, or refused to create one."""
    before, region = shared_of(key), body.region
    known, entry = before.related_in(region), roster_of(key).entry(region)
    if body.refusal is not None:
        # M9: a refusal only ends an open offer. Otherwise it would write off a replica that B has accepted since.
        if known.offer is not None:
            refusal = replace(body.refusal, region=region)
            key = with_config(with_entry(key, region, stage=Stage.GONE), transition.now, refusal=refusal)
    elif _proves_deletion(transition, key, body):
        key = with_related(with_entry(key, region, stage=Stage.GONE), RelatedKey(region))
    else:
        # M9. A replica can't tell whether the primary's offer to a third region is lost, or still on its way.
        is_expected = entry.is_listed and (
            entry.stage is Stage.JOINED or before.config.primary in (region, before.region)
        )
        key = with_related(key, RelatedKey(region, generation=entry.generation, is_missing=is_expected))
    return _adjust_to_roster(transition, key, before)


def _proves_deletion(transition: Transition, key: KeyRecord, body: ReceiveKeyReport) -> bool:
    """Whether another region's missing copy of a multi-Region key is known to have been deleted on purpose.

    Otherwise that region may have lost the copy in a restore from a backup. The caller then marks the copy as missing,
    but keeps the region in the key's list of regions.
    """
    known, entry = shared_of(key).related_in(body.region), roster_of(key).entry(body.region)
    # M9. Otherwise: A's deletion waits for B's replica. B is rolled back to before that replica, and doesn't notice.
    # A takes the absence for a deletion, and gives the last copy a deletion date.
    if transition.version >= features.ANNOUNCED_DELETIONS.since and not known.is_pending_deletion:
        return False
    # M9. The same happens if B is restored or rebuilt, or if the stored report is from an earlier replica in B.
    seen = known.region_id, known.incarnation, known.generation
    return entry.admits(body.region_id) and seen == (body.region_id, body.incarnation, entry.generation)


def _adjust_to_roster(transition: Transition, key: KeyRecord, before: MultiRegion) -> KeyRecord:
    """Returns the multi-Region key, updated for a change in the list of regions that hold it.

    If a region has left, an unfinished move of the primary to that region is undone, and key material that only other
    regions had imported is no longer required here. But a key stays in PendingReplicaDeletion if its replicas were only
    removed from the list, and not deleted.
    """
    shared, roster = shared_of(key), roster_of(key)
    config, restoring = shared.config, is_restoring(transition.state, key.account)
    has_stepped_down = config.handover is not None and config.handover.region == shared.region
    # If UpdatePrimaryRegion chose a replica that is now gone, this key becomes the primary again.
    # M8. Otherwise: A hands its role to B, whose key is deleted before it hears of that, and no primary is left. A
    # restored A waits, because B may have passed the role on.
    if has_stepped_down and not restoring and not shared.has_key_in(config.primary):
        key = with_config(key, transition.now, **retaken_role(shared))
    # If a region has left, forget the ids of material that was imported only in other regions.
    # M12. Otherwise: B binds imported material that only it has, and is dropped. A asks for its import permanently.
    if before.roster is not None and not {*before.roster.listed} <= {*roster.listed}:
        key = without_foreign(key)
    key = with_listed_members(key, transition.now, may_configure=not restoring)
    if key.state is not KeyState.PENDING_REPLICA_DELETION:
        return key
    # Put the deletion on hold if the replicas have left without being deleted.
    # M10. Otherwise: A's deletion waits for B's replica. B promotes itself, or a member drops B. A has no replica to
    # wait for now, so a message has started its deletion.
    if shared.holds_deletion:
        everybody = (entry.region for entry in roster.entries if entry.region != shared.region)
        return with_shared(key, holds_deletion=not (shared.is_primary and _are_deleted(key, everybody)))
    has_handed_over = before.config.handover is not None and before.config.rank[:-1] == config.rank[:-1]
    is_expected = shared_of(key).outlives_replicas or has_handed_over
    return with_shared(key, holds_deletion=not is_expected and not _are_deleted(key, (*before.others, *shared.others)))


def _are_deleted(key: KeyRecord, regions: Iterable[str]) -> bool:
    """Whether `regions` have all deleted their copies of the multi-Region key, and no other remote copy is known.

    Other copies don't count if their regions were removed from the key.
    """
    roster = roster_of(key)
    # A region's own report that its copy exists outweighs a third region's claim that it was deleted.
    # M10. Otherwise: a stolen B reports C's replica and its own as deleted, and A's deletion begins.
    is_any_left = any(one.region_id and not roster.entry(one.region).is_dropped for one in shared_of(key).related)
    return not is_any_left and all(roster.entry(region).stage is Stage.GONE for region in regions)


def retaken_role(shared: MultiRegion) -> dict[str, object]:
    """Returns the configuration changes with which a former primary key takes the role of primary back.

    The changes are needed if UpdatePrimaryRegion chose a replica as the new primary, and that replica no longer exists.
    """
    successor = shared.config.primary
    refusal = Refusal(successor, NotFoundException.code, f"The replica in {successor} doesn't exist any more.")
    # This must outrank the configuration with which that key may have refused the role before its deletion.
    return {"primary": shared.region, "handovers": shared.config.handovers + 2, "handover": None, "refusal": refusal}


def _may_configure(transition: Transition, key: KeyRecord) -> bool:
    return (
        shared_of(key).is_primary
        and not shared_of(key).is_outranked
        and not is_restoring(transition.state, key.account)
    )
