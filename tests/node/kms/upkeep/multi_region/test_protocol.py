"""The protocol of multi-Region keys over three state machines, with lost, repeated and reordered messages."""

import copy
import json
import random

import pytest
from msgspec.structs import replace

from keycluster.cluster.schema.iam.inline_policies import PutRolePolicy
from keycluster.cluster.schema.keys.lifecycle import DisableKey, EnableKey, ScheduleKeyDeletion
from keycluster.cluster.schema.keys.policies import PutKeyPolicy
from keycluster.cluster.schema.keys.records import Drop, DueKind, KeyState, Provenance, due_prefix
from keycluster.cluster.schema.keys.rotation import EnableKeyRotation, RotateKeyAutomatically
from keycluster.cluster.schema.multi_region.links import LinkState, link_row
from keycluster.cluster.schema.multi_region.records import material_ids
from keycluster.cluster.schema.multi_region.replicas import DropReplica, PromoteReplica
from keycluster.cluster.schema.records import Table
from keycluster.cluster.schema.region.quotas import SetAccountQuota
from keycluster.cluster.wire.operations import ScheduleKeyDeletionResponse
from tests.support.cluster.related_regions import (
    KEY,
    REGIONS,
    A,
    B,
    C,
    RelatedRegions,
    hand_over,
    replicate,
    with_replicas,
)
from tests.support.context_on_memory import ACCOUNT
from tests.support.full import FULL
from tests.support.key_machine import backing_key

DAY_S = 86_400
ROOT = {"AWS": f"arn:aws:iam::{ACCOUNT}:root"}


def policy(*statements):
    return json.dumps({"Version": "2012-10-17", "Statement": [{"Resource": "*", **one} for one in statements]})


def random_step(regions, rng, in_flight, *, is_forced):
    name, other = rng.sample(REGIONS, 2)
    name = rng.choice([name, *regions.primaries()])
    choice = rng.random()
    if choice < 0.3 and regions.queued():
        in_flight.append(regions.request(*rng.choice(regions.queued())))
    elif choice < 0.75 and in_flight:
        place = rng.randrange(len(in_flight)) if rng.random() < 0.3 else -1
        sent = in_flight[place] if rng.random() < 0.3 else in_flight.pop(place)
        if rng.random() < 0.9 and (response := regions.deliver(sent)):
            in_flight.append(response)
    elif choice < 0.78:
        regions.settle(without=other)
    elif choice < 0.8 and name not in regions.primaries() and not is_forced:
        regions[name].apply(ScheduleKeyDeletion(KEY, 7))
        regions.delete(name)
    else:
        bodies = [replicate(other), hand_over(other), regions.rotation()] * 3
        bodies += [DisableKey(KEY), EnableKey(KEY), EnableKey(KEY)]
        regions[name].apply(rng.choice(bodies + [PromoteReplica(KEY)] * (3 if is_forced else 0)))
    for machine in regions.values():
        machine.pass_time(rng.choice([0, 1, 30]))


@pytest.mark.slow
@pytest.mark.parametrize("first_seed", range(0, 1_000 if FULL else 20, 20))
@pytest.mark.parametrize("is_forced", [False, True], ids=["unforced", "with forced promotions"])
@pytest.mark.parametrize("versions", [(3, 3, 3), (4, 4, 4)], ids=["version 3", "version 4"])
def test_regions_converge_and_lose_no_material(first_seed, is_forced, versions):
    """Without force there is never a second primary, and every usable key has all material that was ever current."""
    for seed in range(first_seed, first_seed + 20):
        regions = with_replicas(*((B, C) if is_forced else ()), versions=versions)
        rng, in_flight, used = random.Random(seed), [], set()
        for _ in range(250):
            random_step(regions, rng, in_flight, is_forced=is_forced)
            usable = [key for name in REGIONS if (key := regions.key(name)) and key.multi_region.is_complete]
            used |= {key.current.id for key in usable}
            if not is_forced:
                assert len(regions.primaries()) <= 1, seed
                assert all(used <= set(material_ids(key)) for key in usable), seed
        regions.settle()
        [primary] = regions.primaries()
        config = regions.config(primary)
        assert (config.pending, config.lost) == (b"", ()), seed
        assert config.members == tuple(name for name in REGIONS if regions.key(name)), seed
        for name in config.members:
            key = regions.key(name)
            assert (regions.config(name), key.current.id) == (config, config.current), seed
            assert used <= set(material_ids(key)), seed
            assert regions.state(name) not in (KeyState.CREATING, KeyState.UPDATING), seed


def test_rotation_waits_for_every_replica_until_it_is_dropped():
    regions = with_replicas(B, C)
    first = regions.key(A).current.id
    regions.run(A, regions.rotation(), without=C)
    assert [regions.key(name).current.id for name in REGIONS] == [first] * 3
    assert regions[A].code(regions.rotation()) == "ConflictException"
    regions.run(A, DropReplica(KEY, C), without=C)
    assert regions.key(A).current.id == regions.key(B).current.id != first
    assert regions.exchange(C, A).materials == ()
    regions.settle()
    assert material_ids(regions.key(C)) == (first,)
    regions.run(A, replicate(C))
    assert regions.key(C).current.id == regions.key(A).current.id


