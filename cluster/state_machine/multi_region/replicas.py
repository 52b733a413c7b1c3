"""Applies ReplicateKey, UpdatePrimaryRegion, and the commands with which an operator handles the loss of a region."""

from typing import Final

from msgspec.structs import replace

from keycluster.cluster import features
from keycluster.cluster.authorisation.authorise import authorise_on
from keycluster.cluster.authorisation.policy import default_policy
from keycluster.cluster.authorisation.request_context import Values, values_of_new_replica
from keycluster.cluster.authorisation.stored_policies import read_new_policy
from keycluster.cluster.policies import PolicyKind
from keycluster.cluster.region_names import STORED_REGION_NAME
from keycluster.cluster.schema.keys.records import (
    ForeignCall,
    Imported,
    KeyRecord,
    KeyState,
    MultiRegion,
    ReplicaOffer,
    load_key,
)
from keycluster.cluster.schema.limits import check_description, check_tags, merge_tags
from keycluster.cluster.schema.multi_region.links import LinkRecord, check_link, load_link
from keycluster.cluster.schema.multi_region.records import (
    MEMBERS_MAX,
    check_not_restoring,
    is_primary,
    is_restoring,
    may_lack_admissions,
)
from keycluster.cluster.schema.multi_region.replicas import (
    AcceptSingleCopy,
    DropReplica,
    PromoteReplica,
    ReadmitReplica,
    ReplicateKey,
    UpdatePrimaryRegion,
)
from keycluster.cluster.schema.multi_region.roster import Admission, Stage
from keycluster.cluster.schema.region.custody import load_quorum
from keycluster.cluster.state_machine.accounts.register import check_not_closed
from keycluster.cluster.state_machine.keys.descriptions import new_key_metadata
from keycluster.cluster.state_machine.keys.material import without_foreign
from keycluster.cluster.state_machine.multi_region import membership, version_3
from keycluster.cluster.state_machine.multi_region.exposure import with_disputes
from keycluster.cluster.state_machine.multi_region.settle import (
    roster_of,
    shared_of,
    upgraded,
    with_config,
    with_listed_members,
    with_own_materials,
    with_related,
    with_shared,
)
from keycluster.cluster.state_machine.transition import Handlers, Transition
from keycluster.cluster.types import SECOND, ClusterTime, KeyId
from keycluster.cluster.wire import admin, operations
from keycluster.cluster.wire.errors import (
    AlreadyExistsException,
    ConflictException,
    KMSInvalidStateException,
    LimitExceededException,
    NotFoundException,
    UnsupportedOperationException,
    ValidationException,
)

UPDATING_NS: Final = 60 * SECOND
"""The longest time that a key stays in the state Updating, which refuses DisableKey, after UpdatePrimaryRegion.

The change of primary itself may take any time.
"""


def check_primary(transition: Transition, key: KeyRecord) -> None:
    """Raises KmsError unless the key is a multi-Region primary that is up to date.

    Only such a key may change the properties that all regions share. A primary may be out of date after a restore from
    a backup, or if the key's regions disagree about a replica.
    """
    if not is_primary(key):
        raise UnsupportedOperationException(f"{transition.arn(key)} is not a multi-region primary key.")
    check_not_restoring(transition.state, key)
    if shared_of(key).is_outranked:
        raise KMSInvalidStateException(
            f"{transition.arn(key)} is out of date, because its related keys disagree about a replica. An operator can "
            "see the remedy with `keycluster status`."
        )


