"""Merges a linked region's report into a key. Reports may be repeated, late or reordered.

Only a response can prove that a related key is gone or an offer was refused, and only if the key hasn't been queued
again since the request was built. Any other report without a key just makes this region ask.
"""

from typing import Final

from msgspec.structs import replace

from keycluster.cluster.authorisation.resolve import MULTI_REGION_PATTERN
from keycluster.cluster.crypto.token import BACKING_KEY_ID_BYTES
from keycluster.cluster.schema.command_parts import NewBackingKey
from keycluster.cluster.schema.keys.records import (
    AWS_KMS,
    EXTERNAL,
    BackingKey,
    Imported,
    KeyRecord,
    KeyState,
    MultiRegion,
    Refusal,
    ReplicaOffer,
    RotationType,
    account_key_row,
    load_key,
)
from keycluster.cluster.schema.limits import check_description, check_kind, check_tags, merge_tags
from keycluster.cluster.schema.multi_region.links import LinkRecord, LinkState, load_link
from keycluster.cluster.schema.multi_region.records import (
    MATERIALS_MAX,
    is_restoring,
    load_update,
    material_ids,
    queue_update,
    remove_update,
)
from keycluster.cluster.schema.multi_region.reports import KeyEvent, KeyReport, ReceiveKeyReport, SharedMaterial
from keycluster.cluster.schema.records import EMPTY_ROW, Table, encode_record
from keycluster.cluster.schema.region.rotation import change_rotation
from keycluster.cluster.state_machine.keys.lifecycle import destroy_key
from keycluster.cluster.state_machine.keys.material import with_materials
from keycluster.cluster.state_machine.multi_region import consent
from keycluster.cluster.state_machine.multi_region.replicas import UPDATING_NS, unlinked_members
from keycluster.cluster.state_machine.multi_region.reports import check_report, is_related
from keycluster.cluster.state_machine.multi_region.settle import (
    shared_of,
    with_config,
    with_related,
    with_shared,
    without_member,
)
from keycluster.cluster.state_machine.quotas import check_room_for_key, in_blocks
from keycluster.cluster.state_machine.transition import Handlers, Transition, check_public_key
from keycluster.cluster.types import ClusterTime
from keycluster.cluster.wire.errors import (
    AccessDeniedException,
    AlreadyExistsException,
    KmsError,
    KMSInvalidStateException,
    LimitExceededException,
    NotFoundException,
    ValidationException,
)

SYNCHRONIZE: Final = "SynchronizeMultiRegionKey"


def receive_key_report(transition: Transition, body: ReceiveKeyReport) -> KeyEvent | None:
    state, report = transition.state, body.report
    link = load_link(state, body.region)
    if link is None or not link.is_open or not link.allows(body.account):
        raise AccessDeniedException(f"Region {transition.region.region} has no open link for account {body.account}.")
    if report is not None:
        check_report(report)
    offer = None if report is None else report.offer
    key = load_key(state, body.key_id)
    is_current = _acknowledge(transition, body)
    if key is None and report is not None and offer is not None:
        return _create_replica(transition, body, report, offer)
    if key is None or not _accepts(key, body, link):
        if offer is not None:
            raise AlreadyExistsException(
                f"Region {transition.region.region} has another key with the id {body.key_id}."
            )
        return None
    if 0 < body.acknowledges < shared_of(key).created_index:
        # The response is meant for a deleted replica. Its material must not complete one that a late offer created.
        return None
    restoring = is_restoring(state, key.account)
    if report is not None:
        merged = _merge(transition, key, body, report)
    else:
        merged = _without_related_key(transition, key, body) if is_current and not restoring else key
    # A pull that brought nothing isn't repeated, or a region that withholds material would keep both logs busy.
    pulls = body.lacks_more and (bool(body.materials) or not is_current)
    if restoring or pulls or link.state is LinkState.SYNCING or (report is None and not is_current):
        queue_update(state, body.region, key, transition.now, transition.index)
    return _store(transition, key, merged, may_decide=not restoring)


def _store(transition: Transition, key: KeyRecord, merged: KeyRecord, *, may_decide: bool) -> KeyEvent | None:
    """Acts on the merged state, and returns the event to audit."""
    shared = shared_of(merged)
    if not shared.is_complete and shared.region not in shared.config.members and not merged.backing_keys:
        destroy_key(transition, key)  # It came from an offer that the primary had already given up.
        return KeyEvent("DeleteKey", shared.config.primary)
    handover = shared.config.handover
    if handover is not None and shared.config.primary == shared.region and may_decide:
        merged = _decide_handover(transition, merged, handover.region)
    if merged != key or shared.is_primary:  # A rotation may have waited for the end of a restore.
        transition.put_key(merged, replacing=key)
    if handover is not None and shared_of(merged).is_primary:
        return KeyEvent("UpdatePrimaryRegion", shared.region, handover)
    if shared_of(key).is_complete and _has_rotated(key, merged):
        return KeyEvent("RotateKey", shared.config.primary)
    before, after = shared_of(key).config, shared_of(merged).config
    if (after, material_ids(merged)) == (before, material_ids(key)):
        return None
    return KeyEvent(SYNCHRONIZE, after.primary, refusal=None if after.refusal == before.refusal else after.refusal)


