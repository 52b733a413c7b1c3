"""Diagnoses disagreements between a multi-Region key's copies that only an operator or the key's owner can resolve."""

from collections.abc import Iterator
from enum import Enum
from typing import NamedTuple

from keycluster.cluster.schema.keys.records import KeyRecord, KeyState
from keycluster.cluster.schema.multi_region.links import LinkState, load_link
from keycluster.cluster.schema.multi_region.records import bound_ids, is_restoring, load_update
from keycluster.cluster.schema.records import StateReader
from keycluster.cluster.state_machine.multi_region.exposure import exposed_to
from keycluster.cluster.state_machine.multi_region.settle import finishable_rotation, shared_of


class Cause(Enum):
    """The kinds of problem that a multi-Region key can have.

    Each enum value is a message that explains the problem and its remedy. Each enum name, in lower case, is used as a
    metric label.
    """

    DROPPED = (
        "{region} doesn't list this region, and sends it no new material. An operator there can run `keycluster key "
        "readmit-replica {here} --key KEY`. Or delete the key here, or make it independent with `keycluster key "
        "promote` and `key drop-replica`"
    )
    UNLISTED = (
        "{region} has a related key, but isn't listed here. Run `keycluster key readmit-replica {region} --key KEY` if "
        "it should get new material, or else `keycluster key drop-replica {region} --key KEY`"
    )
    DISPUTED = (
        "another region still shares the key with {region}, which may have been dropped. This key may be out of date "
        "until you run `keycluster key drop-replica {region} --key KEY` here, or `keycluster key readmit-replica "
        "{region} --key KEY` in a region that is linked to it"
    )
    OUTRANKED = (
        "{region} has newer settings that this key couldn't adopt, so the key can't be rotated or replicated until "
        "that region is reachable. If it is lost, run `keycluster key drop-replica {region} --key KEY`"
    )
    NO_PRIMARY = (
        "the primary in {region} is gone or dropped. Run `keycluster key promote` in one region, or delete a replica "
        "that is still being created"
    )
    MISSING = (
        "{region} has lost its replica, as after a restore, rollback or rebuild, or has deleted it without notice. Run "
        "`keycluster key replicate` again, or `keycluster key drop-replica {region} --key KEY`"
    )
    UNLINKED = (
        "no link to {region} lists the key's account, so new material can't pass. Link the regions, or run `keycluster "
        "key drop-replica {region} --key KEY`, after `keycluster key promote` if the primary is there"
    )
    NOT_IMPORTED = (
        "another region has imported material that isn't here. Import it too, if this is a symmetric encryption key. "
        "Or run `keycluster key promote` here, and drop the regions that have it"
    )
    BEHIND = (
        "the key lacks material that no linked region has sent. Link the region that has it, or run `keycluster key "
        "promote` to continue without it"
    )
    NOT_READY = (
        "a rotation waits until {region} has stored the new material. If this lasts, see `keycluster status` there: "
        "its archive or its link may be failing"
    )
    ROTATION_UNDONE = "after a change of primary, the key encrypts with material that isn't its newest. Rotate it"
    EXPOSED = (
        "another region went on sharing material with {region}, which is dropped, so {region} may have the current "
        "material. Rotate the key at its primary, once that knows of the drop"
    )
    ROTATION_STALLED = "a restore has interrupted a rotation. Run `keycluster key promote` to finish it"
    DELETION_HELD = (
        "the deletion waits, because another region has demoted the key or replicas were dropped. Cancel the "
        "deletion, and schedule it again if it is still wanted"
    )
    SINGLE_COPY = (
        "the key has lost its second copy, in {region}, so no other region can take over. Run `keycluster key "
        "replicate KEY REGION`, or `keycluster key accept-single-copy {region} --key KEY`. Both take --all"
    )


class Problem(NamedTuple):
    cause: Cause
    region: str = ""
    """The other region, if the problem concerns one."""

    def describe(self, here: str) -> str:
        return self.cause.value.format(region=self.region, here=here)


def problems_of(state: StateReader, key: KeyRecord) -> tuple[Problem, ...]:
    """Returns the disagreements between a multi-Region key and its copies in other regions.

    A disagreement is omitted if a queued update may still resolve it. Such cases are reported separately, as
    replication lag.
    """
    shared = shared_of(key)
    if _is_doomed(key) or is_restoring(state, key.account):
        return ()
    linked = [one for one in shared.known_regions if (link := load_link(state, one)) and link.carries(key.account)]
    queued = [one for one in linked if load_update(state, one, key.key_id)]
    found = [Problem(Cause.DELETION_HELD)] if shared.holds_deletion else []
    if not shared.is_member and shared.others:
        # A primary of version 3 may still list this region, and can't readmit it.
        region = min(
            shared.others,
            key=lambda one: (shared.region in shared.related_in(one).members, one != shared.config.primary),
        )
        return (*found, Problem(Cause.DROPPED, region))
    for region in shared.known_regions:
        cause = _disagreement(key, region, is_linked=region in linked) or _delay(key, region)
        if cause is not None and region not in queued:
            found.append(Problem(cause, region))
    disputed = [Problem(Cause.DISPUTED, region) for region in _disputed(key, linked, queued)]
    is_settled = not queued and not disputed  # A promotion is no remedy for material that a dispute withholds.
    if not disputed:  # Otherwise its remedy comes first.
        ahead = shared.outranked_by if shared.is_primary else ()
        found += [Problem(Cause.OUTRANKED, region) for region in ahead]
        found += [Problem(Cause.EXPOSED, region) for region in exposed_to(key)]
        if lost := lost_copy_of(key):
            found.append(Problem(Cause.SINGLE_COPY, lost))
    return (*found, *disputed, *map(Problem, _material_faults(key, is_settled=is_settled)))


