"""Complete nodes notice disagreements between related keys, and report them."""

import json
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest
import trio

from keycluster import errors
from keycluster.cluster.schema.limits import DAY
from keycluster.cluster.schema.multi_region import records
from keycluster.cluster.schema.multi_region.links import LinkState
from keycluster.node.kms.upkeep.identity.access_keys import AccessKeySecret
from keycluster.node.kms.upkeep.multi_region import comparison, monitor, receiver, replicator
from keycluster.node.kms.upkeep.multi_region.messages import KEYS_MAX, KeyMessage
from tests.support.cluster.related_regions import KEY, A, B, C, with_replicas
from tests.support.node.kms.linked_regions import (
    EAST,
    NEW_KEY,
    WEST,
    backup_of,
    described,
    link,
    linked_regions,
    operator_of,
    replicated,
    rotated,
    until_state,
)
from tests.support.node.kms.region_in_process import (
    ACCOUNT,
    UNTIL_S,
    client_of,
    endpoints_of,
    new_client,
    region_in_process,
)
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]
TENANT = "222222222222"
SHARED = json.dumps(
    {"Statement": [{"Effect": "Allow", "Principal": {"AWS": [ACCOUNT, TENANT]}, "Action": "kms:*", "Resource": "*"}]}
)


@pytest.fixture(autouse=True)
def small_pages(monkeypatch):
    monkeypatch.setattr(comparison, "COMPARED_MAX", 2)
    monkeypatch.setattr(monitor, "PAGE_KEYS", 2)


async def until_problems(region, expected):
    await until(lambda: region.node("n0").duties.key_problems.counts() == expected, seconds_max=UNTIL_S, every=0.02)


async def test_the_primary_names_the_replicas_that_a_restore_lost_until_they_are_replicated_again(tmp_path):
    async with (
        linked_regions(tmp_path) as regions,
        region_in_process(tmp_path, WEST) as copy,
        operator_of(regions[0]) as east,
    ):
        async with operator_of(regions[1]) as west:
            await replicated(east, west)
            backup = await backup_of(west, tmp_path / "backup")
            lost = sorted([await replicated(east, west) for _ in range(5)])
        await regions[1].stop("n0")
        await copy.restore("m0", backup, NEW_KEY)
        async with client_of(copy, "m0", NEW_KEY) as west:
            await west.confirm_restore(revocations_repeated=True)
            await west.confirm_region_link(peer_region=EAST)
            await until_state(copy, EAST, LinkState.ACTIVE)
            await until_problems(regions[0], {("missing", WEST): 5})
            [warning] = [one for one in (await east.node_status()).warnings if "mrk-" in one]
            assert warning.startswith(f"{', '.join(lost[:3])} and 2 more")
            assert "`keycluster key replicate` again" in warning
            assert [
                key.key_id for key in (await east.list_related_keys(related_region=WEST)).keys if key.problem
            ] == lost
            for key_id in lost:
                await east.replicate_key(key_id=key_id, replica_region=WEST)
                await described(west, key_id, lambda key: key.enabled)
            await until_problems(regions[0], {})


@asynccontextmanager
async def restored_home(tmp_path):
    """Restores `WEST` from a backup that has the key `kept`, but not `lost`. `EAST` shares `kept` with `TENANT`."""
    async with (
        linked_regions(tmp_path) as regions,
        region_in_process(tmp_path, WEST) as copy,
        operator_of(regions[0]) as east,
    ):
        async with operator_of(regions[1]) as west:
            kept = await replicated(east, west)
            backup = await backup_of(west, tmp_path / "backup")
            lost = await replicated(east, west)
        await east.put_key_policy(key_id=kept, policy=SHARED)
        await regions[1].stop("n0")
        await copy.restore("m0", backup, NEW_KEY)
        async with client_of(copy, "m0", NEW_KEY) as west:
            await west.confirm_restore(revocations_repeated=True)
            home, other = await endpoints_of(copy, "m0", NEW_KEY), await endpoints_of(regions[0], "n0")
            async with new_client(home, failover_regions=[other]) as client:
                yield SimpleNamespace(
                    east=east, west=west, client=client, kept=kept, lost=lost, home=copy, other=regions[0]
                )


