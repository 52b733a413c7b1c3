"""A custom key store's whole life: AWS's own tools at two nodes of a region, and two HSM nodes of the tenant's."""

import json
import os
import sys
from functools import partial
from pathlib import Path
from typing import Any

import boto3
import pytest
import trio
from botocore.config import Config
from botocore.exceptions import ClientError

from keycluster.cluster.schema.records import Table
from keycluster.cluster.state_machine.keys import descriptions
from keycluster.cluster.types import SECOND
from keycluster.cluster.wire.hsm import Keys, ListKeys
from keycluster.node.common.identity.pki import to_pem
from keycluster.node.kms.serving.key_stores import deletions
from keycluster.node.kms.upkeep import maintenance
from tests.support.node.hsm.cluster_in_process import HsmCluster, hsm_cluster
from tests.support.node.kms.region_in_process import ACCESS_KEY, RegionInProcess, region_in_process
from tests.support.node.kms.serving.key_stores.registering import register


class Kms:
    """boto3 at one node. It blocks, so each call has a thread."""

    def __init__(self, region: RegionInProcess, name: str) -> None:
        self._client = boto3.client(
            "kms",
            region_name="us-east-1",
            endpoint_url=f"http://{region.config(name).aws.advertised}",
            aws_access_key_id=ACCESS_KEY.access_key_id,
            aws_secret_access_key=ACCESS_KEY.secret,
            config=Config(retries={"mode": "standard", "total_max_attempts": 5}),
        )

    async def ask(self, operation: str, **members: Any) -> Any:
        return await trio.to_thread.run_sync(partial(getattr(self._client, operation), **members))

    async def code(self, operation: str, **members: Any) -> str:
        with pytest.raises(ClientError) as refused:
            await self.ask(operation, **members)
        return str(refused.value.response["Error"]["Code"])


async def aws(region: RegionInProcess, *command: str) -> Any:
    """Runs the AWS CLI and returns its output."""
    surroundings = {
        **os.environ,
        "AWS_ACCESS_KEY_ID": ACCESS_KEY.access_key_id,
        "AWS_SECRET_ACCESS_KEY": ACCESS_KEY.secret,
        "AWS_DEFAULT_REGION": "us-east-1",
        "AWS_ENDPOINT_URL_KMS": f"http://{region.config('n0').aws.advertised}",
    }
    program = [sys.executable, "-m", "awscli", "kms", *command]
    done = await trio.run_process(program, env=surroundings, capture_stdout=True)
    return json.loads(done.stdout) if done.stdout else None


async def until(kms: Kms, store: str, state: str) -> None:
    with trio.fail_after(30):
        while (await described(kms, store))["ConnectionState"] != state:  # noqa: ASYNC110  # As a user would.
            await trio.sleep(0.02)


async def described(kms: Kms, store: str) -> Any:
    [entry] = (await kms.ask("describe_custom_key_stores", CustomKeyStoreId=store))["CustomKeyStores"]
    return entry


async def hsm_keys(cluster: HsmCluster) -> list[int]:
    """Returns the number of keys at each HSM."""
    found = []
    for member in cluster.members:
        async with cluster.officer.link(member) as link:
            found.append(len((await link.ask(ListKeys(), Keys)).keys))
    return found


