"""Keeps the list of former places, and applies members' scrub reports and operators' attestations (rule A7)."""

from typing import Final

from msgspec.structs import replace

from keycluster.cluster import features
from keycluster.cluster.schema.key_stores.records import KeyStoreRecord
from keycluster.cluster.schema.records import StateWriter, Table, store
from keycluster.cluster.schema.region.archive import ArchiveRecord
from keycluster.cluster.schema.region.clock import applied_time
from keycluster.cluster.schema.region.copies import (
    ConfirmWipe,
    FormerPlaceRecord,
    IndexRecord,
    PlaceKind,
    ReportScrub,
    archive_name,
    is_in_use,
    key_store_name,
    load_former_place,
    scrubbed_index,
)
from keycluster.cluster.schema.region.members import MemberRecord, MemberState, load_member, load_members, member_row
from keycluster.cluster.schema.region.records import RegionRecord, region_version
from keycluster.cluster.state_machine.transition import Handlers, Transition, check_field
from keycluster.cluster.types import ClusterTime, LogIndex, NodeId
from keycluster.cluster.wire import admin
from keycluster.cluster.wire.errors import ConflictException, NotFoundException

BEFORE_TRACKING: Final = "history:before-version-8"


def report_scrub(transition: Transition, body: ReportScrub) -> None:
    check_field(0 < body.index < transition.index, "index")
    member = load_member(transition.state, body.node)
    if member is None or member.state is MemberState.REMOVED:
        raise NotFoundException(f"There is no node {body.node}")
    if body.index > scrubbed_index(transition.state, body.node):
        store(transition.state, Table.SCRUBS, member_row(body.node), IndexRecord(body.index))


def confirm_wipe(transition: Transition, body: ConfirmWipe) -> admin.ConfirmWipeResponse:
    """A repetition keeps the first attestation."""
    state, place = transition.state, load_former_place(transition.state, body.name)
    if place is None and load_member(state, NodeId(body.name)) is not None:
        raise ConflictException(f"Node {body.name} is a member of the region: remove it before you wipe it")
    if place is None:
        raise NotFoundException("The region has no former node, archive or key store with this name")
    if is_in_use(state, place):
        raise ConflictException("The region archives to this place")
    if place.wiped is None:
        _put(state, replace(place, wiped=transition.now, wiped_by=transition.caller.access_key_id))
    return admin.ConfirmWipeResponse()


def note_removed_node(state: StateWriter, member: MemberRecord) -> None:
    if _is_tracked(state):
        state.delete(Table.SCRUBS, member_row(member.node))
        _put(state, FormerPlaceRecord(member.node, PlaceKind.REMOVED_NODE, member.peer_address, applied_time(state)))


def note_replaced_nodes(transition: Transition) -> None:
    """Lists the members of a restored backup. The new region may use all ids again, so each name gets a suffix."""
    state, suffix = transition.state, f"@{transition.index}"
    if not _is_tracked(state):
        return
    for member in list(load_members(state)):
        place = load_former_place(state, member.node)
        if place is None:
            place = FormerPlaceRecord(member.node, PlaceKind.REPLACED_NODE, member.peer_address, transition.now)
        state.delete(Table.FORMER_PLACES, member.node.encode())
        _put(state, replace(place, name=member.node + suffix))


def note_lost_history(transition: Transition) -> None:
    """The writes that a restore or a rollback has lost may have admitted nodes, whose names the region can't know."""
    if _is_tracked(transition.state):
        name = f"history:{transition.index}"
        _put(transition.state, FormerPlaceRecord(name, PlaceKind.LOST_HISTORY, left=transition.now))


def note_former_archive(transition: Transition, archive: ArchiveRecord) -> None:
    """Replaces an earlier attestation for the same place, because the region has written there since."""
    if _is_tracked(transition.state):
        name = archive_name(transition.region, archive.place)
        _put(transition.state, FormerPlaceRecord(name, PlaceKind.ARCHIVE, archive.place, transition.now))


def note_changed_archive(transition: Transition, archive: ArchiveRecord) -> None:
    """The archive lacks what the region wrote. Its name may now lead to another server, while the old one has it."""
    if _is_tracked(transition.state):
        name = f"{archive_name(transition.region, archive.place)}@{transition.index}"
        _put(transition.state, FormerPlaceRecord(name, PlaceKind.CHANGED_ARCHIVE, left=transition.now))


def note_former_timeline(state: StateWriter, timeline: str, *, shared: LogIndex) -> None:
    if _is_tracked(state):
        store(state, Table.FORMER_TIMELINES, timeline.encode(), IndexRecord(shared))


def note_former_key_store(transition: Transition, known: KeyStoreRecord) -> None:
    if _is_tracked(transition.state):
        name = key_store_name(known.store_id)
        place = FormerPlaceRecord(name, PlaceKind.KEY_STORE, known.cluster_id, transition.now, known.account)
        _put(transition.state, place)


def register_older_places(state: StateWriter, region: RegionRecord) -> None:
    """Lists the places that the region left before version 8. Its state shows only the nodes among them."""
    for member in list(load_members(state)):
        if member.state is MemberState.REMOVED:
            _put(state, FormerPlaceRecord(member.node, PlaceKind.REMOVED_NODE, member.peer_address, ClusterTime(0)))
    if applied_time(state) != region.founded:  # A new region gets its version at once.
        _put(state, FormerPlaceRecord(BEFORE_TRACKING, PlaceKind.LOST_HISTORY))


def _is_tracked(state: StateWriter) -> bool:
    return region_version(state) >= features.ERASURE_EVIDENCE.since


def _put(state: StateWriter, place: FormerPlaceRecord) -> None:
    store(state, Table.FORMER_PLACES, place.name.encode(), place)


HANDLERS: Final[Handlers] = {ReportScrub: report_scrub, ConfirmWipe: confirm_wipe}
