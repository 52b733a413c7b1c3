"""`keycluster dev --hsm 2`: HSM nodes as processes, and the custom key store that uses them.

The tests build on each other, because such a region takes seconds to start. In the end all HSMs are lost.
"""

import json
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from awscli.clidriver import create_clidriver
from botocore.exceptions import ClientError
from kmip.core.enums import OpaqueDataType
from kmip.pie.client import ProxyKmipClient
from kmip.pie.objects import OpaqueObject

from keycluster.simulations.benchmarks.processes import prefer_softhsm
from tests.support.full import FULL
from tests.support.region.dev_region import REGION, DevRegion, dev_region
from tests.support.waiting import wait_for

WAIT_S_MAX = 30.0
Aws = Callable[..., Any]


@pytest.fixture(scope="module")
def region(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DevRegion]:
    """One KMS node and two HSM nodes. A full run uses SoftHSM2 if it is installed."""
    running = DevRegion(tmp_path_factory.mktemp("hsm") / "region", "--nodes", "1", "--hsm", "2")
    if FULL:
        prefer_softhsm(running.folder)
    try:
        yield running.start()
    finally:
        running.stop()


@pytest.fixture
def aws(region: DevRegion, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]) -> Aws:
    """Runs `aws kms` in this process. Returns its output, or raises AssertionError with its error."""
    content = region.read()
    for name, value in {
        "AWS_ENDPOINT_URL_KMS": region.node("n1").aws,
        "AWS_ACCESS_KEY_ID": content["access_key_id"],
        "AWS_SECRET_ACCESS_KEY": content["secret_access_key"],
        "AWS_DEFAULT_REGION": REGION,
        "AWS_CONFIG_FILE": os.devnull,
        "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
    }.items():
        monkeypatch.setenv(name, value)
    driver = create_clidriver()

    def run(*words: str) -> Any:
        status = driver.main(["kms", *words, "--output", "json"])
        printed, complaints = capfd.readouterr()
        assert status == 0, complaints
        return json.loads(printed) if printed else None

    return run


def until_state(aws: Aws, store: str, wanted: str) -> Any:
    deadline = time.monotonic() + WAIT_S_MAX
    while True:
        [entry] = aws("describe-custom-key-stores", "--custom-key-store-id", store)["CustomKeyStores"]
        if entry["ConnectionState"] == wanted:
            return entry
        assert entry["ConnectionState"] == "CONNECTING", entry
        assert time.monotonic() < deadline
        time.sleep(0.05)


@pytest.mark.smoke
def test_endpoints_tell_of_the_hsm_nodes(region: DevRegion) -> None:
    """The file has exactly the documented fields, and a KMIP client can connect with them."""
    hsm = region.read()["hsm"]
    assert set(hsm) == {
        "nodes", "cluster_id", "custom_key_store_id", "trust_anchor_file", "officer_password_file", "kmip",
    }  # fmt: skip
    assert [set(node) for node in hsm["nodes"]] == [{"id", "az", "pid", "token"}] * 2
    assert len({node["az"] for node in hsm["nodes"]}) == len({node["pid"] for node in hsm["nodes"]}) == 2
    for member in ("officer_password_file", "trust_anchor_file"):
        assert Path(hsm[member]).stat().st_mode & 0o777 == 0o600
    kmip, found = hsm["kmip"], []
    for address in kmip["addresses"]:
        host, _, port = address.rpartition(":")
        files = {"cert": kmip["cert_file"], "key": kmip["key_file"], "ca": kmip["ca_file"]}
        with ProxyKmipClient(hostname=host, port=int(port), ssl_version="PROTOCOL_TLSv1_2", **files) as client:
            given = OpaqueObject(b"opaque", OpaqueDataType.NONE)
            found.append(client.get(found[0]).value if found else client.register(given))
    assert found[1] == b"opaque"


@pytest.mark.smoke
def test_aws_cli_takes_a_store_through_its_life(region: DevRegion, aws: Aws) -> None:
    """Deletes the store that `dev` created, and creates another with a password from the officer."""
    hsm = region.read()["hsm"]
    store = hsm["custom_key_store_id"]
    assert until_state(aws, store, "CONNECTED")["CloudHsmClusterId"] == hsm["cluster_id"]
    aws("disconnect-custom-key-store", "--custom-key-store-id", store)
    aws("delete-custom-key-store", "--custom-key-store-id", store)
    tenant, password_file = Path(hsm["trust_anchor_file"]).parent, hsm["officer_password_file"]
    officer = ("--tenant", str(tenant), "--passphrase-file", password_file, "--json")
    told = region.command("hsm", "service-user", "set", "kmsuser", *officer)
    assert told.returncode == 0, told.stderr
    store = aws(
        "create-custom-key-store",
        "--custom-key-store-name", "ours",
        "--cloud-hsm-cluster-id", hsm["cluster_id"],
        "--trust-anchor-certificate", f"file://{hsm['trust_anchor_file']}",
        "--key-store-password", json.loads(told.stdout)["Password"],
    )["CustomKeyStoreId"]  # fmt: skip
    aws("update-custom-key-store", "--custom-key-store-id", store, "--new-custom-key-store-name", "renamed")
    aws("connect-custom-key-store", "--custom-key-store-id", store)
    assert until_state(aws, store, "CONNECTED")["CustomKeyStoreName"] == "renamed"
    created = aws("create-key", "--origin", "AWS_CLOUDHSM", "--custom-key-store-id", store)["KeyMetadata"]
    assert (created["CustomKeyStoreId"], created["KeyState"]) == (store, "Enabled")


