"""Device faults under load, the loss of all members, and an upgrade, with real processes and SoftHSM2."""

import os
import signal
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from threading import Event

import pytest
from botocore.exceptions import BotoCoreError, ClientError

from keycluster import SyncKeyClient
from tests.support.node.hsm.token.devices import copy_device, device_table, put_keys, softhsm_device
from tests.support.region.dev_region import dev_region
from tests.support.region.device_site import DeviceSite, store_key
from tests.support.region.hsm_site import TENANT
from tests.support.released import released_python
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(900)]

PLAINTEXT = bytes(range(256)) * 16
SHARES = "--shares-file shares/share-1.txt --shares-file shares/share-2.txt"


@pytest.fixture
def devices(tmp_path):
    original = softhsm_device(tmp_path / "device", "k1", "k2")
    return {name: replace(copy_device(original, tmp_path / f"device-{name}"), timeout_seconds=5) for name in "ab"}


def members(site):
    return site.run(f"status {TENANT}", None)["Members"]


def wait_until_healthy(site):
    wait_for(lambda: all(not each["Trouble"] and each["Reaches"] for each in members(site)), seconds_max=120)


def restart(site, directory, name, device=None):
    assert site.nodes[name].stop() == 0
    if device is not None:
        with (directory / f"{name}.toml").open("a") as config:
            config.write(device_table(device))
    site.start(name)


def worker_of(node):
    children = (pid for each in Path(f"/proc/{node.pid}/task").glob("*/children") for pid in each.read_text().split())
    return next(int(pid) for pid in children if "device-worker" in Path(f"/proc/{pid}/cmdline").read_text())


@contextmanager
def round_trips(client, key):
    """Decrypts each ciphertext that it gets, until the block ends. Raises the error of any call that has failed."""
    stored, stop = {}, Event()

    def work():
        while not stop.wait(0.01):
            plaintext = os.urandom(32)
            blob = client.encrypt(key_id=key, plaintext=plaintext).ciphertext_blob
            assert client.decrypt(ciphertext_blob=blob).plaintext == plaintext
            stored[blob] = plaintext

    with ThreadPoolExecutor(4) as pool:
        workers = [pool.submit(work) for _ in range(4)]
        try:
            yield stored
        finally:
            stop.set()
    for worker in workers:
        worker.result()


def test_no_call_fails_while_a_device_is_killed_hung_and_swapped(tmp_path, devices):
    with dev_region(tmp_path / "region", "--nodes", "1") as region, ExitStack() as stack:
        site, kms = DeviceSite(tmp_path, stack, devices), region.boto3(region.node("n1"))
        _, store = site.create_store(region.endpoints_file, kms)
        site.adopt("k1")
        client, a = stack.enter_context(SyncKeyClient.from_endpoints(region.endpoints_file)), site.nodes["a"]
        with round_trips(client, store_key(kms, store)) as stored:
            for count, fault in enumerate((signal.SIGKILL, signal.SIGSTOP), start=1):
                wait_until_healthy(site)
                os.kill(worker_of(a), fault)
                wait_for(lambda count=count: (tmp_path / "a.out").read_text().count("responds again") >= count)
            wait_until_healthy(site)
            put_keys(devices["a"], "k1:another value")
            assert "'k1'" in wait_for(lambda: members(site)[0]["DeviceKeys"][0]["Trouble"])
            site.run(f"status {TENANT}", 1)
            put_keys(devices["a"], "k1")
            wait_until_healthy(site)

        site.nodes["b"].end()  # So that the recovered member decrypts everything.
        assert all(client.decrypt(ciphertext_blob=blob).plaintext == each for blob, each in stored.items())
        assert a.stop() == 0
        log = region.command("hsm", "log", "--data", str(tmp_path / "a"), "--json").stdout
        assert "TokenFailed" in log
        assert "CiphertextInvalid" not in log
        print(f"\n{len(stored):,} round trips, none failed. The member refused {log.count('TokenFailed'):,} requests")


