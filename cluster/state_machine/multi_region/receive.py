"""Applies the messages in which other regions report their state of a multi-Region key.

Messages may be repeated, late or reordered, so "I have no copy of the key" or "I refuse to create a replica" may no
longer be true on arrival. This region believes those two statements only in a response to its latest update of the key.
If they arrive in any other message, it asks the sender again.
"""

from typing import Final

from msgspec.structs import replace

from keycluster.cluster import features
from keycluster.cluster.schema.keys.grants import load_key_grants
from keycluster.cluster.schema.keys.records import (
    AWS_KMS,
    EXTERNAL,
    Imported,
    KeyConfig,
    KeyRecord,
    KeyState,
    MultiRegion,
    Refusal,
    ReplicaOffer,
    account_key_row,
    load_key,
)
from keycluster.cluster.schema.limits import check_description, check_kind, check_tags, merge_tags
from keycluster.cluster.schema.multi_region import roster
from keycluster.cluster.schema.multi_region.links import LinkRecord, LinkState, load_link
from keycluster.cluster.schema.multi_region.records import (
    bound_ids,
    is_restoring,
    load_update,
    material_ids,
    queue_update,
    remove_update,
)
from keycluster.cluster.schema.multi_region.reports import KeyEvent, KeyReport, ReceiveKeyReport
from keycluster.cluster.schema.records import EMPTY_ROW, Table, encode_record
from keycluster.cluster.state_machine.keys.lifecycle import destroy_key
from keycluster.cluster.state_machine.multi_region import consent, version_3
from keycluster.cluster.state_machine.multi_region.membership import may_supply, vetted
from keycluster.cluster.state_machine.multi_region.merge import merge_absence, merge_report
from keycluster.cluster.state_machine.multi_region.replicas import UPDATING_NS, unlinked_members
from keycluster.cluster.state_machine.multi_region.reports import check_report, counter_max, is_related
from keycluster.cluster.state_machine.multi_region.settle import (
    shared_of,
    upgraded,
    with_config,
    with_shared,
)
from keycluster.cluster.state_machine.quotas import check_room_for_key, in_blocks
from keycluster.cluster.state_machine.transition import Handlers, Transition, check_public_key
from keycluster.cluster.types import ClusterTime
from keycluster.cluster.wire.errors import (
    AccessDeniedException,
    AlreadyExistsException,
    DependencyTimeoutException,
    KmsError,
    KMSInvalidStateException,
    ValidationException,
)
from keycluster.cluster.wire.key_ids import MULTI_REGION_PATTERN

SYNCHRONIZE: Final = "SynchronizeMultiRegionKey"


def receive_key_report(transition: Transition, body: ReceiveKeyReport) -> KeyEvent | None:
    state, report = transition.state, body.report
    link = _senders_link(transition, body)
    if report is not None:
        check_report(report, most=counter_max(transition.version, transition.now))
    offer = None if report is None else report.offer
    key = load_key(state, body.key_id)
    is_current = _acknowledge(transition, body)
    if key is None and report is not None and offer is not None:
        return _create_replica(transition, body, report, offer)
    if key is None or not _accepts(transition, key, body, link):
        if offer is not None:
            raise AlreadyExistsException(
                f"Region {transition.region.region} has another key with the id {body.key_id}."
            )
        return None
    if 0 < body.acknowledges < shared_of(key).created_index:
        # The response is meant for a deleted replica. Its material must not complete one that a late offer created.
        return None
    restoring = is_restoring(state, key.account)
    merged = upgraded(key, transition.region)
    if report is not None or (is_current and not restoring):
        merged = _merge(transition, merged, body)
    if restoring or link.state is LinkState.SYNCING or _must_ask(transition, key, merged, body, is_current=is_current):
        queue_update(state, body.region, key, transition.now, transition.index)
    return _store(transition, key, merged, may_decide=not restoring)


