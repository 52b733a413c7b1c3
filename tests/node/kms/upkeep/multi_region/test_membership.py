"""Scenarios for the rules of membership, including forged reports and regions of version 3."""

import dataclasses

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from keycluster.cluster.schema.audit.journal import ChangeRecord
from keycluster.cluster.schema.command_parts import NO_BACKING_KEY
from keycluster.cluster.schema.keys.grants import CreateGrant, grants_of
from keycluster.cluster.schema.keys.imports import NEW_KEY_MATERIAL
from keycluster.cluster.schema.keys.lifecycle import CancelKeyDeletion, ScheduleKeyDeletion
from keycluster.cluster.schema.keys.records import KeyState
from keycluster.cluster.schema.keys.rotation import EnableKeyRotation
from keycluster.cluster.schema.multi_region.links import RemoveRegionLink
from keycluster.cluster.schema.multi_region.records import MEMBERS_MAX, material_ids, queue_update
from keycluster.cluster.schema.multi_region.replicas import (
    AcceptSingleCopy,
    DropReplica,
    PromoteReplica,
    ReadmitReplica,
)
from keycluster.cluster.schema.multi_region.reports import KeyEvent
from keycluster.cluster.schema.multi_region.roster import ENTRIES_MAX, Admission, Roster, Stage
from keycluster.cluster.schema.records import Table, decode_record, store
from keycluster.cluster.schema.region.clock import Tick
from keycluster.cluster.state_machine.multi_region.membership import with_entry
from keycluster.cluster.state_machine.multi_region.reports import counter_max
from keycluster.cluster.versions import version_of
from keycluster.cluster.wire.admin import ListRelatedKeysRequest
from keycluster.node.kms.serving.handlers.multi_region.replicas import related_keys_page
from keycluster.node.kms.upkeep.multi_region.problems import may_be_behind
from tests.support.cluster.related_regions import (
    KEY,
    REGIONS,
    A,
    B,
    C,
    hand_over,
    replicate,
    with_replicas,
)

FIRST, SECOND = b"1" * 16, b"2" * 16
SMALL = st.integers(0, 2)
ADMISSIONS = st.builds(
    Admission,
    st.just(A),
    SMALL,
    st.sampled_from(Stage),
    st.sampled_from(["", "x"]),
    st.sampled_from(REGIONS),
    SMALL,
    SMALL,
)


@given(ADMISSIONS, ADMISSIONS, ADMISSIONS)
def test_admissions_merge_in_any_order_and_any_number_of_times(one, two, three):
    assert one.merged(two) == two.merged(one) == one.merged(two).merged(one)
    assert one.merged(two).merged(three) == one.merged(two.merged(three))


def forged(regions, sender, receiver, roster, **config):
    """Returns the response to a request for all materials, with this roster."""
    sent = regions.request(sender, receiver)
    report = replace(sent.message.report, roster=roster, config=replace(sent.message.report.config, **config))
    message = replace(sent.message, material_ids=(), report=report)
    return regions.deliver(dataclasses.replace(sent, message=message)).message


@pytest.mark.parametrize(("version", "dropped"), [(4, 2**61), (4, 0), (3, 0)])
def test_a_dropped_region_cannot_readmit_itself_even_through_a_replica_that_missed_the_drop(version, dropped):
    regions = with_replicas(B, C, versions=(version, 4, 4))
    regions[A].ok(DropReplica(KEY, C))
    regions.upgrade(A)
    regions[A].ok(rotation := regions.rotation())
    roster = regions.key(C).multi_region.roster
    claim = roster.merged(replace(roster.entry(C), generation=2**61, dropped=dropped, overrides=dropped))
    forged(regions, C, B, claim, **({"revision": 2**61} if version == 3 else {}))
    regions.synchronise()
    if version == 3:  # The replica now seems to be ahead of the primary.
        assert "DISPUTED" in regions.causes(A)
        regions.run(A, DropReplica(KEY, C))
    assert forged(regions, C, A, claim).materials == forged(regions, C, B, claim).materials == ()
    assert [rotation.backing.id in material_ids(regions.key(name)) for name in REGIONS] == [True, True, False]