def test_only_the_primary_rotates_automatically():
    regions = with_replicas(B)
    regions.run(A, EnableKeyRotation(KEY, 90))
    assert regions.key(B).rotation_next == regions.key(A).rotation_next
    regions.run(A, hand_over(B))
    due = [bool(regions[name].state.scan(Table.DUE, prefix=due_prefix(DueKind.ROTATION), limit=1)) for name in (A, B)]
    assert due == [False, True]
    body = RotateKeyAutomatically(KEY, regions.key(A).current.id, backing_key(1_000))
    for name, code in ((A, "KMSInvalidStateException"), (B, None)):
        regions[name].pass_time(90 * DAY_S)
        assert regions[name].apply(body, caller=regions[name].region_speaks).error_code == code
    assert regions.key(B).current.id == body.replaces
    regions.settle()
    assert regions.key(A).current.id == regions.key(B).current.id == body.backing.id


def test_a_replica_is_creating_until_the_last_page_of_its_history():
    regions = RelatedRegions(page=2)
    for _ in range(4):
        regions[A].ok(regions.rotation())
    regions[A].ok(replicate(B))
    assert regions.exchange(A, B).material_ids == ()
    for _ in range(3):
        assert regions.state(B) is KeyState.CREATING
        regions.exchange(B, A)
    assert (regions.state(B), len(regions.key(B).backing_keys)) == (KeyState.ENABLED, 5)


def test_late_messages_do_not_bring_back_a_deleted_replica():
    regions = RelatedRegions()
    regions[A].ok(replicate(B))
    offer = regions.request(A, B)
    regions.exchange(A, B)
    materials = regions.deliver(regions.request(B, A))
    regions.run(B, ScheduleKeyDeletion(KEY, 7))
    assert regions.delete(B)
    regions.settle()
    assert regions.config(A).members == (A,)
    regions.deliver(offer)
    regions.deliver(materials)
    assert material_ids(regions.key(B)) == ()
    regions.settle()
    assert regions.key(B) is None


def test_a_primary_waits_for_its_replicas_deletion():
    regions = with_replicas(B)
    response = regions[A].ok(ScheduleKeyDeletion(KEY, 9), ScheduleKeyDeletionResponse)
    assert (response.key_state, response.deletion_date) == ("PendingReplicaDeletion", None)
    regions.run(B, ScheduleKeyDeletion(KEY, 7))
    assert not regions.delete(A)
    assert regions.delete(B)
    regions.settle()
    assert regions.key(A).deletion_at == regions[A].time + 9 * DAY_S * 10**9
    assert regions.delete(A)
    for table in (Table.KEY_UPDATES, Table.UPDATE_QUEUES, Table.RELATED_KEYS):
        assert [regions[name].state.scan(table, limit=1) for name in (A, B)] == [[], []]


def test_updating_ends_while_the_new_primary_is_unreachable():
    regions = with_replicas(B)
    regions[A].ok(hand_over(B))
    assert regions[A].refusal(DisableKey(KEY))[1].endswith("is updating.")
    regions[A].pass_time(60)
    regions[A].ok(DisableKey(KEY))
    assert regions.primaries() == []
    regions.settle()
    assert regions.primaries() == [B]


def test_an_old_primary_is_not_deleted_while_it_may_get_the_role_back():
    regions = with_replicas(B)
    regions[B].ok(DisableKey(KEY))
    regions[A].ok(hand_over(B))
    regions[A].pass_time(60)
    regions[A].ok(ScheduleKeyDeletion(KEY, 7))
    assert not regions.delete(A)
    regions.settle()
    assert (regions.primaries(), regions.state(A)) == ([A], KeyState.PENDING_REPLICA_DELETION)


def test_the_primary_moves_only_to_a_region_that_all_replicas_know():
    regions = with_replicas(C)
    regions.run(A, replicate(B), without=C)
    assert f"waiting for region {C}" in regions[A].refusal(hand_over(B))[1]
    regions.settle()
    regions.run(A, hand_over(B), without=C)
    assert regions.primaries() == [B]


def take_id(regions, **fields):
    regions[B].create_key(key_id=KEY, lineage=b"x" * 16, **fields)


REFUSED_REPLICAS = {
    "id of the same account": (take_id, {}, "AlreadyExistsException"),
    "id of another account": (lambda regions: take_id(regions, caller=regions[B].other), {}, "AlreadyExistsException"),
    "link for another account": (lambda regions: regions.change_link(B, A, accounts=()), {}, "AccessDeniedException"),
    "role without permission": (
        lambda regions: regions[B].create_role(f"replicas-from-{A}"),
        {},
        "AccessDeniedException",
    ),
    "quota": (
        lambda regions: regions[B].ok(SetAccountQuota(ACCOUNT, 0, None, None)),
        {},
        "LimitExceededException",
    ),
    "lockout": (
        lambda _: None,
        {"policy": policy({"Effect": "Allow", "Principal": ROOT, "Action": "kms:Decrypt"})},
        "MalformedPolicyDocumentException",
    ),
}