def replicate_key(transition: Transition, body: ReplicateKey) -> operations.ReplicateKeyResponse:
    check_description(body.description)
    check_tags(body.tags)
    key, region = transition.key(body.key), body.replica_region
    check_primary(transition, key)
    primary = upgraded(key, transition.region)
    shared = shared_of(primary)
    if region == shared.region:
        raise ValidationException(f"ReplicaRegion must differ from the region of the primary key, {region}.")
    _check_member(transition, primary)
    if shared.has_key_in(region):
        raise AlreadyExistsException(f"{transition.arn(key)} already has a replica in {region}.")
    members = tuple(sorted({*shared.config.members, region}))
    if len(members) > MEMBERS_MAX:
        raise LimitExceededException(f"A multi-Region key has at most {MEMBERS_MAX - 1} replicas.")
    call = ForeignCall(shared.region, transition.caller.principal, body.request_id)
    offer = ReplicaOffer(call, body.description, body.policy, merge_tags((), body.tags), body.bypasses_lockout_check)
    primary = with_config(primary, transition.now, members=members, refusal=None)
    replica = replace(
        key,
        created=transition.now,
        description=offer.description,
        tags=offer.tags,
        imported=None if key.imported is None else Imported(),
        multi_region=MultiRegion(region, shared.lineage, shared_of(primary).config, is_complete=False),
    )
    _authorise_creation(transition, replica, offer)
    link = check_link(transition.state, region, key.account)
    if body.policy is not None:
        read_new_policy(body.policy, PolicyKind.KEY, transition.version)
    if shared.roster is not None:
        if not shared.is_member:  # It has dropped the regions that dropped it, and continues without them.
            primary = membership.admit(
                primary, shared.region, region_id=shared.region_id, stage=Stage.JOINED, now=transition.now
            )
        primary = _admit(transition, primary, link, Stage.OFFERED)
    offered = replace(shared.related_in(region), offer=offer, offered_at=shared_of(primary).config.revision)
    offered = replace(offered, is_complete=False, ready=b"", members=(), is_missing=False)
    transition.put_key(with_related(primary, offered), replacing=key)
    metadata = new_key_metadata(replica, replace(transition.region, region=region), transition.state)
    return operations.ReplicateKeyResponse(
        replica_key_metadata=replace(metadata, expiration_model=None, valid_to=None),
        replica_policy=body.policy or default_policy(key.account, transition.region.partition),
        replica_tags=tuple(operations.Tag(tag_key=name, tag_value=value) for name, value in offer.tags),
    )


def _check_member(transition: Transition, key: KeyRecord) -> None:
    """Raises KMSInvalidStateException if the multi-Region key's other regions have removed this region from the key.

    An operator can clear the error in two ways: by readmitting this region in the other regions, or by removing the
    other regions from the local copy of the key.
    """
    shared = shared_of(key)
    if shared.others and not shared.is_member:
        raise KMSInvalidStateException(
            f"{transition.arn(key)} was dropped by its related keys in {', '.join(shared.others)}. An operator must "
            "readmit it there, or drop those regions here."
        )


def _admit(transition: Transition, key: KeyRecord, link: LinkRecord, stage: Stage) -> KeyRecord:
    region_id = "" if link.peer is None else link.peer.region_id
    key = membership.admit(key, link.region, region_id=region_id, stage=stage, now=transition.now)
    shared = shared_of(key)
    if not shared.is_primary:
        return key
    return with_config(key, transition.now, lost=tuple(one for one in shared.config.lost if one != link.region))


def creation_actions(offer: ReplicaOffer) -> tuple[str, ...]:
    """Returns the IAM actions that a principal must be allowed in order to create the replica key in `offer`."""
    return ("kms:CreateKey", "kms:TagResource") if offer.tags else ("kms:CreateKey",)


def _authorise_creation(transition: Transition, replica: KeyRecord, offer: ReplicaOffer) -> None:
    """Checks that the IAM policies of ReplicateKey's caller allow creating a key in the replica's region.

    AWS runs this check in the replica's region. Keycluster runs it in the caller's region, because no other region has
    the caller's policies.
    """
    values: Values = {
        **values_of_new_replica(replica, bypasses_lockout_check=offer.bypasses_lockout_check),
        ("aws:RequestedRegion", ""): (shared_of(replica).region,),
    }
    for action in creation_actions(offer):
        authorise_on(transition.subject, action, "*", transition.context(values))


def update_primary_region(transition: Transition, body: UpdatePrimaryRegion) -> operations.UpdatePrimaryRegionResponse:
    """Applies UpdatePrimaryRegion: this key steps down in favour of a replica.

    That replica then accepts the role of primary or hands it back (`receive.py`).
    """
    key, region = transition.key(body.key), body.primary_region
    check_primary(transition, key)
    shared, arn = shared_of(key), transition.arn(key)
    if region == shared.region:
        return operations.UpdatePrimaryRegionResponse()
    _check_member(transition, key)
    if not shared.has_key_in(region):
        raise NotFoundException(f"{arn} has no replica in {region}.")
    check_link(transition.state, region, key.account)
    if waiting := _blocks_handover(shared, region):
        raise KMSInvalidStateException(f"{arn} is waiting for region {waiting} to acknowledge an earlier update.")
    call = ForeignCall(shared.region, transition.caller.principal, body.request_id)
    handovers = shared.config.handovers + 1
    demoted = with_config(key, transition.now, primary=region, handovers=handovers, handover=call, refusal=None)
    transition.put_key(with_shared(demoted, updating_until=ClusterTime(transition.now + UPDATING_NS)), replacing=key)
    return operations.UpdatePrimaryRegionResponse()


