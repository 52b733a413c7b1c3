"""Connecting a custom key store: every error of AWS's that can happen here, each with its real cause, and crashes."""

from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest
import trio
import trio.testing
from msgspec.structs import replace

from keycluster.cluster.schema.key_stores.records import key_store_row
from keycluster.cluster.schema.records import Table, encode_record
from keycluster.cluster.wire import operations as wire
from keycluster.cluster.wire.hsm import KMS_USER, OLDEST_LINK_VERSION, HsmCode, HsmRefusal, Spread
from keycluster.cluster.wire.hsm_officer import DeleteUser
from keycluster.node.hsm import commands
from tests.support.node.kms.serving.key_stores.tenant_region import TenantRegion, tenant_region

pytestmark = pytest.mark.virtual_time

OTHER_CLUSTER = "cluster-abcdefghijk"


async def nothing(region: TenantRegion) -> str:
    return region.create_store()


async def another_password(region: TenantRegion) -> str:
    return region.create_store(password="not kmsuser's")


async def no_user(region: TenantRegion) -> str:
    async with region.cluster.officer.any_link() as link:
        await link.ask(DeleteUser(KMS_USER), Spread)
    return region.create_store()


async def locked_user(region: TenantRegion) -> str:
    async with region.cluster.link(0, log_in=False) as link:
        for guess in range(5):
            with pytest.raises(HsmRefusal):
                await link.log_in(KMS_USER, f"guess {guess}")
    return region.create_store()


async def another_cluster(region: TenantRegion) -> str:
    """The tenant has registered these members under another cluster's id."""
    return region.create_store(cluster_id=OTHER_CLUSTER)


async def no_hsm_that_serves(region: TenantRegion) -> str:
    """One has started again and waits for the other one, which stays away."""
    store = region.create_store()
    await region.cluster.stop(0)
    await region.cluster.stop(1)
    await region.cluster.start(0)
    return store


async def no_hsm_that_answers(region: TenantRegion) -> str:
    store = region.create_store()
    await region.cluster.stop(0)
    await region.cluster.stop(1)
    return store


async def secret_that_does_not_open(region: TenantRegion) -> str:
    """Simulates a secret that was sealed for another store."""
    store = region.create_store()
    spoiled = replace(region.stored(store), password_sealed=b"\x01\x00\x00\x00\x01" + bytes(40))
    region.machine.state.put(Table.KEY_STORES, key_store_row(store), encode_record(spoiled))
    return store


CAUSES: dict[str | None, Callable[[TenantRegion], Awaitable[str]]] = {
    None: nothing,
    "INVALID_CREDENTIALS": another_password,
    "USER_NOT_FOUND": no_user,
    "USER_LOCKED_OUT": locked_user,
    "CLUSTER_NOT_FOUND": another_cluster,
    "INSUFFICIENT_CLOUDHSM_HSMS": no_hsm_that_serves,
    "NETWORK_ERRORS": no_hsm_that_answers,
    "INTERNAL_ERROR": secret_that_does_not_open,
}


@pytest.mark.slow
@pytest.mark.parametrize("code", CAUSES, ids=str)
async def test_connecting_fails_with_the_code_of_its_cause(code: str | None, tmp_path: Path) -> None:
    async with tenant_region(tmp_path) as region:
        store = await CAUSES[code](region)
        assert await region.connect(store) == (("CONNECTED", None) if code is None else ("FAILED", code))


@pytest.mark.slow
async def test_connecting_fails_without_an_hsm_of_the_previous_release_or_later(tmp_path: Path, monkeypatch) -> None:
    async with tenant_region(tmp_path) as region:
        store = region.create_store()
        monkeypatch.setattr(commands, "HSM_LINK_VERSION", OLDEST_LINK_VERSION - 1)
        assert await region.connect(store) == ("FAILED", "INSUFFICIENT_CLOUDHSM_HSMS")


@pytest.mark.slow
async def test_connecting_fails_while_somebody_else_is_kmsuser(tmp_path: Path) -> None:
    """USER_LOGGED_IN. After the other client has left, the store can be connected."""
    async with tenant_region(tmp_path) as region:
        store = region.create_store()
        async with region.cluster.link(1):
            assert await region.connect(store) == ("FAILED", "USER_LOGGED_IN")
        region.disconnect(store)
        assert await region.connect(store) == ("CONNECTED", None)


