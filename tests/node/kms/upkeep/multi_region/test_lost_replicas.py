"""A lost replica is told from a deleted one, and a key that it leaves as a single copy is named."""

import pytest

from keycluster.cluster.schema.keys.lifecycle import CancelKeyDeletion, ScheduleKeyDeletion
from keycluster.cluster.schema.keys.records import KeyState
from keycluster.cluster.schema.multi_region.replicas import AcceptSingleCopy, DropReplica
from keycluster.cluster.versions import version_of
from keycluster.cluster.wire.admin import ListRelatedKeysRequest
from keycluster.node.kms.serving.handlers.multi_region.replicas import related_keys_page
from tests.support.cluster.related_regions import KEY, A, B, C, replicate, with_replicas

SCHEDULE = ScheduleKeyDeletion(KEY, 7)


@pytest.mark.parametrize("calls", [(), (SCHEDULE, CancelKeyDeletion(KEY))], ids=["kept", "cancelled"])
@pytest.mark.parametrize("version", [4, 5])
def test_a_rollback_starts_no_deletion(version, calls):
    regions = with_replicas(versions=(5, version, 5))
    snapshot = regions[B].rows()
    regions.run(A, replicate(B))
    regions.run(A, SCHEDULE)
    for body in calls:
        regions.run(B, body)
    regions.roll_back(B, snapshot)
    regions.synchronise()
    assert (regions.state(A), regions.causes(A)) == (KeyState.PENDING_REPLICA_DELETION, {"MISSING"})


@pytest.mark.parametrize(("primary", "replica"), [(5, 5), (4, 5), (3, 5), (5, 4), (5, 3)])
def test_a_deletion_is_believed_or_has_a_remedy(primary, replica):
    regions = with_replicas(B, versions=(primary, replica, 5))
    regions.run(A, SCHEDULE)
    regions[B].ok(SCHEDULE)
    assert bool(regions.queued()) == (replica == 5)
    regions.settle()
    assert version_of(regions.key(A)) <= primary
    assert regions.delete(B)
    regions.settle()
    if replica < 5:
        assert regions.causes(A) == {"MISSING"}
        regions.run(A, DropReplica(KEY, B))
    assert (regions.state(A), regions.causes(A)) == (KeyState.PENDING_DELETION, set())


def test_a_key_whose_last_replica_was_deleted_or_that_never_had_one_is_no_problem():
    assert with_replicas().causes(A) == set()
    regions = with_replicas(B, C)
    regions.run(A, DropReplica(KEY, B))
    assert regions.causes(A) == set()
    regions.run(C, SCHEDULE)
    assert regions.delete(C)
    regions.settle()
    assert (regions.config(A).members, regions.causes(A)) == ((A,), set())


def test_a_single_copy_is_named_until_it_has_a_replica_or_is_accepted():
    regions = with_replicas(B)
    regions.run(A, DropReplica(KEY, B))
    regions.run(A, replicate(B, description="refused"))
    regions.found(B)
    regions.link(A, B)
    regions.synchronise()
    assert regions.causes(A) == {"SINGLE_COPY"}
    request = ListRelatedKeysRequest(related_region=B, include_single_copies=True)
    assert [key.is_single_copy for key in related_keys_page(regions[A].state, request, None).keys] == [True]
    for body, causes in (
        (AcceptSingleCopy(KEY), set()),
        (replicate(B), set()),
        (DropReplica(KEY, B), {"SINGLE_COPY"}),
        (replicate(C), set()),
    ):
        regions.run(A, body)
        assert regions.causes(A) == causes


def test_version_4_records_no_lost_copy():
    regions = with_replicas(B, versions=(4, 5, 5))
    regions.run(A, DropReplica(KEY, B))
    assert (version_of(regions.key(A)), regions.causes(A)) == (4, set())
