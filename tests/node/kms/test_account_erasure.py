"""Suspensions and closures in complete nodes, with linked regions and custom key stores (decisions/accounts.md)."""

from contextlib import asynccontextmanager

import pytest
import trio

from keycluster import errors
from keycluster.cluster.schema.limits import DAY
from keycluster.cluster.schema.records import Table
from keycluster.cluster.schema.region.members import MemberRole
from keycluster.cluster.state_machine.region.copies import BEFORE_TRACKING
from keycluster.cluster.versions import FIRST, Versions
from keycluster.cluster.wire.hsm import Keys, ListKeys
from keycluster.node.kms import member as member_process
from keycluster.node.kms.serving.key_stores import deletions
from keycluster.node.kms.upkeep.identity.access_keys import AccessKeySecret
from keycluster.node.kms.upkeep.membership import version_raiser
from keycluster.node.kms.upkeep.multi_region.problems import problems_of
from keycluster.reports.impacts import NO_CHANGE, PERMANENT
from keycluster.reports.impacts.copies import abandon_key_store
from tests.support.node.hsm.cluster_in_process import hsm_cluster
from tests.support.node.kms.linked_regions import (
    EAST,
    NEW_KEY,
    WEST,
    backup_of,
    described,
    linked_regions,
    operator_of,
    replicated,
    rotated,
    running_region,
)
from tests.support.node.kms.region_in_process import ACCOUNT, client_of, region_in_process
from tests.support.node.kms.serving.key_stores.whole_nodes import create_store
from tests.support.virtual_time import current_environment
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


def view_of(region):
    return region.node("n0").member.consensus.view


def problems(region, key_id):
    return [one.cause.name for one in problems_of(view_of(region), region.stored("n0", key_id))]


async def erasure_when(operator, condition):
    with trio.fail_after(120):
        while not condition(erasure := (await operator.describe_account(account=ACCOUNT)).erasure):  # noqa: ASYNC110
            await trio.sleep(1)
    return erasure


async def erased(operator):
    """Lets the closure's waiting period pass. Returns the evidence."""
    current_environment().clock.jump_wall(8 * DAY)
    await trio.sleep(12)
    await operator.confirm_time()
    return await erasure_when(operator, lambda erasure: erasure.erased)


def copies(erasure):
    return {one.kind: one.text for one in erasure.remaining_copies}


async def test_a_primarys_account_closes_after_its_replicas(tmp_path):
    async with linked_regions(tmp_path) as regions, operator_of(regions[0]) as east, operator_of(regions[1]) as west:
        key_id = await replicated(east, west)
        late = (await east.create_key(multi_region=True)).key_metadata.key_id
        await west.close_account(account=ACCOUNT, pending_window_in_days=7)
        with pytest.raises(errors.ConflictException, match=f"1 in {WEST}"):
            await east.close_account(account=ACCOUNT, pending_window_in_days=7)
        await trio.sleep(10)
        assert EAST in copies(await erased(west))["related-keys"]
        await described(east, key_id, lambda key: not key.multi_region_configuration.replica_keys)
        assert problems(regions[0], key_id) == []  # The replica wasn't taken for lost.
        with pytest.raises(errors.KmsError, match=f"Region {WEST} refused.*closed"):
            await east.replicate_key(key_id=late, replica_region=WEST)
        await described(east, late, lambda key: not key.multi_region_configuration.replica_keys)
        assert not view_of(regions[1]).count(Table.KEYS)
        await east.close_account(account=ACCOUNT, pending_window_in_days=7)
        assert WEST not in copies(await erased(east))["related-keys"]


async def test_replication_continues_while_suspended_and_a_resumption_withdraws_the_announcement(tmp_path):
    async with linked_regions(tmp_path) as regions, operator_of(regions[0]) as east, operator_of(regions[1]) as west:
        key_id = await replicated(east, west)
        [related] = (await west.suspend_account(account=ACCOUNT)).related_keys
        assert (related.name, related.via, related.count) == (EAST, "primary", 1)
        await rotated(east, key_id)  # It completes only once the replica has the material.
        blob = (await east.encrypt(key_id=key_id, plaintext=b"x")).ciphertext_blob

        def is_announced():
            return regions[0].stored("n0", key_id).multi_region.related_in(WEST).is_pending_deletion

        await west.close_account(account=ACCOUNT)
        await regions[0].until(is_announced)
        with pytest.raises(errors.KmsError, match="closed"):
            await east.update_primary_region(key_id=key_id, primary_region=WEST)
        await west.resume_accounts(accounts=[ACCOUNT])
        await regions[0].until(lambda: not is_announced())
        assert (await west.decrypt(ciphertext_blob=blob)).plaintext == b"x"