def _has_rotated(before: KeyRecord, after: KeyRecord) -> bool:
    """Whether a replica has received new material. Its region bills that, like the primary's."""
    return bool(before.backing_keys) and len(material_ids(after)) > len(material_ids(before))


def _acknowledge(transition: Transition, body: ReceiveKeyReport) -> bool:
    """Removes the key from the queue, if this is the response to its latest state. Returns whether it is."""
    queued = load_update(transition.state, body.region, body.key_id)
    if queued is None or queued.index != body.acknowledges:
        return False
    remove_update(transition.state, body.region, body.key_id, queued)
    return True


def _accepts(key: KeyRecord, body: ReceiveKeyReport, link: LinkRecord) -> bool:
    """A restored region may have forgotten a member, so while it catches up the lineage alone is enough."""
    if not is_related(key, body.account, body.report):
        return False
    return body.region in shared_of(key).others or (link.state is LinkState.SYNCING and body.report is not None)


def _create_replica(transition: Transition, body: ReceiveKeyReport, report: KeyReport, offer: ReplicaOffer) -> KeyEvent:
    here, config, is_imported = transition.region.region, report.config, report.origin == EXTERNAL
    is_named = MULTI_REGION_PATTERN.fullmatch(body.key_id) and here in config.members and config.primary == body.region
    if not is_named or report.origin not in (AWS_KMS, EXTERNAL) or offer.call.region != body.region:
        raise ValidationException("The offer of a replica is malformed")
    check_kind(report.spec, report.usage, is_imported=is_imported)
    if report.public_key or not is_imported:
        check_public_key(report.public_key, report.spec)
    check_description(offer.description)
    check_tags(offer.tags)
    replica = KeyRecord(
        key_id=body.key_id,
        account=body.account,
        created=transition.now,
        state=KeyState.ENABLED,
        backing_keys=(),
        spec=report.spec,
        usage=report.usage,
        origin=report.origin,
        public_key=report.public_key,
        imported=Imported() if is_imported else None,
        description=offer.description,
        tags=merge_tags((), offer.tags),
        multi_region=MultiRegion(here, report.lineage, config, is_complete=False, created_index=transition.index),
    )
    consent.check_new_replica(transition, replica, offer, body.region)
    replica = replace(replica, **consent.replica_policy(transition, replica, offer))
    if not offer.bypasses_lockout_check:
        consent.check_lockout(transition, replica)
    check_room_for_key(transition.state, replica.account, in_blocks(encode_record(replica)))
    transition.put_key(_merge(transition, replica, body, report), replacing=None)
    transition.state.put(Table.ACCOUNT_KEYS, account_key_row(replica.account, replica.key_id), EMPTY_ROW)
    return KeyEvent("CreateKey", config.primary, offer.call)


def _merge(transition: Transition, key: KeyRecord, body: ReceiveKeyReport, report: KeyReport) -> KeyRecord:
    shared, region = shared_of(key), body.region
    is_up_to_date = report.config.rank >= shared.config.rank
    if report.config.rank > shared.config.rank:
        key = with_shared(key, config=report.config)
    if report.public_key and not key.public_key:  # An imported key pair that was replicated before its import.
        check_public_key(report.public_key, key.spec)
        key = replace(key, public_key=report.public_key)
    key = _follow_config(transition, key, _with_new_materials(transition, key, body.materials))
    known = shared.related_in(region)
    link = load_link(transition.state, region) if transition.clock.is_correctable else None
    incarnation = link.peer.incarnation if link is not None and link.peer is not None else 0
    # A restored region's clock may be lower than the one that fast clocks gave the lost region's report.
    is_latest = report.clock >= known.clock or incarnation != known.incarnation
    if is_latest and (is_up_to_date or report.config.revision >= known.offered_at):
        latest = replace(known, clock=report.clock, is_complete=report.is_complete, ready=report.ready, offer=None)
        key = with_related(key, replace(latest, members=report.config.members, incarnation=incarnation))
    if not is_up_to_date:
        return key
    has_all = not body.lacks_more and shared.region in report.config.members
    if has_all and report.is_complete and (key.backing_keys or key.imported is not None):
        key = with_shared(key, is_complete=True)
    if region == shared.predecessor:
        key = with_shared(key, predecessor="")
    config = shared_of(key).config
    if (
        has_all
        and region in config.lost
        and shared_of(key).is_primary
        and not is_restoring(transition.state, key.account)
    ):
        key = with_config(key, transition.now, lost=tuple(one for one in config.lost if one != region))
    return key