def test_a_replica_that_followed_a_dropped_region_returns_to_the_primary():
    regions = with_replicas(B, C)
    regions[A].ok(DropReplica(KEY, C))
    regions.run(C, PromoteReplica(KEY), without=A)
    assert regions.config(B).primary == C
    regions.run(A, rotation := regions.rotation())
    assert (regions.config(B).primary, regions.key(B).current.id) == (A, rotation.backing.id)
    assert [regions.causes(name) for name in REGIONS] == [set(), set(), {"DROPPED"}]
    regions.run(A, ReadmitReplica(KEY, C))
    assert (regions.primaries(), regions.key(C).current.id) == ([A], rotation.backing.id)


@pytest.mark.parametrize("versions", [(3, 3, 3), (3, 4, 3), (3, 4, 4)], ids=str)
def test_a_drop_by_version_3_holds_until_an_operator_readmits_the_region(versions):
    regions = with_replicas(B, C, versions=versions)
    regions[A].ok(RemoveRegionLink(C))
    regions[A].ok(DropReplica(KEY, C))
    regions[A].ok(rotation := regions.rotation())
    for name in REGIONS:
        regions.upgrade(name)
    regions.link(A, C)
    regions.exchange(B, A)  # It still lists the dropped region.
    regions.synchronise()
    claim = Roster((Admission(C, 2**61, Stage.JOINED, sponsor=A),))
    assert forged(regions, C, A, claim).materials == ()
    assert rotation.backing.id not in material_ids(regions.key(C))
    regions.settle()
    assert (regions.causes(A), regions.causes(C)) == ({"UNLISTED"}, {"DROPPED"})
    regions.run(A, ReadmitReplica(KEY, C))
    assert regions.key(C).current.id == rotation.backing.id
    assert not any(map(regions.causes, REGIONS))


def test_a_region_that_version_3_dropped_does_not_take_over_through_a_third():
    regions = with_replicas(B, C, versions=(3, 3, 3))
    regions[A].ok(DropReplica(KEY, C))
    regions[A].ok(rotation := regions.rotation())
    regions.run(C, PromoteReplica(KEY), without=A)
    for name in REGIONS:
        regions.upgrade(name)
    regions.synchronise()
    assert (regions.config(B).primary, regions.key(B).current.id) == (A, rotation.backing.id)
    assert rotation.backing.id not in material_ids(regions.key(C))


def test_readmitting_a_region_that_continued_alone_expels_nobody():
    regions = with_replicas(B, C)
    regions.run(A, DropReplica(KEY, B))
    for body in (PromoteReplica(KEY), DropReplica(KEY, A), DropReplica(KEY, C)):
        regions.run(B, body)
    assert not may_be_behind(regions[B].state, regions.key(B), SECOND)
    regions.run(A, ReadmitReplica(KEY, B))
    assert (regions.config(C).members, regions.causes(A)) == (REGIONS, {"DROPPED"})
    for name in (A, C):
        regions[B].ok(ReadmitReplica(KEY, name))
    regions.synchronise()
    regions.run(A, rotation := regions.rotation())
    assert {regions.key(name).current.id for name in REGIONS} == {rotation.backing.id}


def test_a_stolen_region_can_exhaust_neither_the_counters_nor_the_roster():
    regions = with_replicas(B)
    roster, most = regions.key(B).multi_region.roster, counter_max(4, regions[A].time)
    invented = (Admission(f"r{number}", dropped=1) for number in range(ENTRIES_MAX - 2))
    assert forged(regions, B, A, roster.merged(*invented)).refusal is None
    assert forged(regions, B, A, roster, primary=B, promotions=most + 1).refusal.code == "ValidationException"
    assert forged(regions, B, A, roster, primary=B, promotions=most).refusal is None
    for machine in regions.values():
        machine.pass_time(1)
    for body in (PromoteReplica(KEY), DropReplica(KEY, B), replicate(C), rotation := regions.rotation()):
        regions.run(A, body, without=B)
    assert regions.key(C).current.id == rotation.backing.id


def test_a_late_report_of_a_deleted_replica_does_not_qualify_its_successor_as_primary():
    regions = with_replicas(B)
    late = regions.request(B, A)
    regions.run(B, ScheduleKeyDeletion(KEY, 7))
    regions.delete(B)
    regions.settle()
    regions[A].ok(replicate(B))
    regions.deliver(late)
    assert f"waiting for region {B}" in regions[A].refusal(hand_over(B))[1]