async def test_a_closure_erases_a_primary_whose_own_deletion_is_held(tmp_path):
    """The account can't end the hold, because it is suspended."""
    async with linked_regions(tmp_path) as regions, operator_of(regions[0]) as east, operator_of(regions[1]) as west:
        key_id = await replicated(east, west)
        await east.schedule_key_deletion(key_id=key_id)
        daily = await east.create_scoped_access_key(account=ACCOUNT, scope="daily")
        secret = AccessKeySecret(daily.access_key_id, daily.secret_access_key)
        async with client_of(regions[0], "n0", secret) as dropper:
            await dropper.drop_replica(key_id=key_id, replica_region=WEST)
        assert "DELETION_HELD" in problems(regions[0], key_id)
        await east.close_account(account=ACCOUNT, pending_window_in_days=7)
        assert WEST in copies(await erased(east))["related-keys"]


async def test_a_closing_accounts_keys_get_no_advice_that_nobody_can_follow(tmp_path):
    async with linked_regions(tmp_path) as regions, operator_of(regions[0]) as east, operator_of(regions[1]) as west:
        key_id = await replicated(east, west)
        await east.drop_replica(key_id=key_id, replica_region=WEST)
        await trio.sleep(10)
        assert all(problems(region, key_id) for region in regions)
        for operator in (east, west):
            await operator.close_account(account=ACCOUNT)
        await trio.sleep(10)
        assert [problems(region, key_id) for region in regions] == [[], []]
        assert not (await east.list_related_keys(related_region=WEST, include_single_copies=True)).keys


@asynccontextmanager
async def key_in_store(folder):
    async with (
        hsm_cluster(folder / "hsm") as cluster,
        running_region(folder / EAST, EAST, nodes=2) as region,
        operator_of(region) as operator,
    ):
        store = await create_store(region, cluster)
        await operator.create_key(origin="AWS_CLOUDHSM", custom_key_store_id=store)
        yield cluster, region, operator, store


async def hsm_keys(cluster):
    found = []
    for member in cluster.members:
        async with cluster.officer.link(member) as link:
            found += (await link.ask(ListKeys(), Keys)).keys
    return found


@pytest.mark.parametrize("is_connected", [True, False])
async def test_an_erasure_deletes_the_material_in_hsms_and_then_the_store(tmp_path, is_connected):
    async with key_in_store(tmp_path) as (cluster, region, operator, store):
        if not is_connected:
            await operator.disconnect_custom_key_store(custom_key_store_id=store)
        assert await hsm_keys(cluster)
        await operator.close_account(account=ACCOUNT, pending_window_in_days=7)
        await erased(operator)
        assert "hsm-backups" in copies(await erasure_when(operator, lambda erasure: not erasure.key_stores_left))
        assert await hsm_keys(cluster) == []
        tables = (Table.KEY_STORES, Table.HSM_CLUSTERS, Table.STORE_KEYS, Table.HSM_DELETIONS)
        assert [view_of(region).count(table) for table in tables] == [0] * 4
        assert (await operator.describe_account(account=ACCOUNT)).bytes_used == 0
        await until(lambda: not region.node("n0").request_server.key_stores.statistics(), seconds_max=10)


@pytest.mark.parametrize("stops_first", [True, False])
async def test_a_former_customers_stopped_hsms_cause_no_alert_and_are_tried_again(tmp_path, monkeypatch, stops_first):
    """Nobody can disconnect an erased account's store. `KeyclusterHsmAway` counts the links."""
    monkeypatch.setattr(deletions, "RECONNECT_AFTER_S", 30.0)
    async with key_in_store(tmp_path) as (cluster, region, operator, store):
        await operator.close_account(account=ACCOUNT, pending_window_in_days=7)
        await cluster.stop(0)
        if stops_first:
            await cluster.stop(1)
            await trio.sleep(15)
        assert (await erased(operator)).key_stores_left == (store,)
        if not stops_first:
            await cluster.stop(1)
        await until(lambda: not region.node("n0").request_server.key_stores.statistics(), seconds_max=30, every=1)
        for place in (0, 1):
            await cluster.start(place)
        await erasure_when(operator, lambda erasure: not erasure.key_stores_left)
        assert await hsm_keys(cluster) == []


