"""Key material is used only once it is archived, and an outage stops nothing else. Simulated machines."""

from functools import partial
from types import SimpleNamespace

import pytest
import trio

from keycluster.cluster.invariant import InvariantBroken
from keycluster.cluster.raft.messages import EntryKind, encode_version
from keycluster.cluster.schema.keys.records import KeyState
from keycluster.cluster.schema.records import Table
from keycluster.cluster.schema.region.archive import ConfigureArchive, load_archive
from keycluster.cluster.versions import KNOWN, OLDEST_SERVED
from keycluster.node.kms.upkeep.archive import archiver
from keycluster.node.kms.upkeep.membership.release import THIS_RELEASE
from keycluster.simulations.region.environment.objects import Outage
from keycluster.simulations.region.region import RegionShape
from keycluster.simulations.region.releases import older_release
from tests.support.identity_machine import IdentityMachine
from tests.support.node.kms.archive_scene import assert_refused, play, soon

pytestmark = pytest.mark.slow

ALONE = RegionShape(voters=1)


@pytest.mark.parametrize("way_out", ["the store returns", "the operator releases it"])
def test_a_rotation_waits_and_the_key_keeps_working(way_out):
    async def body(scene):
        client, key_id = scene.client, await scene.caught_up()
        old = await scene.material_in_use(key_id)
        scene.store.outage = Outage.HANGS
        await client.rotate_key_on_demand(key_id=key_id)
        await trio.sleep(20)
        assert await scene.material_in_use(key_id) == old
        assert (await client.get_key_rotation_status(key_id=key_id)).on_demand_rotation_start_date
        assert (await client.list_key_rotations(key_id=key_id)).rotations == ()
        assert (await client.node_status()).backups.archive.waiting_keys == 1
        await assert_refused(client.rotate_key_on_demand(key_id=key_id, timeout=2), "isn't archived yet")
        await client.disable_key(key_id=key_id)
        assert scene.key(key_id).state is KeyState.DISABLED
        await client.enable_key(key_id=key_id)
        if way_out == "the store returns":
            scene.store.outage = None
        else:
            await client.release_key_material()
        await soon(lambda: not scene.key(key_id).held)
        (rotation,) = (await client.list_key_rotations(key_id=key_id)).rotations
        assert await scene.material_in_use(key_id) == rotation.key_material_id != old

    play(body, processes=2)


def test_automatic_rotations_wait_without_piling_up():
    async def body(scene):
        keys = [await scene.create_key() for _ in range(40)]  # More than one command releases.
        for key_id in keys:
            await scene.client.enable_key_rotation(key_id=key_id, rotation_period_in_days=90)
        scene.store.outage = Outage.REFUSES
        for _ in range(2):
            await scene.let_days_pass(95)
        assert {(len(scene.key(one).backing_keys), len(scene.key(one).held)) for one in keys} == {(2, 1)}
        scene.store.outage = None
        await soon(lambda: all(scene.key(one).current.index > scene.key(one).backing_keys[0].index for one in keys))

    play(body, shape=ALONE)


KINDS = {
    "Encrypt": ({}, lambda client, key: client.encrypt(key_id=key, plaintext=b"x", timeout=5)),
    "GenerateDataKey": ({}, lambda client, key: client.generate_data_key(key_id=key, key_spec="AES_256", timeout=5)),
    "GetPublicKey": (
        {"key_spec": "ECC_NIST_P256", "key_usage": "SIGN_VERIFY"},
        lambda client, key: client.get_public_key(key_id=key, timeout=5),
    ),
    "Sign": (
        {"key_spec": "ECC_NIST_P256", "key_usage": "SIGN_VERIFY"},
        lambda client, key: client.sign(key_id=key, message=b"x", signing_algorithm="ECDSA_SHA_256", timeout=5),
    ),
    "GenerateMac": (
        {"key_spec": "HMAC_256", "key_usage": "GENERATE_VERIFY_MAC"},
        lambda client, key: client.generate_mac(key_id=key, message=b"x", mac_algorithm="HMAC_SHA_256", timeout=5),
    ),
}