@pytest.mark.parametrize("how", ["repeats the drop", "links again"])
def test_a_restored_primary_does_not_readmit_a_dropped_replica_that_it_has_forgotten(how):
    regions = with_replicas()
    backup = regions[A].rows()
    regions.run(A, replicate(B))
    regions[A].ok(DropReplica(KEY, B))
    regions.restore(A, backup)
    if how == "links again":
        regions.link(A, B)
    else:
        request = ListRelatedKeysRequest(related_region=B, include_unlisted=True)
        for key in related_keys_page(regions[A].state, request, None).keys:
            regions[A].ok(DropReplica(key.key_id, B))
    regions.confirm_links(A)
    regions.synchronise()
    regions.run(A, rotation := regions.rotation())
    assert regions.key(A).current.id == rotation.backing.id not in material_ids(regions.key(B))


def test_a_key_that_knows_of_its_drop_does_not_depose_a_primary_of_version_3():
    regions = with_replicas(B, versions=(3, 4, 4))
    regions.run(A, DropReplica(KEY, B))
    regions.run(A, rotation := regions.rotation())
    regions.run(B, PromoteReplica(KEY))
    regions.link(A, B)
    regions.synchronise()
    assert (regions.config(A).members, regions.key(A).current.id) == ((A,), rotation.backing.id)


def test_the_primary_names_a_replica_that_has_acknowledged_a_rotation_but_is_not_ready():
    regions = with_replicas(B)
    regions[A].ok(regions.rotation())
    regions.exchange(A, B)
    assert regions.causes(A) == {"NOT_READY"}


def test_a_drop_by_version_3_survives_a_concurrent_promotion():
    regions = with_replicas(B, C, versions=(3, 3, 3))
    regions.run(A, hand_over(B))
    for name in (A, C):
        regions[name].ok(PromoteReplica(KEY))
    regions[A].ok(DropReplica(KEY, B))
    for name in REGIONS:
        regions.upgrade(name)
    regions.run(A, rotation := regions.rotation())
    assert [rotation.backing.id in material_ids(regions.key(name)) for name in REGIONS] == [True, False, True]


@pytest.mark.parametrize("version", [3, 4])
def test_a_replica_audits_both_a_drop_and_a_rotation_that_one_response_brings(version):
    regions = with_replicas(B, C, versions=(version, 4, 4))
    regions[A].ok(DropReplica(KEY, B))
    regions[A].ok(regions.rotation())
    regions[C].state.tables.pop(Table.CHANGES)
    regions.exchange(C, A)
    regions.settle()
    changes = (decode_record(row, ChangeRecord) for row in regions[C].rows()[Table.CHANGES].values())
    events = [msgspec.msgpack.decode(change.response, type=KeyEvent) for change in changes]
    assert [(event.name, event.regions) for event in events[:2]] == [("DropReplica", (B,)), ("RotateKey", ())]


def test_invented_members_do_not_keep_a_drop_from_spreading():
    regions = with_replicas(B, C)
    for name in (A, C):
        invented = (Admission(f"{name}-{number}", 1, Stage.JOINED) for number in range(MEMBERS_MAX))
        forged(regions, B, name, regions.key(B).multi_region.roster.merged(*invented))
        assert len(regions.config(name).members) == MEMBERS_MAX
    regions.run(A, DropReplica(KEY, B), without=B)
    assert B not in regions.config(C).members


def test_an_offer_whose_roster_lacks_the_regions_is_refused():
    regions = with_replicas()
    regions[A].ok(replicate(B))
    assert (forged(regions, A, B, Roster(())).refusal.code, regions.key(B)) == ("ValidationException", None)


@pytest.mark.parametrize("is_accepted", [True, False])
def test_an_upgrade_keeps_or_reports_a_replica_that_version_3_has_requested_again(is_accepted):
    regions = with_replicas(B, C, versions=(3, 3, 4))
    regions.run(B, ScheduleKeyDeletion(KEY, 7))
    regions.delete(B)
    regions.settle()
    regions.run(A, replicate(B), without=C if is_accepted else B)
    for name in REGIONS:
        regions.upgrade(name)
    regions.synchronise(without=B)
    if is_accepted:  # The third region has only seen the removal, which may have been a drop.
        regions.synchronise()
        assert regions.causes(A) == {"UNLISTED"}
        regions.run(A, ReadmitReplica(KEY, B))
    regions.run(A, rotation := regions.rotation())
    assert regions.key(B).current.id == rotation.backing.id