@pytest.mark.slow
@pytest.mark.real_argon2
async def test_boto3_takes_a_store_through_its_life(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Creates, connects, uses, disconnects, reconnects, empties and deletes a store. Both nodes see each step."""
    for module in (maintenance, deletions):
        monkeypatch.setattr(module, "LOOK_EVERY_S", 0.1)
    async with hsm_cluster(tmp_path / "hsm") as cluster, region_in_process(tmp_path) as region:
        await region.found("n0")
        await region.join("n1", az="b")
        await region.all_serve()
        await register(cluster, region, tmp_path)
        one, other = Kms(region, "n0"), Kms(region, "n1")

        asked = {
            "CustomKeyStoreName": "ours",
            "CloudHsmClusterId": cluster.cluster_id,
            "TrustAnchorCertificate": to_pem(cluster.tenant_ca),
            "KeyStorePassword": cluster.password,
        }
        store = (await one.ask("create_custom_key_store", **asked))["CustomKeyStoreId"]
        entry = await described(other, store)
        assert {name: entry[name] for name in asked if name in entry} == {
            name: value for name, value in asked.items() if name != "KeyStorePassword"
        }
        assert (entry["ConnectionState"], entry["CustomKeyStoreType"]) == ("DISCONNECTED", "AWS_CLOUDHSM")
        in_store = {"Origin": "AWS_CLOUDHSM", "CustomKeyStoreId": store}
        assert await other.code("create_key", **in_store) == "CustomKeyStoreInvalidStateException"

        await other.ask("connect_custom_key_store", CustomKeyStoreId=store)
        await until(one, store, "CONNECTED")
        key = (await one.ask("create_key", **in_store))["KeyMetadata"]
        assert key["CustomKeyStoreId"] == store
        assert key["CloudHsmClusterId"] == cluster.cluster_id
        assert await hsm_keys(cluster) == [1, 1]
        sealed = (await one.ask("encrypt", KeyId=key["KeyId"], Plaintext=b"attack at dawn"))["CiphertextBlob"]
        assert (await other.ask("decrypt", CiphertextBlob=sealed))["Plaintext"] == b"attack at dawn"

        await one.ask("disconnect_custom_key_store", CustomKeyStoreId=store)
        assert await other.code("decrypt", CiphertextBlob=sealed) == "KMSInvalidStateException"
        assert (await other.ask("describe_key", KeyId=key["KeyId"]))["KeyMetadata"]["KeyState"] == "Unavailable"
        await one.ask("connect_custom_key_store", CustomKeyStoreId=store)
        await until(other, store, "CONNECTED")
        assert (await other.ask("decrypt", CiphertextBlob=sealed))["Plaintext"] == b"attack at dawn"

        assert (
            await one.code("delete_custom_key_store", CustomKeyStoreId=store) == "CustomKeyStoreInvalidStateException"
        )
        monkeypatch.setattr(descriptions, "DAY", SECOND // 100)
        await one.ask("schedule_key_deletion", KeyId=key["KeyId"], PendingWindowInDays=7)
        await region.until(lambda: region.stored("n0", key["KeyId"]) is None)
        view = region.node("n0").request_server.context.view
        await region.until(lambda: not view.scan(Table.HSM_DELETIONS, limit=1))
        assert await hsm_keys(cluster) == [0, 0]
        await one.ask("disconnect_custom_key_store", CustomKeyStoreId=store)
        await one.ask("delete_custom_key_store", CustomKeyStoreId=store)
        assert (await other.ask("describe_custom_key_stores"))["CustomKeyStores"] == []


@pytest.mark.nightly
@pytest.mark.real_argon2
async def test_aws_cli_takes_a_store_through_its_life(tmp_path: Path) -> None:
    async with hsm_cluster(tmp_path / "hsm") as cluster, region_in_process(tmp_path) as region:
        await region.found("n0")
        await register(cluster, region, tmp_path)
        options = [
            "--custom-key-store-name=ours",
            f"--cloud-hsm-cluster-id={cluster.cluster_id}",
            f"--trust-anchor-certificate=file://{tmp_path}/tenant/ca.pem",
            f"--key-store-password={cluster.password}",
        ]
        store = (await aws(region, "create-custom-key-store", *options))["CustomKeyStoreId"]
        named = f"--custom-key-store-id={store}"
        await aws(region, "connect-custom-key-store", named)
        await until(Kms(region, "n0"), store, "CONNECTED")
        await aws(region, "disconnect-custom-key-store", named)
        [entry] = (await aws(region, "describe-custom-key-stores", named))["CustomKeyStores"]
        assert entry["ConnectionState"] == "DISCONNECTED"
        await aws(region, "delete-custom-key-store", named)
