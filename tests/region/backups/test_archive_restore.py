"""Regions with links and custom key stores are lost and restored from their archives, with real processes."""

import shutil
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

import pytest

from keycluster import SyncKeyClient, errors
from keycluster.client.endpoints import read_endpoints
from tests.support.processes import start_node
from tests.support.region.archived_region import FIRST, ArchivedRegion
from tests.support.region.dev_region import DevRegion
from tests.support.region.hosts import Hosts
from tests.support.waiting import until, wait_for

LOST, LINKED = "on-prem-1", "eu-west-1"


class RestoreSite:
    """The regions of a `keycluster dev`, with one node each, and a new machine on which LOST is restored."""

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        self._directory, self._stack = directory, stack
        self.hosts = Hosts(directory)
        stack.callback(self.hosts.end)

    def start(self, *options: str) -> None:
        """Returns once each region has a snapshot. `dev` has no archive option, so it only creates the nodes."""
        dev = self.dev = DevRegion(self._directory / "dev", "--nodes", "1", *options)
        self._stack.callback(dev.stop)
        regions = dev.start().read()["regions"]
        for region in regions:
            options = (f"--endpoints={dev.endpoints_file}", f"--region={region}", f"--shares-to=shares-{region}")
            self.hosts.run("recovery-key", "create", "--shares=2/2", *options)
        dev.stop()
        for config in dev.folder.glob("hsm/*/node.toml"):
            self._stack.enter_context(start_node(config, is_hsm=True, log=config.with_name("node.log")))
        for region in regions:
            self._add_archive(dev.node_folder("n1", region), region)
            dev.restart_node("n1", region)
        for region in regions:
            endpoints = read_endpoints(dev.endpoints_file, region)
            wait_for(partial(has_snapshot, endpoints), explain=dev.says)

    def client(self, region: str, endpoints: Path | None = None) -> SyncKeyClient:
        return self._stack.enter_context(SyncKeyClient(read_endpoints(endpoints or self.dev.endpoints_file, region)))

    def lose_and_restore(self) -> SyncKeyClient:
        """Returns a client with the new operator's access key. The restore is not confirmed yet."""
        self.dev.kill_node("n1", LOST)
        shutil.rmtree(self.dev.node_folder("n1", LOST))
        hosts = self.hosts
        hosts.configure("new", az="room-a", processes=1)
        self._add_archive(hosts.folder / "new", LOST)
        shares = [f"--shares-file={path}" for path in self._directory.glob(f"shares-{LOST}/share-*.txt")]
        endpoints = f"--endpoints={hosts.endpoints}"
        hosts.run("region", "restore", f"archive-{LOST}", *hosts.config("new"), endpoints, *shares)
        hosts.start("new")
        wait_for(partial(has_snapshot, read_endpoints(hosts.endpoints)), explain=lambda: hosts.log("new"))
        return self.client(LOST, hosts.endpoints)

    def _add_archive(self, node_directory: Path, region: str) -> None:
        with (node_directory / "node.toml").open("a") as config:
            config.write(f'\n[archive]\nobjects = "{self._directory}/archive-{region}"\n')


@pytest.fixture
def site(tmp_path):
    with ExitStack() as stack:
        yield RestoreSite(tmp_path, stack)


def has_snapshot(endpoints):
    """Whether the region serves, and its archive has a snapshot."""
    with suppress(errors.KeyClientError), SyncKeyClient(endpoints) as client:
        status = client.node_status()
        return status.serving and status.backups.archive and status.backups.archive.last_snapshot


def current_material(client, key):
    return client.describe_key(key_id=key).key_metadata.current_key_material_id


def rotate(key, primary, *replicas):
    """Returns once all these regions encrypt with the new material."""
    before = current_material(primary, key)
    primary.rotate_key_on_demand(key_id=key)
    wait_for(lambda: all(current_material(client, key) != before for client in (primary, *replicas)))


def is_enabled(client, key):
    with suppress(errors.NotFoundException):
        return client.describe_key(key_id=key).key_metadata.key_state == "Enabled"