def _blocks_handover(shared: MultiRegion, successor: str) -> str:
    """Returns a region that isn't ready for UpdatePrimaryRegion to make `successor` the primary, or "" if none.

    Typically, that region hasn't yet acknowledged an earlier update of the multi-Region key, such as a new replica.
    """
    # The successor must not share the key with a region that the local roster doesn't count as a member.
    if {*shared.disputed} & {*shared.related_in(successor).members}:
        return successor
    for region in filter(shared.has_key_in, shared.others):
        # A forced promotion gave up on the regions in `lost`. They aren't waited for, but can't become the primary.
        if region in shared.config.lost:
            if region == successor:
                return region
        # The previous primary must know that this region took over. Otherwise it could make itself the primary again if
        # this region's key were deleted. And a region that doesn't know of the successor's replica would ignore the
        # successor's messages.
        elif region == shared.predecessor or successor not in shared.related_in(region).members:
            return region
        # The region hasn't yet confirmed that it created its replica.
        elif shared.roster is not None and shared.roster.entry(region).stage is Stage.OFFERED:
            return region  # Its report is from an earlier key.
    return ""


def unlinked_members(transition: Transition, key: KeyRecord) -> tuple[str, ...]:
    """Returns the regions that hold a copy of this multi-Region key, but to which this region can't replicate.

    Replication needs a link to the region that allows the key's account. Regions are left out if they were marked as
    lost when an operator forced a replica to become the primary.
    """
    shared = shared_of(key)

    def is_linked(region: str) -> bool:
        link = load_link(transition.state, region)
        return link is not None and link.carries(key.account)

    return tuple(region for region in shared.others if region not in shared.config.lost and not is_linked(region))


def promote_replica(transition: Transition, body: PromoteReplica) -> admin.PromoteReplicaResponse:
    """Forces this region's replica key to become the primary, for use when the primary's region is lost. Idempotent."""
    key = _multi_region_key(transition, body.key_id)
    check_not_closed(transition.state, key.account)
    promoted = upgraded(key, transition.region)
    shared, arn = shared_of(promoted), transition.arn(key)
    config = shared.config
    if not shared.is_complete:
        raise KMSInvalidStateException(f"{arn} is {KeyState.CREATING.lower()}: it lacks some of the key material.")
    if not shared.is_primary:
        is_member = shared.region in config.members  # A dropped replica continues alone.
        members = config.members if is_member else (shared.region,)
        lost = tuple(one for one in members if one != shared.region and one in (config.primary, *config.lost))
        fields = {"primary": shared.region, "promotions": config.promotions + 1, "handover": None, "refusal": None}
        promoted = with_config(promoted, transition.now, members=members, lost=lost, **fields)
        promoted = with_own_materials(promoted, transition.now)
    if shared.roster is not None:
        may_configure = not is_restoring(transition.state, key.account)
        promoted = with_listed_members(without_foreign(promoted), transition.now, may_configure=may_configure)
        if may_configure:  # A primary too may wait for material, or for regions, that will never come.
            lost = shared_of(promoted).config.lost if shared.is_member else shared_of(promoted).others
            promoted = with_own_materials(with_config(promoted, transition.now, lost=lost), transition.now)
    transition.put_key(promoted, replacing=key)
    return admin.PromoteReplicaResponse(
        key_id=arn,
        lost_regions=shared_of(promoted).config.lost,
        unlinked_regions=unlinked_members(transition, promoted),
    )


def drop_replica(transition: Transition, body: DropReplica, *, drop_id: int = 0) -> admin.DropReplicaResponse:
    """Drops a region from a multi-Region key, so that the region gets no more key material.

    Normally the command must run in the primary's region. To repeat a removal that a restore from a backup has undone,
    pass the original removal's id as `drop_id`.
    """
    key, region = _multi_region_key(transition, body.key_id), body.replica_region
    dropped = upgraded(key, transition.region)
    shared = shared_of(dropped)
    # After a restore, any copy of the key may remove any other region, because the backup may be out of date about both
    # the key's regions and its primary.
    if may_lack_admissions(transition.state) and region != shared.region:
        if not STORED_REGION_NAME.fullmatch(region):
            raise NotFoundException(f"{transition.arn(key)} has no replica in {region}.")
    # Any copy may also remove a non-member that has reported a copy (stray), or that another member shares the key with
    # (disputed). All other removals are up to the primary.
    elif not shared.is_stray(region) and region not in shared.disputed:
        if not (shared.is_primary and shared.is_outranked):  # Dropping the member that is ahead ends that.
            check_primary(transition, key)
        if region not in shared.others:
            raise NotFoundException(f"{transition.arn(key)} has no replica in {region}.")
    if shared.roster is None:
        transition.put_key(version_3.without_member(key, region, transition.now), replacing=key)
        return admin.DropReplicaResponse(key_id=transition.arn(key))
    if region in shared.disputed:  # A member of version 3 has no roster, so its report has recorded no dispute.
        dropped = with_disputes(dropped, (region,))
    if key.state is KeyState.PENDING_REPLICA_DELETION and not _may_start_deletion(transition):
        dropped = with_shared(dropped, holds_deletion=True)
    drop_id = drop_id or max(transition.now, shared.roster.entry(region).dropped + 1)
    transition.put_key(membership.with_entry(without_foreign(dropped), region, dropped=drop_id), replacing=key)
    return admin.DropReplicaResponse(key_id=transition.arn(key), drop_id=str(drop_id))


