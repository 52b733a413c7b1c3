"""Complete nodes notice disagreements between related keys, and report them."""

from types import SimpleNamespace

import pytest
import trio

from keycluster import KeyClient, errors
from keycluster.cluster.schema.multi_region import records
from keycluster.cluster.schema.multi_region.links import LinkState
from keycluster.node.membership.restoring import restore_region
from keycluster.node.multi_region import comparison, monitor, receiver, replicator
from keycluster.node.multi_region.messages import KEYS_MAX, KeyMessage
from keycluster.node.system.environment import real_environment
from tests.support.cluster.related_regions import KEY, A, B, with_replicas
from tests.support.node.linked_regions import (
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
from tests.support.node.region_in_process import ACCOUNT, UNTIL_S, client_of, endpoints_of, region_in_process
from tests.support.waiting import until

pytestmark = pytest.mark.slow
NO_ACCESS = '{"Statement": [{"Effect": "Deny", "Principal": "*", "Action": "kms:Decrypt", "Resource": "*"}]}'


@pytest.fixture(autouse=True)
def small_pages(monkeypatch):
    monkeypatch.setattr(comparison, "COMPARED_MAX", 2)
    monkeypatch.setattr(monitor, "PAGE_KEYS", 2)
    monkeypatch.setattr(monitor, "DELAY_S", 0.05)


async def until_problems(region, expected):
    await until(lambda: region.node("n0").duties.key_problems.counts() == expected, seconds_max=UNTIL_S, every=0.02)


async def restore(copy, backup):
    config = copy.configure("m0")
    await trio.to_thread.run_sync(
        lambda: restore_region(config, backup, account=ACCOUNT, access_key=NEW_KEY, environment=real_environment())
    )
    await copy.start("m0")
    await copy.all_serve()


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
        await restore(copy, backup)
        async with client_of(copy, "m0", NEW_KEY) as west:
            await west.confirm_restore()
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


async def test_calls_fail_over_from_a_restored_region_that_has_lost_their_key(tmp_path, monkeypatch):
    async with (
        linked_regions(tmp_path) as regions,
        region_in_process(tmp_path, WEST) as copy,
        operator_of(regions[0]) as east,
    ):
        async with operator_of(regions[1]) as west:
            denied = await replicated(east, west)
            await west.put_key_policy(key_id=denied, policy=NO_ACCESS, bypass_policy_lockout_safety_check=True)
            backup = await backup_of(west, tmp_path / "backup")
            lost = await replicated(east, west)
        await east.create_alias(alias_name="alias/lost", target_key_id=lost)
        blobs = {key: (await east.encrypt(key_id=key, plaintext=b"x")).ciphertext_blob for key in (lost, denied)}
        await regions[1].stop("n0")
        await restore(copy, backup)
        async with client_of(copy, "m0", NEW_KEY) as west:
            await west.confirm_restore()
            home, other = await endpoints_of(copy, "m0", NEW_KEY), await endpoints_of(regions[0], "n0")
            async with KeyClient(home, failover_regions=[other]) as client:

                async def check_failover():
                    for name in (lost, "alias/lost"):
                        assert EAST in (await client.encrypt(key_id=name, plaintext=b"x")).key_id
                    assert EAST in (await client.decrypt(ciphertext_blob=blobs[lost])).key_id
                    with pytest.raises(errors.AccessDeniedException):
                        await client.decrypt(ciphertext_blob=blobs[denied])
                    with pytest.raises(errors.NotFoundException, match="may have lost"):
                        await client.encrypt(key_id="alias/nowhere", plaintext=b"x")

                await check_failover()
                await west.confirm_region_link(peer_region=EAST)
                await until_state(copy, EAST, LinkState.ACTIVE)
                await check_failover()
                monkeypatch.setattr(records, "LOSS_SUSPECTED_NS", 0)
                with pytest.raises(errors.NotFoundException, match=r"does not exist$"):
                    await client.encrypt(key_id=lost, plaintext=b"x")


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
        await until_problems(regions[0], {})
        await until_problems(regions[1], {("dropped", EAST): 1})
        with pytest.raises(errors.KeyclusterError, match="may be behind its related keys"):
            await west.decrypt(ciphertext_blob=blob, timeout=1)
        assert (await east.list_related_keys(related_region=WEST)).keys == ()
        [unlisted] = (await east.list_related_keys(related_region=WEST, include_unlisted=True)).keys
        await east.readmit_replica(key_id=unlisted.key_id, replica_region=WEST)
        assert (await west.decrypt(ciphertext_blob=blob)).plaintext == b"secret"
        await until_problems(regions[1], {})


async def test_the_periodic_comparison_repairs_a_write_that_was_never_sent(tmp_path, monkeypatch):
    monkeypatch.setattr(replicator, "COMPARE_EVERY_S", 0.1)
    monkeypatch.setattr(replicator, "COMPARE_RETRY_S", 0.1)
    async with linked_regions(tmp_path) as regions, operator_of(regions[0]) as east, operator_of(regions[1]) as west:
        key_id = await replicated(east, west)
        monkeypatch.setattr(regions[0].node("n0").duties.links.replicator, "_next_keys", lambda *_, **__: [])
        current = await rotated(east, key_id)
        await described(west, key_id, lambda key: key.current_key_material_id == current)


@pytest.mark.parametrize(("material_ids", "cost"), [(0, 1), (1_000, 5)])
async def test_each_linked_region_has_its_own_rate_limit(autojump_clock, material_ids, cost):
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