def test_a_deletion_starts_once_the_last_replica_has_confirmed_what_a_third_region_reported():
    regions = with_replicas(B, C)
    for name in REGIONS:
        regions.run(name, ScheduleKeyDeletion(KEY, 7))
    regions.delete(B)
    regions.synchronise(without=A)
    regions.synchronise(without=B)
    regions.delete(C)
    regions.synchronise(without=B)
    assert regions.state(A) is KeyState.PENDING_REPLICA_DELETION
    regions.synchronise()
    assert regions.state(A) is KeyState.PENDING_DELETION


def test_a_dropped_region_does_not_return_through_a_replica_that_it_has_created():
    regions = with_replicas(B)
    regions.run(A, DropReplica(KEY, B))
    regions.run(A, rotation := regions.rotation())
    for body in (PromoteReplica(KEY), DropReplica(KEY, A), replicate(C), regions.rotation()):
        regions.run(B, body)
    regions.run(C, ReadmitReplica(KEY, A))
    regions.run(A, ReadmitReplica(KEY, C))
    assert "DISPUTED" in regions.causes(A)
    assert [rotation.backing.id in material_ids(regions.key(name)) for name in REGIONS] == [True, False, False]
    assert regions[A].code(hand_over(C)) == "KMSInvalidStateException"
    regions.run(A, DropReplica(KEY, B))
    assert [rotation.backing.id in material_ids(regions.key(name)) for name in REGIONS] == [True, False, True]


def disputing(primary):
    """Returns regions in which A has dropped B, while C lists B and shares its material with it."""
    regions = with_replicas(B)
    regions.run(A, DropReplica(KEY, B))
    for body in (PromoteReplica(KEY), DropReplica(KEY, A), replicate(C), regions.rotation()):
        regions.run(B, body)
    regions.run(C, ReadmitReplica(KEY, A))
    regions.run(A, ReadmitReplica(KEY, C))
    if primary == C:
        regions.run(C, PromoteReplica(KEY))
        regions.run(C, regions.rotation())
    return regions


def check_exposed_until_rotation(regions, primary):
    assert regions.key(A).current.id in material_ids(regions.key(B))
    assert regions.causes(A) == {"EXPOSED"}
    regions.run(primary, regions.rotation())
    assert regions.key(A).current.id not in material_ids(regions.key(B))
    assert regions.causes(A) == set()


@pytest.mark.parametrize(("primary", "dropper"), [(A, A), (C, A), (C, C)])
def test_dropping_a_disputed_region_asks_for_a_rotation(primary, dropper):
    regions = disputing(primary)
    regions.run(dropper, DropReplica(KEY, B))
    check_exposed_until_rotation(regions, primary)
    regions[primary].ok(regions.rotation())
    assert regions.causes(A) == regions.causes(C) == set()
    regions.settle()
    assert regions.causes(A) == regions.causes(C) == set()


@pytest.mark.parametrize("rotates_meanwhile", [False, True])
def test_material_that_arrives_after_the_drop_is_no_rotation(rotates_meanwhile):
    regions = disputing(C)
    for body in (RemoveRegionLink(B), RemoveRegionLink(C), DropReplica(KEY, B)):
        regions.run(A, body)
    if rotates_meanwhile:
        regions.run(C, rotation := regions.rotation())
        assert rotation.backing.id in material_ids(regions.key(B))
    regions.link(A, C)
    regions.synchronise()
    check_exposed_until_rotation(regions, C)


def test_the_warning_returns_if_a_promotion_undoes_the_rotation():
    regions = disputing(A)
    regions.run(A, DropReplica(KEY, B))
    backup = regions[C].rows()
    check_exposed_until_rotation(regions, A)
    regions.restore(C, backup)
    regions[C].ok(RemoveRegionLink(A))
    regions[C].ok(RemoveRegionLink(B))
    regions[C].ok(PromoteReplica(KEY))
    regions.link(A, C)
    regions.synchronise()
    check_exposed_until_rotation(regions, C)


def test_a_primary_that_is_outranked_by_an_unreachable_region_names_each_remedy():
    regions = disputing(C)
    queue_update(regions[A].state, C, regions.key(A), regions[A].time, 1)
    assert regions.causes(A) == {"DISPUTED"}
    regions.run(A, DropReplica(KEY, B), without=C)
    assert regions[A].code(regions.rotation()) == "KMSInvalidStateException"
    assert regions.causes(A) == {"OUTRANKED", "EXPOSED"}
    regions.run(A, DropReplica(KEY, C), without=C)
    regions[A].ok(AcceptSingleCopy(KEY))
    check_exposed_until_rotation(regions, A)