def lost_copy_of(key: KeyRecord) -> str:
    """Returns the region to name in a warning that this multi-Region key has lost its last copy outside this region.

    Returns "" if the warning isn't needed, for example because the key is pending deletion or an operator has accepted
    having only one copy.
    """
    shared = shared_of(key)
    # While the lost region is still in `shared.others`, a separate warning covers it.
    return "" if shared.others or _is_doomed(key) else shared.lost_copy


def _is_doomed(key: KeyRecord) -> bool:
    return key.state is KeyState.PENDING_DELETION or shared_of(key).is_closing


def _disputed(key: KeyRecord, linked: list[str], queued: list[str]) -> list[str]:
    """Returns the regions that have this multi-Region key according to a linked region, but not to this region.

    Only the claims of the regions in `linked` count. Those in `queued` have yet to receive an update of the key, so
    their claims count only if the disagreement was already known.
    """
    shared = shared_of(key)
    if shared.roster is None:
        return []
    undecided = {one.region for one in shared.disputes if one.id == shared.roster.entry(one.region).dropped}
    listed: set[str] = set()
    for member in map(shared.related_in, linked):
        if shared.shares_with(member.region, member.region_id):
            # A peer in `queued` may just not have heard of a region's removal yet. So count only the regions whose
            # latest removal is already recorded as disputed.
            listed.update(undecided.intersection(member.members) if member.region in queued else member.members)
    return [region for region in shared.disputed if region in listed]


def _disagreement(key: KeyRecord, region: str, *, is_linked: bool) -> Cause | None:
    shared = shared_of(key)
    related = shared.related_in(region)
    # An existing key ignores an offer from a region that it has dropped, and may have rotated alone.
    ignores_offer = related.offer is not None and bool(related.region_id)
    if is_linked and (shared.is_stray(region) or ignores_offer):
        return Cause.UNLISTED
    if region == shared.config.primary and not shared.has_key_in(region):
        return Cause.NO_PRIMARY
    if region not in shared.others:
        return None
    if not shared.has_key_in(region):
        return Cause.MISSING if shared.is_primary else None
    if not is_linked:  # Replicas need no link to each other.
        return Cause.UNLINKED if shared.config.primary in (region, shared.region) else None
    return Cause.DROPPED if related.region_id and shared.region not in related.members else None


def _delay(key: KeyRecord, region: str) -> Cause | None:
    shared = shared_of(key)
    is_awaited = shared.is_primary and shared.has_key_in(region) and region not in shared.config.lost
    lacks_rotated = any(one.is_bound and one.id != shared.related_in(region).ready for one in key.held)
    return Cause.NOT_READY if is_awaited and lacks_rotated else None


def _material_faults(key: KeyRecord, *, is_settled: bool) -> Iterator[Cause]:
    if any(one.is_foreign for one in key.backing_keys):
        yield Cause.NOT_IMPORTED
    elif _lacks_material(key):
        if is_settled:
            yield Cause.BEHIND
    elif shared_of(key).is_primary and finishable_rotation(key):
        if is_settled:
            yield Cause.ROTATION_STALLED
    elif shared_of(key).is_primary and key.backing_keys and not any(one.is_bound for one in key.held):
        # Dates alone would mislead after wrong clocks, and the order of arrival alone after a late transfer.
        later = key.backing_keys[key.backing_keys.index(key.current) :]
        if any(one.is_bound and one.created > key.current.created for one in later):
            yield Cause.ROTATION_UNDONE


def _lacks_material(key: KeyRecord) -> bool:
    """Whether this region lacks a version of the key's material that the primary or another region has announced."""
    shared = shared_of(key)
    config = shared.config
    if config.current not in (b"", *bound_ids(key)) or (config.pending and not key.backing_key(config.pending)):
        return True
    return any(one.has_more and shared.has_key_in(one.region) for one in shared.related)


def may_be_behind(state: StateReader, key: KeyRecord, backing_key_id: bytes) -> bool:
    """Whether key material that is missing here, `backing_key_id`, may exist in another region's copy of the key.

    If so, Decrypt reports the key as unavailable instead of the ciphertext as invalid. The result is true only if there
    is evidence that this region is behind, such as an unfinished restore or a disagreement between the regions.
    """
    shared = key.multi_region
    if shared is None:
        return False
    if key.backing_key(backing_key_id) is not None or is_restoring(state, key.account) or _lacks_material(key):
        return True
    if shared.config.lost or (shared.others and not shared.is_member):
        return True
    for region in shared.known_regions:
        link = load_link(state, region)
        is_linked = link is not None and link.carries(key.account) and link.state is LinkState.ACTIVE
        if _disagreement(key, region, is_linked=is_linked) not in (None, Cause.MISSING):
            return True
    return False