async def test_an_operator_gives_up_a_store_whose_hsms_are_gone_and_it_stays_in_the_evidence(tmp_path):
    async with key_in_store(tmp_path) as (cluster, region, operator, store):
        abandon = {"account": ACCOUNT, "custom_key_store_id": store}
        await operator.close_account(account=ACCOUNT, pending_window_in_days=7)
        with pytest.raises(errors.ConflictException, match="isn't erased"):
            await operator.abandon_key_store(**abandon)
        for place in (0, 1):
            await cluster.stop(place)
        assert store in copies(await erased(operator))["key-store"]
        with pytest.raises(errors.CustomKeyStoreNotFoundException):
            await operator.abandon_key_store(account=ACCOUNT, custom_key_store_id="cks-00000000000000000")
        for undo in (PERMANENT, NO_CHANGE):
            assert (await abandon_key_store(operator, ACCOUNT, store)).undo == undo
            await operator.abandon_key_store(**abandon)
        tables = (Table.KEY_STORES, Table.HSM_CLUSTERS, Table.HSM_DELETIONS)
        await until(lambda: not any(map(view_of(region).count, tables)), seconds_max=700, every=5)
        assert (await operator.describe_account(account=ACCOUNT)).bytes_used == 0

        for name in region.running:
            region.node(name).member.upkeep.make_due()
        erasure = await erasure_when(operator, lambda erasure: "node" not in copies(erasure))
        assert (store in copies(erasure)["former-key-store"], erasure.is_gone_from_region) == (True, False)
        await operator.confirm_wipe(name=f"key-store:{store}")
        assert (await operator.describe_account(account=ACCOUNT)).erasure.is_gone_from_region


async def test_a_store_that_its_owner_deleted_with_deletions_pending_is_in_the_evidence(tmp_path):
    async with key_in_store(tmp_path) as (cluster, region, operator, store):
        [key] = (await operator.list_keys()).keys
        await operator.schedule_key_deletion(key_id=key.key_id, pending_window_in_days=7)
        await operator.disconnect_custom_key_store(custom_key_store_id=store)
        current_environment().clock.jump_wall(8 * DAY)
        await trio.sleep(12)
        await operator.confirm_time()
        await until(lambda: not region.has("n0", key.key_id), seconds_max=30, every=1)
        await operator.delete_custom_key_store(custom_key_store_id=store)
        await operator.close_account(account=ACCOUNT, pending_window_in_days=7)
        assert {"former-key-store", "hsm-backups"} <= copies(await erased(operator)).keys()
        assert await hsm_keys(cluster)


async def test_a_region_from_version_7_lists_the_nodes_that_it_has_removed(tmp_path, monkeypatch):
    for module in (member_process, version_raiser):
        monkeypatch.setattr(module, "OLDEST_SERVED", 7)
    async with region_in_process(tmp_path) as region:
        region.versions = dict.fromkeys(("n0", "n1"), Versions(FIRST, 7))
        await region.found("n0")
        await region.join("n1", az="a", role=MemberRole.LEARNER)
        await region.all_serve(voters=1)
        await region.stop("n1")
        await region.remove("n1", at="n0")
        async with operator_of(region) as operator:
            await operator.create_key()
            await operator.close_account(account=ACCOUNT, pending_window_in_days=7)
            await erased(operator)
        region.versions = {}
        await region.restart_with_hold("n0", None)
        async with operator_of(region) as operator:
            erasure = await erasure_when(operator, lambda erasure: "node" not in copies(erasure))
            assert [one.name for one in erasure.remaining_copies if not one.is_outside] == [BEFORE_TRACKING, "n1"]


async def test_a_store_stays_in_the_evidence_if_a_restore_has_lost_one_of_its_keys(tmp_path):
    async with key_in_store(tmp_path) as (cluster, region, operator, store):
        backup = await backup_of(operator, tmp_path / "backup")
        await operator.create_key(origin="AWS_CLOUDHSM", custom_key_store_id=store)
        for name in list(region.running):
            await region.kill(name)
        await region.restore("m0", backup, NEW_KEY)
        async with client_of(region, "m0", NEW_KEY) as restored:
            await restored.confirm_restore(revocations_repeated=True)
            await restored.close_account(account=ACCOUNT, pending_window_in_days=7)
            await erased(restored)
            erasure = await erasure_when(restored, lambda erasure: not erasure.key_stores_left)
            assert await hsm_keys(cluster)
            assert store in copies(erasure)["former-key-store"]