def test_a_restored_cluster_keeps_all_material_and_decrypts_once_it_has_the_device(tmp_path, devices):
    with dev_region(tmp_path / "region", "--nodes", "1") as region, ExitStack() as stack:
        site, kms = DeviceSite(tmp_path, stack, devices), region.boto3(region.node("n1"))
        cluster, store = site.create_store(region.endpoints_file, kms)
        keys = [store_key(kms, store)]
        unprotected = kms.encrypt(KeyId=keys[0], Plaintext=PLAINTEXT)["CiphertextBlob"]
        site.run(f"backup new-key --shares 2/3 --shares-to shares {TENANT}")
        site.run(f"backup create older.backup {TENANT}")
        assert "--yes" in site.run(f"device adopt k1 {TENANT}", 2)["error"]
        needed = [site.adopt("k1")["DeviceKey"]]
        keys.append(store_key(kms, store))
        assert site.run(f"backup create hsm.backup {TENANT}")["DeviceKeys"] == needed
        blobs = [kms.encrypt(KeyId=key, Plaintext=PLAINTEXT)["CiphertextBlob"] for key in keys]
        blobs.append(kms.re_encrypt(CiphertextBlob=unprotected, DestinationKeyId=keys[0])["CiphertextBlob"])
        site.destroy("a")
        site.destroy("b")

        assert site.run(f"restore older.backup {site.configure('e')} {TENANT} {SHARES}")["DeviceKeys"] == needed
        assert site.run(f"restore hsm.backup {site.configure('c')} {TENANT} {SHARES}")["DeviceKeys"] == needed
        site.start("c")
        site.run(f"join {site.configure('d')} {TENANT}")
        site.start("d")
        wait_for(lambda: [each.get("Reaches") for each in members(site)] == [["d"], ["c"]])
        site.reconnect(region, kms, cluster, store)
        assert kms.decrypt(CiphertextBlob=unprotected)["Plaintext"] == PLAINTEXT
        for blob in blobs:
            with pytest.raises(ClientError, match="KMSInvalidStateException"):
                kms.decrypt(CiphertextBlob=blob)
        tenant = "--tenant", str(tmp_path / "tenant"), "--passphrase-file", str(tmp_path / "passphrase")
        shown = region.command("hsm", "backup", "status", *tenant).stdout
        assert "warning: c: device key 'k1'" in shown
        assert "whatever the backups" in shown

        restart(site, tmp_path, "c", devices["a"])
        restart(site, tmp_path, "d", devices["b"])
        wait_until_healthy(site)
        site.run(f"backup create restored.backup {TENANT}")
        blobs += [encrypt_when_connected(kms, key) for key in keys]
        assert {kms.decrypt(CiphertextBlob=blob)["Plaintext"] for blob in blobs} == {PLAINTEXT}
        assert {len(blob) for blob in blobs} == {len(unprotected) + 32}


def encrypt_when_connected(kms, key):
    def attempt():
        with suppress(ClientError, BotoCoreError):
            return kms.encrypt(KeyId=key, Plaintext=PLAINTEXT)["CiphertextBlob"]

    return wait_for(attempt)


def test_a_cluster_of_the_last_release_adopts_and_replaces_a_device_key(tmp_path, devices):
    old = released_python("0.8.0")
    with dev_region(tmp_path / "region", "--nodes", "1", python=old) as region, ExitStack() as stack:
        site, kms = DeviceSite(tmp_path, stack, {}), region.boto3(region.node("n1"))
        site.python = old
        _, store = site.create_store(region.endpoints_file, kms)
        key = store_key(kms, store)
        blobs = [encrypt_when_connected(kms, key)]
        site.run(f"backup new-key --shares 2/3 --shares-to shares {TENANT}")

        site.python = sys.executable
        for name in "ab":
            restart(site, tmp_path, name, devices[name])
            wait_until_healthy(site)
        blobs.append(encrypt_when_connected(kms, key))
        for label in ("k1", "k2"):
            assert site.run(f"device adopt {label} --yes {TENANT}")["KeysWithoutDeviceKey"]
            site.run(f"backup create {label}.backup {TENANT}")
            blobs.append(encrypt_when_connected(kms, key))
        assert [len(blob) - len(blobs[0]) for blob in blobs] == [0, 0, 32, 32]
        assert blobs[2][37:49] != blobs[3][37:49], "the ids of the device keys"
        assert {kms.decrypt(CiphertextBlob=blob)["Plaintext"] for blob in blobs} == {PLAINTEXT}
        for member in members(site):
            assert ([each["Label"] for each in member["DeviceKeys"]], member["KeysWithoutDeviceKey"]) == (
                ["k2", "k1"],
                0,
            )

        wait_until_healthy(site)
        site.run(f"status {TENANT}", 0)
        for device in devices.values():
            put_keys(device, "k1::absent")
        wait_for(lambda: all(each["DeviceKeys"][1]["Trouble"] and not each["Trouble"] for each in members(site)))
        assert [each["Label"] for each in site.run(f"status {TENANT}", 1)["MissingDeviceKeys"]] == ["k1"]