def test_a_drop_that_a_replica_has_yet_to_hear_of_is_no_dispute():
    regions = with_replicas(B, C)
    late = regions.request(C, A)
    regions.run(A, DropReplica(KEY, B), without=C)
    regions.deliver(late)
    assert regions.causes(A) == set()


def test_a_restored_primary_catches_up_once_a_forgotten_member_is_readmitted():
    regions = with_replicas(C, versions=(3, 3, 3))
    for name in REGIONS:
        regions.upgrade(name)
    regions.synchronise()
    backup = regions[A].rows()
    for body in (replicate(B), rotation := regions.rotation(), hand_over(C)):
        regions.run(A, body)
    regions.restore(A, backup)
    regions[A].ok(RemoveRegionLink(B))
    regions.confirm_links(A)
    regions.synchronise()
    assert "DISPUTED" in regions.causes(A)
    assert may_be_behind(regions[A].state, regions.key(A), rotation.backing.id)
    regions.run(C, ReadmitReplica(KEY, B))
    assert (regions.primaries(), regions.key(A).current.id) == ([C], rotation.backing.id)
    assert not any(map(regions.causes, REGIONS))


def test_a_replica_discards_material_if_it_lists_a_region_that_the_sender_does_not():
    regions = with_replicas(B, C)
    regions[A].ok(DropReplica(KEY, B))
    regions[A].ok(rotation := regions.rotation())
    response = regions.deliver(regions.request(C, A))
    planted = with_entry(regions.key(C), B, dropped=2**61, overrides=2**61)  # As through a fourth region.
    store(regions[C].state, Table.KEYS, KEY.encode(), planted)
    regions.deliver(response)
    assert [one.id for one in response.message.materials] == [rotation.backing.id]
    assert rotation.backing.id not in material_ids(regions.key(C))


@pytest.mark.parametrize("remembered", [(), (C,)], ids=str)
def test_readmitting_a_forgotten_replica_does_not_undo_the_configuration_that_a_restore_lost(remembered):
    regions = with_replicas(*remembered, versions=(3, 3, 3))
    for name in REGIONS:
        regions.upgrade(name)
    regions.synchronise()
    backup = regions[A].rows()
    for body in (replicate(B), rotation := regions.rotation(), EnableKeyRotation(KEY, 90)):
        regions.run(A, body)
    regions.restore(A, backup)
    regions.confirm_links(A)
    regions.synchronise()
    assert not remembered or "is out of date" in regions[A].refusal(regions.rotation())[1]
    regions.run(A, ReadmitReplica(KEY, B))
    keys = map(regions.key, (A, B, *remembered))
    assert {(key.current.id, key.rotation_period_days) for key in keys} == {(rotation.backing.id, 90)}
    regions.run(A, rotation := regions.rotation())
    assert regions.key(B).current.id == rotation.backing.id


def test_a_promotion_keeps_a_replica_that_the_promoted_region_never_heard_of():
    regions = with_replicas(B)
    regions.run(A, replicate(C), without=B)
    regions.run(B, PromoteReplica(KEY), without=A)
    regions.run(B, rotation := regions.rotation(), without=A)
    assert regions.key(C).current.id == rotation.backing.id


def test_a_promotion_that_undoes_a_rotation_is_reported():
    regions = with_replicas(B, C)
    regions[B].ok(PromoteReplica(KEY))
    regions[A].pass_time(1)
    regions.run(A, regions.rotation())
    assert regions.causes(B) == {"ROTATION_UNDONE"}
    regions.run(B, regions.rotation())
    assert regions.causes(B) == set()


def test_an_offer_does_not_change_a_replica_that_still_exists():
    regions = with_replicas(B, C)
    regions.run(A, DropReplica(KEY, B))
    regions.run(A, rotation := regions.rotation())
    regions[A].ok(replicate(B, description="new"))
    regions.exchange(A, C)
    assert regions.exchange(B, C).materials == regions.exchange(B, A).materials == ()
    regions.settle()
    assert "readmit-replica" in regions.config(A).refusal.message
    assert (regions.key(B).description, len(regions.key(B).backing_keys)) == ("", 1)
    regions.run(A, replicate(B))
    assert regions.key(B).current.id == rotation.backing.id