@pytest.mark.parametrize("operation", KINDS)
def test_a_new_key_is_withheld_until_it_is_archived(operation):
    fields, use = KINDS[operation]

    async def body(scene):
        old = await scene.create_key(**fields)
        await use(scene.client, old)
        assert scene.archive.chain.end >= scene.key(old).current.index
        scene.store.outage = Outage.REFUSES
        new = await scene.create_key(**fields)
        await scene.client.describe_key(key_id=new)
        await assert_refused(use(scene.client, new), "the archive's store is unreachable")
        await use(scene.client, old)
        scene.store.outage = None
        await use(scene.client, new)

    play(body, processes=2, shape=ALONE)


def test_the_destination_of_a_re_encryption_is_withheld():
    async def body(scene):
        blob = (await scene.client.encrypt(key_id=await scene.create_key(), plaintext=b"x")).ciphertext_blob
        scene.store.outage = Outage.REFUSES
        move = partial(scene.client.re_encrypt, ciphertext_blob=blob, destination_key_id=await scene.create_key())
        await assert_refused(move(timeout=5), "`keycluster region archive release`")
        await scene.client.release_key_material()
        await move()

    play(body, shape=ALONE)


def test_a_new_key_says_that_it_waits_for_a_recovery_key():
    async def body(scene):
        await soon(lambda: scene.archive)
        use = partial(scene.client.encrypt, key_id=await scene.create_key(), plaintext=b"x", timeout=5)
        await assert_refused(use(), "`keycluster recovery-key create`")
        await scene.keys.replace()
        await use()

    play(body, has_recovery_key=False, shape=ALONE)


def test_an_upgrade_during_an_outage_withholds_only_later_keys(monkeypatch):
    """Up to release 0.6.0, a leader stored by default that new keys don't wait."""

    async def body(scene):
        (node,) = scene.region.up()
        assert not scene.archive.is_strict
        scene.store.outage = Outage.REFUSES
        in_use = await scene.create_key()
        await scene.material_in_use(in_use)
        monkeypatch.undo()
        await scene.restart(node)
        await soon(lambda: scene.archive.is_strict)
        await scene.material_in_use(in_use)
        await assert_refused(scene.client.encrypt(key_id=await scene.create_key(), plaintext=b"x"), "archive")

    monkeypatch.setattr(archiver, "ConfigureArchive", lambda **given: ConfigureArchive(**given | {"is_strict": False}))
    monkeypatch.setattr(archiver.Archiver, "_needs_configuration", lambda self: self.destination.archive() is None)
    play(body, shape=ALONE)


@pytest.mark.parametrize("release", [THIS_RELEASE, older_release(None)], ids=["new", "old"])
def test_neither_an_upgrade_nor_a_hidden_row_ends_the_wait(release):
    async def body(scene):
        [node] = scene.region.up()
        node.release = THIS_RELEASE
        await scene.restart(node)
        await soon(lambda: scene.region.version() == KNOWN.newest)
        scene.store.outage = Outage.HANGS
        await assert_refused(scene.client.encrypt(key_id=await scene.create_key(), plaintext=b"x"), "archive")
        view = scene.region.view()
        damaged = SimpleNamespace(get=lambda table, key: None if table == Table.ARCHIVE else view.get(table, key))
        with pytest.raises(InvariantBroken, match="Damaged store"):
            load_archive(damaged)

    play(body, shape=ALONE, release=release)


def test_the_rise_from_version_4_notes_an_existing_archive():
    """Only that note makes a node look for the archive's row, and withhold new keys."""
    machine = IdentityMachine(version=4)
    machine.ok(ConfigureArchive(0, "s3://archive", True, 30, "0" * 16, False), caller=machine.region_speaks)
    assert not machine.region.has_archive
    machine.apply_payload(encode_version(OLDEST_SERVED), EntryKind.VERSION)
    assert machine.region.has_archive