def _may_start_deletion(transition: Transition) -> bool:
    """Whether an operator's removal of a key's last replica may start the waiting period for deleting the primary.

    A primary in PendingReplicaDeletion normally starts that period once it has no replicas. Removing a replica needs no
    approval, so an operator could use it to destroy a key's last copy. The result is False if, for example, the
    region requires M-of-N approval or the operator's access key is restricted (docs/internals/decisions/custody.md,
    rule C1).
    """
    if transition.version < features.CUSTODY.since:
        return True
    is_scoped = transition.access_key is not None and bool(transition.access_key.scope)
    # `held_before` means that a restore awaits confirmation. The removal may then be a repeat of one that wasn't
    # allowed to start the deletion.
    return not (is_scoped or transition.region.held_before or load_quorum(transition.state).threshold)


def readmit_replica(transition: Transition, body: ReadmitReplica) -> admin.ReadmitReplicaResponse:
    """Resumes sharing a multi-Region key with a removed region that still has its copy. Idempotent.

    The command works on a replica as well as on the primary, because the region to readmit may be the one that holds
    the primary.
    """
    key = _multi_region_key(transition, body.key_id)
    check_not_restoring(transition.state, key)
    link = check_link(transition.state, body.replica_region, key.account)
    admitted = upgraded(key, transition.region)
    shared, entry = shared_of(admitted), roster_of(admitted).entry(link.region)
    _check_namesake(link, entry, body.region_id)
    members = (one for one in shared.related if shared.shares_with(one.region, one.region_id))
    # A member that has missed the admission needs one at first hand, and may have no link to that region itself.
    is_doubted = any(link.region not in one.members for one in members)
    if link.peer is not None and (is_doubted or not entry.admits(link.peer.region_id)):
        admitted = _admit(transition, admitted, link, Stage.JOINED)
    transition.put_key(admitted, replacing=key)
    return admin.ReadmitReplicaResponse(key_id=transition.arn(key))


def accept_single_copy(transition: Transition, body: AcceptSingleCopy) -> admin.AcceptSingleCopyResponse:
    """Dismisses the warning that a multi-Region key no longer has a copy in any other region.

    Idempotent. The warning returns if the key gains another copy and loses that one too.
    """
    key = _multi_region_key(transition, body.key_id)
    transition.put_key(with_shared(key, lost_copy=""), replacing=key)
    return admin.AcceptSingleCopyResponse(key_id=transition.arn(key))


def _check_namesake(link: LinkRecord, entry: Admission, named: str) -> None:
    """Raises ConflictException if `link` leads to a region with the right name but the wrong unique id.

    That can happen if a region was rebuilt under its old name. `named` is the id that the operator gave with
    `--region-id`. If it is empty, the expected id is the one that the multi-Region key has recorded in `entry`.
    """
    linked = "" if link.peer is None else link.peer.region_id
    if named and named != linked:
        raise ConflictException(f"The link to {link.region} leads to the region with the id {linked}.")
    if not named and not entry.is_for(linked):
        raise ConflictException(
            f"The key's latest member named {link.region} has the region id {entry.region_id}, but the link leads to "
            f"another region of that name. Link the right one. Or, to give the linked one all key material in the "
            f"other's place, add `--region-id {linked}`."
        )


def _multi_region_key(transition: Transition, key_id: KeyId) -> KeyRecord:
    key = load_key(transition.state, key_id)
    if key is None or key.multi_region is None:
        raise NotFoundException(f"This region has no multi-Region key {key_id}.")
    return key


HANDLERS: Final[Handlers] = {
    ReplicateKey: replicate_key,
    UpdatePrimaryRegion: update_primary_region,
    PromoteReplica: promote_replica,
    DropReplica: drop_replica,
    ReadmitReplica: readmit_replica,
    AcceptSingleCopy: accept_single_copy,
}