@pytest.mark.parametrize("case", REFUSED_REPLICAS)
def test_a_region_that_refuses_a_replica_gets_no_material(case):
    prepare, fields, code = REFUSED_REPLICAS[case]
    regions = RelatedRegions()
    prepare(regions)
    before = regions.key(B)
    regions[A].ok(replicate(B, **fields))
    offer = regions.request(A, B).message
    regions.exchange(A, B)
    assert (regions.config(A).members, regions.config(A).refusal.code) == ((A,), code)
    assert regions.key(B) == before
    pull = replace(offer, material_ids=(), report=replace(offer.report, offer=None))
    assert regions.deliver(type(regions.request(B, A))(B, A, pull, 0)).message.materials == ()


def test_the_accounts_role_decides_about_replicas_and_primaries():
    regions, role = RelatedRegions(), f"replicas-from-{A}"
    regions[B].create_role(role)
    only_replicas = {"StringEquals": {"kms:MultiRegionKeyType": "REPLICA"}, "Bool": {"kms:MultiRegion": "true"}}
    regions[B].ok(
        PutRolePolicy(role, "p", policy({"Effect": "Allow", "Action": "kms:CreateKey", "Condition": only_replicas}))
    )
    regions.run(A, replicate(B, tags=(("a", "b"),)))
    assert "kms:TagResource" in regions.config(A).refusal.message
    regions.run(A, replicate(B))
    regions.run(A, hand_over(B))
    assert (regions.primaries(), regions.config(A).refusal.code) == ([A], "AccessDeniedException")


@pytest.mark.parametrize(
    ("condition", "body"),
    [("kms:ReplicaRegion", replicate(C)), ("kms:PrimaryRegion", hand_over(B))],
    ids=["replica", "primary"],
)
def test_a_key_policy_limits_the_regions(condition, body):
    regions = with_replicas(B)
    allow = {"Effect": "Allow", "Principal": ROOT, "Action": "kms:*"}
    for denied, code in ((REGIONS[1:], "AccessDeniedException"), (["elsewhere"], None)):
        deny = allow | {"Effect": "Deny", "Condition": {"StringEquals": {condition: denied}}}
        regions[A].ok(PutKeyPolicy(KEY, policy(allow, deny)))
        assert regions[A].apply(body).error_code == code


@pytest.mark.parametrize("reason", ["Disabled", f"isn't linked to {C}"])
def test_an_unfit_replica_hands_the_role_back(reason):
    regions = with_replicas(B, C)
    if reason == "Disabled":
        regions[B].ok(DisableKey(KEY))
    else:
        regions[B].state.delete(Table.LINKS, link_row(C))
    regions.run(A, hand_over(B))
    assert (regions.primaries(), regions.state(A)) == ([A], KeyState.ENABLED)
    assert reason in regions.config(A).refusal.message


def test_a_restored_primary_fetches_a_forgotten_replica_and_its_own_demotion():
    regions = RelatedRegions()
    backup = copy.deepcopy(regions[A].state)
    regions.run(A, replicate(B))
    regions.run(A, hand_over(B))
    regions.run(B, regions.rotation())
    regions[A].state = backup
    regions.change_link(A, B, state=LinkState.SYNCING, is_restoring=True)
    for body in (regions.rotation(), replicate(C), EnableKeyRotation(KEY, 90)):
        assert "may be out of date" in regions[A].refusal(body)[1]
    regions.catch_up(A, B)
    assert (regions.primaries(), regions.key(A).current.id) == ([B], regions.key(B).current.id)


@pytest.mark.parametrize(
    "fields",
    [
        {"members": (B,)},
        {"revision": 2**63},
        {"rotation_next": 1},
        {"current": b"x"},
        {"lost": ("x",)},
        {"provenance": (Provenance(bytes(16), ()),) * 3},
        {"provenance": (Provenance(bytes(16), (Drop("No name", 1),)),)},
    ],
    ids=str,
)
def test_a_malformed_report_changes_nothing(fields):
    regions = with_replicas(B)
    before, sent = regions.key(B), regions.request(A, B)
    report = replace(sent.message.report, config=replace(sent.message.report.config, handovers=5, **fields))
    response = regions.deliver(type(sent)(A, B, replace(sent.message, report=report), 0))
    assert (response.message.refusal.code, regions.key(B)) == ("ValidationException", before)


def test_a_restored_replica_is_heard_although_fast_clocks_dated_its_last_report():
    regions = with_replicas(B)
    backup = regions[B].rows()
    regions[B].pass_time(40 * DAY_S, running=False)
    regions.run(A, regions.rotation())
    regions[B].pass_time(-40 * DAY_S, running=False)
    before = regions.key(A).current.id
    regions.restore(B, backup)
    regions.confirm_links(B)
    regions.synchronise()
    regions.run(A, regions.rotation())
    assert regions.key(B).current.id == regions.key(A).current.id != before