def test_linked_region_resumes_its_link_and_its_rotations(site):
    """Keys that are in no snapshot decrypt in both regions, whichever has the primary."""
    site.start("--regions", f"{LOST},{LINKED}")
    lost, linked, ciphertexts = site.client(LOST), site.client(LINKED), []

    def replicate(primary, replica, region):
        key = primary.create_key(multi_region=True).key_metadata.key_id
        primary.replicate_key(key_id=key, replica_region=region)
        wait_for(lambda: is_enabled(replica, key))
        return key

    def encrypt_in_both(key, *clients):
        ciphertexts.extend(client.encrypt(key_id=key, plaintext=b"secret").ciphertext_blob for client in clients)

    def assert_all_decrypt(*clients):
        for client in clients:
            assert {client.decrypt(ciphertext_blob=blob).plaintext for blob in ciphertexts} == {b"secret"}

    def link_state():
        [link] = restored.list_region_links().links
        return link.state

    ours, theirs = replicate(lost, linked, LINKED), replicate(linked, lost, LOST)
    for key, primary, replica in ((ours, lost, linked), (theirs, linked, lost)):
        encrypt_in_both(key, primary, replica)
        rotate(key, primary, replica)
        encrypt_in_both(key, primary, replica)

    restored = site.lose_and_restore()
    assert_all_decrypt(restored, linked)
    waiting = current_material(linked, theirs)
    linked.rotate_key_on_demand(key_id=theirs)
    assert link_state() == "held"
    site.hosts.run("region", "confirm-restore", "--without-trail")
    assert link_state() == "held"
    assert current_material(linked, theirs) == waiting

    site.hosts.run("region", "link", "confirm", LINKED)
    wait_for(lambda: link_state() == "active")
    wait_for(lambda: waiting != current_material(linked, theirs) == current_material(restored, theirs))
    rotate(ours, restored, linked)
    for key in (ours, theirs):
        encrypt_in_both(key, restored, linked)
    assert_all_decrypt(restored, linked)


@pytest.mark.nightly
def test_custom_key_store_is_connected_again_and_has_its_newest_key(site):
    site.start("--regions", LOST, "--hsm", "2")
    lost, store = site.client(LOST), site.dev.read()["hsm"]["custom_key_store_id"]

    def state(client):
        return client.describe_custom_key_stores().custom_key_stores[0].connection_state

    def reaches_hsm(client):
        with suppress(errors.KmsError, errors.KeyClientError):
            return client.generate_random(number_of_bytes=1, custom_key_store_id=store)

    wait_for(lambda: reaches_hsm(lost))
    snapshot = lost.node_status().backups.archive.last_snapshot
    key = lost.create_key(origin="AWS_CLOUDHSM", custom_key_store_id=store).key_metadata.key_id
    ciphertext = lost.encrypt(key_id=key, plaintext=b"secret").ciphertext_blob
    rotate(lost.create_key().key_metadata.key_id, lost)  # Now the archive has all earlier writes.
    assert lost.node_status().backups.archive.last_snapshot == snapshot

    restored = site.lose_and_restore()
    site.hosts.run("region", "confirm-restore", "--without-trail")
    assert state(restored) == "DISCONNECTED"
    restored.connect_custom_key_store(custom_key_store_id=store)
    wait_for(lambda: state(restored) != "CONNECTING")
    assert state(restored) == "CONNECTED", restored.describe_custom_key_stores()
    wait_for(lambda: reaches_hsm(restored))
    assert restored.decrypt(ciphertext_blob=ciphertext).plaintext == b"secret"


async def test_a_point_before_a_new_recovery_key_is_restored_with_the_old_shares(tmp_path):
    """The old shares can't read the archive's end. The restore lists the later keys that they can read, and says so."""
    with ArchivedRegion(tmp_path, str(tmp_path / "archive")) as region:
        await region.found()
        async with region.client() as client:
            kept = (await client.create_key()).key_metadata.key_id
            point = (await client.node_status()).applied_index
            later = (await client.create_key()).key_metadata.key_id
            index = (await client.node_status()).applied_index

            async def archive():
                return (await client.node_status()).backups.archive

            async def has_later_key():
                return (await archive()).archived_index >= index

            async def has_new_snapshot():
                return (await archive()).last_snapshot not in (None, snapshot)

            await until(has_later_key)
            snapshot = (await archive()).last_snapshot
            region.run("recovery-key", "create", "--replace", "--shares=1/1", "--shares-to=new-shares")
            await until(has_new_snapshot)
        region.lose_machines()
        region.prepare(FIRST)
        restore = ("region", "restore", "archive", f"--until={point}", f"--endpoints={region.endpoints}")
        restore += (*region.config(FIRST), *region.shares)
        refusal = region.run(*restore, status=1)
        assert f"later: key {later}" in refusal
        assert "There may be more" in refusal
        region.run(*restore, "--lose-later-keys")
        region.start(FIRST)
        async with region.client() as client:
            await region.until_all_serve(client)
            assert [key.key_id for key in (await client.list_keys()).keys] == [kept]