def _with_new_materials(
    transition: Transition, key: KeyRecord, offered: tuple[SharedMaterial, ...]
) -> list[BackingKey]:
    materials = {one.id: one for one in key.materials}
    for one in offered:
        known = materials.get(one.id)
        if known is not None:  # Pending imported material keeps its token when it is bound to the key.
            if not known.is_bound:
                materials[one.id] = replace(known, created=one.created, rotation=one.rotation, held=False)
        elif key.imported is None:
            accepted = transition.accept(NewBackingKey(one.id, one.secret), one.rotation, key.spec)
            materials[one.id] = replace(accepted, created=one.created)
        elif len(one.id) == BACKING_KEY_ID_BYTES:
            materials[one.id] = BackingKey(one.id, b"", one.created, one.rotation, transition.index)
    if offered and len(materials) > MATERIALS_MAX:
        raise LimitExceededException(f"A multi-Region key has at most {MATERIALS_MAX:,} materials.")
    return list(materials.values())


def _follow_config(transition: Transition, key: KeyRecord, materials: list[BackingKey]) -> KeyRecord:
    """Returns the key with these materials. It keeps its current one until it has the one that the primary names."""
    config = shared_of(key).config
    key = replace(key, rotation_period_days=config.rotation_period_days, rotation_next=config.rotation_next)
    if not materials:
        return key
    bound = [one.id for one in materials if one.is_bound]
    current = config.current if config.current in bound else key.current.id if key.backing_keys else bound[0]
    kept = []
    for one in materials:
        if one.is_bound:
            is_held = one.id == config.pending and one.id != current and one.rotation is not RotationType.INITIAL
            kept.append(replace(one, held=is_held))
        elif one.id in (config.pending, config.current):
            kept.append(one)
        elif one.token:  # The primary has deleted this pending material.
            change_rotation(transition.state, erased_at=transition.index)
    if key.imported is not None and config.pending and all(one.id != config.pending for one in kept):
        kept.append(BackingKey(config.pending, b"", transition.now, RotationType.INITIAL, transition.index, held=True))
    return with_materials(key, kept, current=current)


def _without_related_key(transition: Transition, key: KeyRecord, body: ReceiveKeyReport) -> KeyRecord:
    """Returns the key after a region has responded that it has no related key, or refuses the offer of one."""
    shared, region, now = shared_of(key), body.region, transition.now
    config = shared.config
    if body.refusal is not None and shared.related_in(region).offer is None:
        return key
    if shared.is_primary:
        return without_member(key, region, now, refusal=body.refusal and replace(body.refusal, region=region))
    if config.handover is not None and shared.updating_with == region:
        refusal = Refusal(region, NotFoundException.code, f"The replica in {region} doesn't exist any more.")
        # This must outrank the configuration with which that key may have refused the role before its deletion.
        fields = {"primary": shared.region, "handovers": config.handovers + 2, "handover": None, "refusal": refusal}
        return without_member(key, region, now, **fields)
    if region == config.primary and not shared.is_complete and not key.backing_keys:
        return with_shared(key, config=replace(config, members=shared.others))  # `_store` then deletes the empty key.
    return key


def _decide_handover(transition: Transition, key: KeyRecord, previous: str) -> KeyRecord:
    """Accepts the role of primary, or hands it back to `previous`."""
    now, here, arn = transition.now, transition.region.region, transition.arn(key)
    try:
        consent.check_new_primary(transition, key, previous)
        if (state := key.state_at(now)) not in (KeyState.ENABLED, KeyState.UPDATING):
            raise KMSInvalidStateException(f"{arn} can't become the primary key in the state {state}.")
        if unlinked := unlinked_members(transition, key):
            raise KMSInvalidStateException(
                f"{arn} can't become the primary key: its region isn't linked to {', '.join(unlinked)}."
            )
    except KmsError as error:
        refusal, handovers = Refusal(here, error.code, error.message), shared_of(key).config.handovers + 1
        return with_config(key, now, primary=previous, handovers=handovers, handover=None, refusal=refusal)
    accepted = with_config(key, now, handover=None)
    return with_shared(accepted, predecessor=previous, updating_until=ClusterTime(now + UPDATING_NS))


HANDLERS: Final[Handlers] = {ReceiveKeyReport: receive_key_report}