async def test_calls_fail_over_from_a_restored_region_that_has_lost_their_key(tmp_path, monkeypatch):
    async with restored_home(tmp_path) as site:
        client, lost = site.client, site.lost

        async def check_failover():
            blob = (await client.encrypt(key_id=lost, plaintext=b"x")).ciphertext_blob
            assert EAST in (await client.decrypt(ciphertext_blob=blob, key_id=lost)).key_id
            assert await client.decrypt_text(await client.encrypt_text(b"x", key_id=lost)) == b"x"
            with pytest.raises(errors.NotFoundException, match="may have lost"):
                await client.encrypt(key_id="mrk-" + "0" * 32, plaintext=b"x")

        await check_failover()
        await site.west.confirm_region_link(peer_region=EAST)
        await until_state(site.home, EAST, LinkState.ACTIVE)
        await check_failover()
        monkeypatch.setattr(records, "LOSS_SUSPECTED_NS", 0)
        with pytest.raises(errors.NotFoundException, match=r"does not exist$"):
            await client.encrypt(key_id=lost, plaintext=b"x")


async def test_a_denial_by_another_account_does_not_fail_over_after_a_restore(tmp_path):
    async with restored_home(tmp_path) as site:
        blob = (await site.east.encrypt(key_id=site.kept, plaintext=b"x")).ciphertext_blob
        endpoints = []
        for operator, region, node in ((site.west, site.home, "m0"), (site.east, site.other, "n0")):
            key = await operator.create_access_key(account=TENANT)
            secret = AccessKeySecret(key.access_key_id, key.secret_access_key)
            endpoints.append(await endpoints_of(region, node, secret))
        await site.west.update_region_link(peer_region=EAST, add_accounts=(TENANT,))
        async with new_client(endpoints[0], failover_regions=endpoints[1:]) as client:
            with pytest.raises(errors.AccessDeniedException):
                await client.decrypt(ciphertext_blob=blob, dry_run=True)
            await site.home.stop("m0")
            arn = f"arn:aws:kms:{WEST}:{ACCOUNT}:key/{site.kept}"
            with pytest.raises(errors.KeyclusterError, match="last refused such a call with AccessDenied"):
                await client.decrypt(ciphertext_blob=blob, key_id=arn, timeout=1)


@pytest.mark.parametrize("through", ["deleted alias", "ReEncrypt"])
async def test_a_disabled_key_is_not_used_in_another_region_after_a_restore(tmp_path, through):
    async with restored_home(tmp_path) as site:
        for operator in (site.east, site.west):
            await operator.create_alias(alias_name="alias/app", target_key_id=site.kept)
        await site.client.encrypt(key_id="alias/app", plaintext=b"x")
        blob = (await site.east.encrypt(key_id=site.lost, plaintext=b"x")).ciphertext_blob
        await site.west.disable_key(key_id=site.kept)
        await site.west.delete_alias(alias_name="alias/app")
        if through == "ReEncrypt":
            call = site.client.re_encrypt(ciphertext_blob=blob, source_key_id=site.lost, destination_key_id=site.kept)
        else:
            call = site.client.encrypt(key_id="alias/app", plaintext=b"x")
        with pytest.raises(errors.NotFoundException):
            await call


def test_a_loss_is_suspected_for_a_week_and_only_for_linked_accounts():
    regions = with_replicas(B)
    machine = regions[A]
    regions.restore(A, machine.rows())
    regions.confirm_links(A)
    regions.synchronise(without=C)  # This link never becomes active.

    def is_suspected(account, days):
        return records.may_have_lost_keys(machine.state, machine.region, account, machine.time + days * DAY)

    assert [is_suspected(ACCOUNT, 6), is_suspected(ACCOUNT, 8), is_suspected(TENANT, 6)] == [True, False, False]