def test_a_dropped_replica_refuses_the_offer_of_a_primary_of_version_3():
    regions = with_replicas(B, C, versions=(4, 3, 4))
    for body in (DropReplica(KEY, C), hand_over(B)):
        regions.run(A, body)
    regions.run(B, replicate(C))
    assert regions.config(B).members == (A, B)
    assert f"Upgrade region {B}" in regions.config(B).refusal.message
    regions.run(B, rotation := regions.rotation())
    assert regions.key(B).current.id == rotation.backing.id not in material_ids(regions.key(C))
    regions.upgrade(B)
    regions.synchronise()
    regions.run(B, replicate(C))
    assert regions.key(C).current.id == rotation.backing.id


@pytest.mark.parametrize("description", ["", "other"])
def test_a_restored_primary_holds_its_offer_back_until_it_can_act_on_a_refusal(description):
    regions = with_replicas(B, C)
    regions.run(A, DropReplica(KEY, B))
    regions[A].ok(replicate(B, description=description))
    regions.restore(A, regions[A].rows())
    regions.confirm_links(A)
    regions.connect(A, B)
    regions.exchange(A, C)
    regions.settle()
    regions.synchronise()
    assert regions.key(B).multi_region.is_member == (B in regions.config(A).members) == (not description)


def test_a_new_replica_does_not_inherit_the_grants_of_a_deleted_one():
    regions = with_replicas(B)
    regions[B].ok(CreateGrant(KEY, regions[B].other.principal, None, ("Decrypt",), *[None] * 6, bytes(32)))
    regions[B].ok(ScheduleKeyDeletion(KEY, 7))
    regions.delete(B)
    regions.settle()
    regions.run(A, replicate(B))
    assert (regions.key(B), regions.config(A).refusal.code) == (None, "KMSInvalidStateException")
    regions[B].ok(Tick(), caller=regions[B].region_speaks)
    regions.run(A, replicate(B))
    assert (regions.state(B), grants_of(regions[B].state, KEY, limit=1)) == (KeyState.ENABLED, [])


def test_a_rebuilt_region_is_not_the_member_of_that_name():
    regions = with_replicas(B)
    regions.run(A, ScheduleKeyDeletion(KEY, 7))
    regions.found(B)
    regions.link(A, B)
    assert regions.request(A, B).message.report is None
    regions.synchronise()
    assert (regions.state(A), regions.causes(A)) == (KeyState.PENDING_REPLICA_DELETION, {"MISSING"})
    assert not regions.differs(A, B)
    regions.run(A, DropReplica(KEY, B))
    assert regions.state(A) is KeyState.PENDING_DELETION


def test_a_namesake_of_a_member_is_only_readmitted_by_its_region_id():
    regions = with_replicas(B, C)
    old, backup = regions[B].region.region_id, regions[B].rows()
    regions.run(A, DropReplica(KEY, B))
    regions.found(B)
    regions.link(A, B)
    regions.synchronise(without=C)
    regions.run(A, replicate(B))
    regions.run(A, rotation := regions.rotation())
    regions[B].state.tables = backup  # The old region is still running, and still linked to the third.
    code, message = regions[C].refusal(ReadmitReplica(KEY, B))
    assert (code, f"--region-id {old}" in message) == ("ConflictException", True)
    assert regions[C].code(ReadmitReplica(KEY, B, "0" * 32)) == "ConflictException"
    regions.synchronise()
    assert rotation.backing.id not in material_ids(regions.key(B))
    regions.run(C, ReadmitReplica(KEY, B, old))
    assert regions.key(C).multi_region.shares_with(B, old)


def test_a_report_that_replicas_are_deleted_does_not_start_the_primarys_deletion():
    regions = with_replicas(B, C)
    regions.run(A, ScheduleKeyDeletion(KEY, 7))
    roster = regions.key(B).multi_region.roster
    for name in (C, B):
        forged(regions, B, A, roster.merged(replace(roster.entry(name), stage=Stage.GONE)))
    assert (regions.config(A).members, regions.key(A).deletion_at) == ((A,), None)