@pytest.mark.slow
async def test_region_alone_knows_the_password_afterwards(tmp_path: Path) -> None:
    """Connect rotates it, also at a member that was away."""
    async with tenant_region(tmp_path) as region:
        store = region.create_store()
        await region.cluster.stop(1)
        assert await region.connect(store) == ("CONNECTED", None)
        await region.cluster.start(1)
        await region.cluster.until_all_serve()
        [password] = region.passwords(store)
        for place in (0, 1):
            async with region.cluster.link(place, log_in=False, identity=region.identity(store)) as link:
                with pytest.raises(HsmRefusal, match="password"):
                    await link.log_in(KMS_USER, region.cluster.password)
                await link.log_in(KMS_USER, password)


@pytest.mark.slow
async def test_hsm_that_missed_the_new_password_refuses_none(tmp_path: Path) -> None:
    """It was down and can't catch up. If it rejected the password, nodes would lock `kmsuser` everywhere."""
    async with tenant_region(tmp_path) as region:
        store = region.create_store()
        await region.cluster.stop(1)
        assert await region.connect(store) == ("CONNECTED", None)
        await region.cluster.stop(0)
        await region.cluster.start(1)
        async with region.cluster.link(1, log_in=False, identity=region.identity(store)) as link:
            for password in region.passwords(store) * 5:
                with pytest.raises(HsmRefusal) as refusal:
                    await link.log_in(KMS_USER, password)
                assert refusal.value.code is HsmCode.NOT_READY


@pytest.mark.slow
async def test_hsms_that_lost_each_other_all_get_the_new_password(tmp_path: Path) -> None:
    """The region reaches both, so it tells both. Otherwise one would refuse the region's nodes."""
    async with tenant_region(tmp_path) as region:
        store = region.create_store()
        await region.cluster.cut(0, 1)
        assert await region.connect(store) == ("CONNECTED", None)
        [password] = region.passwords(store)
        for place in (0, 1):
            async with region.cluster.link(place, log_in=False, identity=region.identity(store)) as link:
                await link.log_in(KMS_USER, password)


@pytest.mark.slow
@pytest.mark.parametrize("last", ["ChooseKeyStorePassword", "EndConnecting"])
async def test_next_leader_goes_on_where_one_was_lost(last: str, tmp_path: Path) -> None:
    """Lost before any HSM has heard of the new password, and lost when all have it and the region doesn't know."""
    async with tenant_region(tmp_path) as region:
        store = region.create_store()
        region.lose_leader_at(last)
        region.write("ConnectCustomKeyStore", wire.ConnectCustomKeyStoreRequest(custom_key_store_id=store))
        await region.leader_lost.wait()
        assert region.describe(store) == ("CONNECTING", None)
        assert len(region.passwords(store)) == 2
        await region.next_leader()
        assert await region.result(store) == ("CONNECTED", None)
        assert len(region.passwords(store)) == 1
        region.disconnect(store)
        assert await region.connect(store) == ("CONNECTED", None)


async def first_password_works(region: TenantRegion) -> bool:
    """A member hears a moment later that a connection has ended, and until then takes no other client as kmsuser."""
    for _ in range(500):
        try:
            async with region.cluster.link(0):
                return True
        except HsmRefusal as refusal:
            if refusal.code is not HsmCode.USER_LOGGED_IN:
                raise
        await trio.sleep(0.01)
    return False


@pytest.mark.slow
async def test_disconnect_ends_an_attempt_at_once(tmp_path: Path) -> None:
    """No HSM is asked any more, so the password stays as it was."""
    async with tenant_region(tmp_path) as region:
        store = region.create_store()
        region.write("ConnectCustomKeyStore", wire.ConnectCustomKeyStoreRequest(custom_key_store_id=store))
        await region.cluster.until(lambda: len(region.passwords(store)) == 2)  # The leader is at work.
        region.disconnect(store)
        await trio.testing.wait_all_tasks_blocked()
        assert region.describe(store) == ("DISCONNECTED", None)
        assert await first_password_works(region)
        assert await region.connect(store) == ("CONNECTED", None)