async def test_a_dropped_replica_says_that_it_is_behind_until_it_is_readmitted(tmp_path):
    async with linked_regions(tmp_path) as regions, operator_of(regions[0]) as east, operator_of(regions[1]) as west:
        key_id = await replicated(east, west)
        await east.remove_region_link(peer_region=WEST)
        await west.remove_region_link(peer_region=EAST)
        await until_problems(regions[0], {("unlinked", WEST): 1})
        await east.drop_replica(key_id=key_id, replica_region=WEST)
        await rotated(east, key_id)
        blob = (await east.encrypt(key_id=key_id, plaintext=b"secret")).ciphertext_blob
        await link(*regions)
        await until_problems(regions[0], {("single_copy", WEST): 1})
        await until_problems(regions[1], {("dropped", EAST): 1})
        with pytest.raises(errors.KeyclusterError, match="may be behind its related keys"):
            await west.decrypt(ciphertext_blob=blob, timeout=1)
        assert (await east.list_related_keys(related_region=WEST)).keys == ()
        [unlisted] = (await east.list_related_keys(related_region=WEST, include_unlisted=True)).keys
        await east.readmit_replica(key_id=unlisted.key_id, replica_region=WEST)
        assert (await west.decrypt(ciphertext_blob=blob)).plaintext == b"secret"
        await until_problems(regions[1], {})


async def test_the_periodic_comparison_repairs_a_write_that_was_never_sent(tmp_path, monkeypatch):
    monkeypatch.setattr(replicator, "COMPARE_EVERY_S", 10)  # Even in virtual time, 15 minutes of heartbeats are slow.
    async with linked_regions(tmp_path) as regions, operator_of(regions[0]) as east, operator_of(regions[1]) as west:
        key_id = await replicated(east, west)
        monkeypatch.setattr(regions[0].node("n0").duties.links.replicator, "_next_keys", lambda *_, **__: [])
        current = await rotated(east, key_id)
        await described(west, key_id, lambda key: key.current_key_material_id == current)


@pytest.mark.parametrize(("material_ids", "cost"), [(0, 1), (1_000, 5)])
async def test_each_linked_region_has_its_own_rate_limit(material_ids, cost):
    regions, proposed = with_replicas(B), []

    async def propose(command):
        proposed.append(trio.current_time())
        return SimpleNamespace(error=lambda: None)

    consensus = SimpleNamespace(view=regions[A].state, propose=propose)
    keys = receiver.KeyReceiver(node="n", consensus=consensus, keyring=None, entropy=None)

    async def send(region, batches):
        sender = SimpleNamespace(region=region, peer=SimpleNamespace(region_id="", incarnation=1), check_account=id)
        for _ in range(batches):
            await keys.merge(
                sender, [KeyMessage(ACCOUNT, KEY, None, (bytes(16),) * material_ids)] * KEYS_MAX, [0] * KEYS_MAX
            )

    async with trio.open_nursery() as nursery:
        for _ in range(4):
            nursery.start_soon(send, B, 10)
    end = proposed[-1]
    assert end - proposed[0] == pytest.approx(39 * KEYS_MAX * cost / receiver.WRITES_A_SECOND - receiver.BURST_S)
    await send("elsewhere", 1)
    assert proposed[-1] == end


async def test_a_report_from_a_region_of_version_3_is_refused_with_the_upgrade_step():
    regions = with_replicas(B, versions=(3, 3, 3))
    regions.upgrade(A)
    message = regions.request(B, A).message
    assert message.report.roster is None
    keys = receiver.KeyReceiver(node="n", consensus=None, keyring=None, entropy=None)  # Nothing may be proposed.
    [error] = await keys.merge(SimpleNamespace(region=B, own_region=A, check_account=id), [message], [0])
    assert isinstance(error, errors.ValidationException)
    assert f"Region {B} is in a version that can't replicate keys with {A}: upgrade all its nodes" in error.message