def test_a_demotion_does_not_start_the_deletion_of_a_waiting_primary():
    regions = with_replicas(B)
    regions.run(A, ScheduleKeyDeletion(KEY, 7))
    regions.run(B, PromoteReplica(KEY))
    assert (regions.key(A).deletion_at, regions.causes(A)) == (None, {"DELETION_HELD"})
    regions.run(A, CancelKeyDeletion(KEY))
    regions.run(A, ScheduleKeyDeletion(KEY, 7))
    assert regions.delete(A)


@pytest.mark.parametrize("remedy", ["import", "drop"])
def test_foreign_imported_material_leaves_the_key_usable(remedy):
    regions = with_replicas(is_imported=True, backing=NO_BACKING_KEY)
    regions.import_material(A, FIRST)
    regions.run(A, replicate(B))
    regions.import_material(B, FIRST)
    regions[B].ok(PromoteReplica(KEY))
    regions.import_material(B, SECOND, NEW_KEY_MATERIAL)
    regions.run(B, regions.rotation())
    key = regions.key(A)
    assert (regions.state(A), key.current.id, regions.causes(A)) == (KeyState.ENABLED, FIRST, {"NOT_IMPORTED"})
    assert may_be_behind(regions[A].state, key, SECOND)
    if remedy == "import":
        assert regions.import_material(A, SECOND) is None
    else:
        for body in (PromoteReplica(KEY), DropReplica(KEY, B), AcceptSingleCopy(KEY)):
            regions.run(A, body)
    regions.synchronise()
    assert (regions.key(A).current.id, regions.causes(A)) == (SECOND if remedy == "import" else FIRST, set())


def test_keys_that_agree_need_no_exchange_and_are_not_behind():
    regions = with_replicas(B, C)
    regions.run(A, regions.rotation())
    assert not any(regions.differs(name, other) for name in REGIONS for other in REGIONS if name != other)
    assert not any(may_be_behind(regions[name].state, regions.key(name), SECOND) for name in REGIONS)
    regions[A].ok(regions.rotation())
    assert (regions.differs(A, B), regions.differs(B, A), regions.differs(B, C)) == (True, True, False)


def test_a_lost_offer_is_reported_by_the_primary_and_needs_no_further_exchange():
    regions = with_replicas(B)
    regions[A].ok(replicate(C))
    regions.run(B, PromoteReplica(KEY), without=C)
    regions.synchronise()
    assert (regions.key(C), regions.causes(B)) == (None, {"MISSING"})
    assert not any(regions.differs(name, C) for name in (A, B))
    regions.run(B, replicate(C))
    assert not any(map(regions.causes, REGIONS))


@pytest.mark.parametrize("versions", [(3, 4, 4), (4, 3, 4), (4, 4, 3), (3, 4, 3), (4, 3, 3)], ids=str)
def test_a_key_lives_its_whole_life_with_regions_of_version_3(versions):
    regions = with_replicas(B, C, versions=versions)
    for primary, successor in ((A, B), (B, C), (C, A)):
        regions.run(primary, rotation := regions.rotation())
        assert {regions.key(name).current.id for name in REGIONS} == {rotation.backing.id}
        regions.run(primary, hand_over(successor))
    assert tuple(version_of(regions.key(name)) for name in REGIONS) == versions
    regions.run(A, DropReplica(KEY, C))
    regions.run(A, rotation := regions.rotation())
    regions.synchronise()
    assert rotation.backing.id not in material_ids(regions.key(C))
    regions.run(A, replicate(C))
    assert regions.key(C).current.id == rotation.backing.id
    assert not any(map(regions.causes, REGIONS))
    for name in REGIONS:
        regions.run(name, ScheduleKeyDeletion(KEY, 7))
    for name in (C, B, A):
        assert regions.delete(name)
        regions.settle()


@pytest.mark.parametrize(
    ("entries", "code"),
    [
        ([Admission("No name")], "ValidationException"),
        ([Admission(C, region_id="x")], "ValidationException"),
        ([Admission(C, overrides=1)], "ValidationException"),
        ([Admission(C, 2**63)], "ValidationException"),
        ([Admission(f"r{number:03}") for number in range(ENTRIES_MAX + 1)], "ValidationException"),
    ],
)
def test_a_malformed_or_oversized_roster_changes_nothing(entries, code):
    regions = with_replicas(B)
    before = regions.key(A)
    assert (
        forged(regions, B, A, regions.key(B).multi_region.roster.merged(*entries)).refusal.code,
        regions.key(A),
    ) == (code, before)