def _senders_link(transition: Transition, body: ReceiveKeyReport) -> LinkRecord:
    """Returns the link over which another region's message arrived.

    Raises KmsError if the link has since been closed, or now leads to a different peer.
    """
    link = load_link(transition.state, body.region)
    if link is None or link.peer is None or not link.is_open or not link.allows(body.account):
        raise AccessDeniedException(f"Region {transition.region.region} has no open link for account {body.account}.")
    is_same_peer = (body.region_id, body.incarnation) == (link.peer.region_id, link.peer.incarnation)
    if transition.version >= features.REPORT_PEER_CHECK.since and not is_same_peer:
        raise DependencyTimeoutException(f"The link to {body.region} has changed meanwhile.")
    return link


def _merge(transition: Transition, key: KeyRecord, body: ReceiveKeyReport) -> KeyRecord:
    is_old = transition.version < features.ROSTERS.since
    if body.report is None:
        return (version_3.merge_absence if is_old else merge_absence)(transition, key, body)
    return (version_3.merge_report if is_old else merge_report)(transition, key, body, body.report)


def _must_ask(
    transition: Transition, key: KeyRecord, merged: KeyRecord, body: ReceiveKeyReport, *, is_current: bool
) -> bool:
    """Whether another region's message about a multi-Region key requires a follow-up request to that region.

    A follow-up is needed, for example, to fetch more key material, or to verify a message that may be stale.
    `is_current` says that the message is the response to this region's latest update of the key.
    """
    shared, region = shared_of(merged), body.region
    if body.report is None:  # Two regions that won't report to each other must not take turns at asking.
        is_settled = shared.related_in(region).is_missing and not shared.reports_to(region, body.region_id)
        return not is_current and not is_settled
    # A pull that brought nothing isn't repeated, or a region that withholds material would keep both logs busy.
    has_progressed = bool(body.materials) if shared.roster is None else bound_ids(merged) != bound_ids(key)
    pulls = body.lacks_more and (has_progressed or not is_current)
    if shared.roster is None:
        return pulls
    if _known_replica_identity(key, region) != _known_replica_identity(merged, region) and not is_current:
        return True  # The report may be late, and a response from before the key's creation may still be in flight.
    # Two regions that both withhold material must not take turns at pulling it.
    return pulls and may_supply(merged, body.report, region=region, region_id=body.region_id)


def _known_replica_identity(key: KeyRecord, region: str) -> tuple[str, int, int]:
    related = shared_of(key).related_in(region)
    return related.region_id, related.incarnation, related.generation


def _store(transition: Transition, key: KeyRecord, merged: KeyRecord, *, may_decide: bool) -> KeyEvent | None:
    """Saves the result of merging another region's update into a multi-Region key. Returns any event to audit.

    `key` is the record before the merge. A new replica without key material is deleted instead if the primary has
    abandoned its creation. `may_decide` allows the local replica to accept or refuse a pending request to
    become the primary.
    """
    shared = shared_of(merged)
    if not shared.is_complete and shared.region not in shared.config.members and not merged.backing_keys:
        destroy_key(transition, key)  # It came from an offer that the primary had already given up.
        return KeyEvent("DeleteKey", shared.config.primary)
    handover = shared.config.handover
    if handover is not None and shared.config.primary == shared.region and may_decide:
        merged = _decide_handover(transition, merged, handover.region)
    if merged != key or shared.is_primary:  # A rotation may have waited for the end of a restore.
        transition.put_key(merged, replacing=key)
    return _event(key, merged, shared.config)


def _event(key: KeyRecord, merged: KeyRecord, received: KeyConfig) -> KeyEvent | None:
    """Returns the audit event for the most important change that another region's message made to a key, or None.

    `key` and `merged` are the multi-Region key before and after the message. `received` is the key's configuration just
    after the merge, before this region accepted or refused any request to become the primary.
    """
    primary, handover = received.primary, received.handover
    # The replay after a restore needs the drops that this region has learnt, as much as its own.
    if dropped := dict(sorted(_dropped(merged).items() - _dropped(key).items())):
        return KeyEvent("DropReplica", primary, regions=tuple(dropped), drop_ids=tuple(dropped.values()))
    if handover is not None and shared_of(merged).is_primary:
        return KeyEvent("UpdatePrimaryRegion", primary, handover)
    if shared_of(key).is_complete and _has_rotated(key, merged):
        return KeyEvent("RotateKey", primary)
    if readmitted := _dropped(key).keys() - _dropped(merged):
        return KeyEvent("ReadmitReplica", primary, regions=tuple(sorted(readmitted)))
    before, after = shared_of(key).config, shared_of(merged).config
    if (after, material_ids(merged)) == (before, material_ids(key)):
        return None
    return KeyEvent(SYNCHRONIZE, after.primary, refusal=None if after.refusal == before.refusal else after.refusal)