def test_keys_come_again_with_their_hsms_and_go_with_them(region: DevRegion) -> None:
    """Everything restarts, then one HSM dies, then the other."""
    kms = region.boto3(region.node("n1"))
    [store] = kms.describe_custom_key_stores()["CustomKeyStores"]
    in_store = {"Origin": "AWS_CLOUDHSM", "CustomKeyStoreId": store["CustomKeyStoreId"]}
    key = kms.create_key(**in_store)["KeyMetadata"]["KeyId"]
    blob = kms.encrypt(KeyId=key, Plaintext=b"ours")["CiphertextBlob"]
    before = region.read()["hsm"]
    region.stop()
    assert not any(Path(f"/proc/{pid}").exists() for pid in region.hsms())
    region.start()
    after = region.read()["hsm"]
    assert after["custom_key_store_id"] == store["CustomKeyStoreId"]
    assert (after["cluster_id"], after["kmip"]) == (before["cluster_id"], before["kmip"])
    for pid in region.hsms():
        assert kms.decrypt(CiphertextBlob=blob)["Plaintext"] == b"ours"
        os.kill(pid, signal.SIGKILL)
    assert refused(kms.decrypt, CiphertextBlob=blob) == "KMSInvalidStateException"
    assert kms.describe_key(KeyId=key)["KeyMetadata"]["KeyState"] == "Enabled"  # This matches AWS.


@pytest.mark.nightly
def test_keys_outlast_an_outage_of_their_hsms_but_not_their_loss(tmp_path: Path) -> None:
    """`dev` reports that it is ready only once the store works, even if the region has recorded an outage."""
    prefer_softhsm(tmp_path / "region")
    with dev_region(tmp_path / "region", "--nodes", "1", "--hsm", "2") as region:
        kms = region.boto3(region.node("n1"))
        in_store = {"Origin": "AWS_CLOUDHSM", "CustomKeyStoreId": region.read()["hsm"]["custom_key_store_id"]}
        key = kms.create_key(**in_store)["KeyMetadata"]["KeyId"]
        blob = kms.encrypt(KeyId=key, Plaintext=b"ours")["CiphertextBlob"]
        for pid in region.hsms():
            os.kill(pid, signal.SIGKILL)
        wait_for(lambda: kms.describe_custom_key_stores()["CustomKeyStores"][0]["ConnectionState"] == "FAILED")
        region.stop()
        region.start()
        assert kms.decrypt(CiphertextBlob=blob)["Plaintext"] == b"ours"
        nothing_brings_it_back(region, kms, key, blob, tmp_path)


@pytest.mark.nightly
@pytest.mark.parametrize("after_s", [1.5, 3.0, 4.5, 6.0, 7.5, 9.0] if FULL else [3.0, 7.5])
def test_first_start_that_was_killed_goes_on(tmp_path: Path, after_s: float) -> None:
    """Sends SIGKILL at some point during the creation of the cluster, its members and the store."""
    region = DevRegion(tmp_path / "region", "--nodes", "1", "--hsm", "2")
    prefer_softhsm(region.folder)  # With software tokens, the start would be over before most of the kills.
    first = subprocess.Popen(
        [sys.executable, "-m", "keycluster", "dev", "--dir", str(region.folder), "--nodes", "1", "--hsm", "2"],
        stdout=subprocess.DEVNULL,
    )
    time.sleep(after_s)  # The timing of the kill is the test's parameter.
    first.kill()
    first.wait()
    # On a fast machine the first run finished, and `start` waits for this file.
    region.dev_endpoints_file.unlink(missing_ok=True)
    try:
        hsm = region.start().read()["hsm"]
        in_store = {"Origin": "AWS_CLOUDHSM", "CustomKeyStoreId": hsm["custom_key_store_id"]}
        assert region.boto3(region.node("n1")).create_key(**in_store)["KeyMetadata"]["KeyState"] == "Enabled"
    finally:
        region.stop()


def refused(call: Callable[..., Any], **members: Any) -> str:
    with pytest.raises(ClientError) as error:
        call(**members)
    return str(error.value.response["Error"]["Code"])


def nothing_brings_it_back(region: DevRegion, kms: Any, key: str, blob: bytes, tmp_path: Path) -> None:
    """Checks that neither a restart, a new cluster nor reconnecting the old store recovers the key."""
    lost = region.read()["hsm"]
    region.stop()
    shutil.move(region.folder / "hsm", tmp_path / "lost")
    region.start()
    found = region.read()["hsm"]
    assert found["cluster_id"] != lost["cluster_id"]
    new_key = kms.create_key(Origin="AWS_CLOUDHSM", CustomKeyStoreId=found["custom_key_store_id"])["KeyMetadata"]
    assert kms.encrypt(KeyId=new_key["KeyId"], Plaintext=b"x")
    assert refused(kms.decrypt, CiphertextBlob=blob) == "KMSInvalidStateException"
    old = {"CustomKeyStoreId": lost["custom_key_store_id"]}
    kms.disconnect_custom_key_store(**old)
    moved = refused(kms.update_custom_key_store, **old, CloudHsmClusterId=found["cluster_id"])
    assert moved == "CloudHsmClusterNotRelatedException"
    kms.connect_custom_key_store(**old)

    def state() -> str:
        [entry] = kms.describe_custom_key_stores(**old)["CustomKeyStores"]
        return str(entry["ConnectionState"])

    deadline = time.monotonic() + WAIT_S_MAX
    while state() == "CONNECTING":
        assert time.monotonic() < deadline
        time.sleep(0.1)
    assert state() == "FAILED"
    assert refused(kms.encrypt, KeyId=key, Plaintext=b"x") == "KMSInvalidStateException"