def _dropped(key: KeyRecord) -> dict[str, int]:
    """Returns the other regions that were removed from this multi-Region key, each with the id of its removal."""
    shared = shared_of(key)
    expelled = {} if shared.roster is None else shared.roster.expelled
    return {region: drop_id for region, drop_id in expelled.items() if region != shared.region}


def _has_rotated(before: KeyRecord, after: KeyRecord) -> bool:
    """Whether a replica key was rotated: it had key material in `before`, and has an additional version in `after`.

    The replica's region bills each such rotation, as the primary's region does.
    """
    return bool(before.backing_keys) and len(bound_ids(after)) > len(bound_ids(before))


def _acknowledge(transition: Transition, body: ReceiveKeyReport) -> bool:
    """Removes a multi-Region key from the outgoing replication queue if the message acknowledges its latest update.

    Only the queue for the region that sent the message is affected. Returns whether the key was removed.
    """
    queued = load_update(transition.state, body.region, body.key_id)
    if queued is None or queued.index != body.acknowledges:
        return False
    remove_update(transition.state, body.region, body.key_id, queued)
    return True


def _accepts(transition: Transition, key: KeyRecord, body: ReceiveKeyReport, link: LinkRecord) -> bool:
    if not is_related(key, body.account, body.report):
        return False
    if transition.version < features.ROSTERS.since:
        return version_3.accepts(key, body, link)
    return body.report is not None or body.region in shared_of(key).known_regions


def _create_replica(transition: Transition, body: ReceiveKeyReport, report: KeyReport, offer: ReplicaOffer) -> KeyEvent:
    here, config, is_imported = transition.region.region, report.config, report.origin == EXTERNAL
    is_named = MULTI_REGION_PATTERN.fullmatch(body.key_id) and here in config.members and config.primary == body.region
    roles = () if report.roster is None else map(report.roster.entry, (here, body.region))
    is_named = is_named and all(entry.is_listed for entry in roles)
    if not is_named or report.origin not in (AWS_KMS, EXTERNAL) or offer.call.region != body.region:
        raise ValidationException("The offer of a replica is malformed")
    if (
        transition.version >= features.REPLICA_GRANT_CHECK.since
        and load_key_grants(transition.state, body.key_id, is_gone=True).grants
    ):
        # Grants are stored under the key's id, so the new replica would inherit them.
        raise KMSInvalidStateException("The grants of the deleted replica are still being removed. Try again later.")
    consent.check_account(transition, body.account)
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
    if report.roster is not None:
        entries = tuple(vetted(one, roster.Admission(one.region), here=here) for one in report.roster.entries)
        replica = with_shared(
            replica, roster=replace(report.roster, entries=entries), region_id=transition.region.region_id
        )
    transition.put_key(_merge(transition, upgraded(replica, transition.region), body), replacing=None)
    transition.state.put(Table.ACCOUNT_KEYS, account_key_row(replica.account, replica.key_id), EMPTY_ROW)
    return KeyEvent("CreateKey", config.primary, offer.call)


def _decide_handover(transition: Transition, key: KeyRecord, previous: str) -> KeyRecord:
    """Returns this replica after it has accepted or refused becoming the primary through UpdatePrimaryRegion.

    The replica refuses if a policy, the account's state or the key's state forbids the change. It also refuses if it
    lacks imported key material, or a link to one of the key's regions. After a refusal, the region `previous` becomes
    the primary again.
    """
    now, here, arn = transition.now, transition.region.region, transition.arn(key)
    try:
        consent.check_account(transition, key.account)
        consent.check_new_primary(transition, key, previous)
        if (state := key.state_at(now)) not in (KeyState.ENABLED, KeyState.UPDATING):
            raise KMSInvalidStateException(f"{arn} can't become the primary key in the state {state}.")
        if any(one.is_foreign for one in key.backing_keys):
            raise KMSInvalidStateException(f"{arn} can't become the primary key: it lacks imported key material.")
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
