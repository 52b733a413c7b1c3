"""docs/keys/multi-region.md, "Losing a region", followed to the letter with two regions of real processes."""

import gzip
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.region.dev_region import COMMAND_S_MAX, DevRegion
from tests.support.site.page import ROOT, blocks
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(600), pytest.mark.product_timing]
LOST, LEFT = "us-east-1", "eu-west-1"


def test_the_surviving_region_decrypts_everything_and_rotates_after_a_promotion(tmp_path):
    promote, drop = blocks("sh", (ROOT / "docs/keys/multi-region.md").read_text())["Losing a region"]
    dev = DevRegion(tmp_path / "dev", "--nodes", "3", "--regions", f"{LOST},{LEFT}")

    def run(region, script):
        environment = {"PATH": f"{Path(sys.executable).parent}:{os.defpath}", "HOME": str(tmp_path), "LOST": LOST}
        connected = f'keycluster() {{ command keycluster "$@" --endpoints {dev.endpoints_file} --region {region}; }}\n'
        done = subprocess.run(
            ["/bin/bash", "-ec", connected + script],
            env=environment,
            capture_output=True,
            text=True,
            timeout=COMMAND_S_MAX,
            check=False,
        )
        print(f"[{region}] $ {script.strip()}\n{done.stdout}{done.stderr}")
        assert done.returncode == 0
        return done.stdout.strip()

    def rotate(client, key):
        before = client.describe_key(KeyId=key)["KeyMetadata"]["CurrentKeyMaterialId"]
        client.rotate_key_on_demand(KeyId=key)
        wait_for(lambda: client.describe_key(KeyId=key)["KeyMetadata"]["CurrentKeyMaterialId"] != before)

    try:
        dev.start()
        # With boto3's own retries, because one of six nodes on a busy machine can lose its lease for a moment.
        lost, left = (dev.boto3(dev.nodes(name)[0], region_name=name, config=None) for name in (LOST, LEFT))
        once = dev.boto3(dev.nodes(LEFT)[0], region_name=LEFT)  # Decrypt must survive the loss without a retry.
        keys = [run(LOST, f"keycluster key create --multi-region --alias alias/{name}") for name in ("stays", "moves")]
        for name in ("stays", "moves"):
            assert f":{LEFT}:" in run(LOST, f"keycluster key replicate alias/{name} {LEFT} --tag team=a")
        wait_for(lambda: len(left.list_keys()["Keys"]) == len(keys))
        blobs = []
        for key in keys * 2:
            rotate(lost, key)
            blobs.append(lost.encrypt(KeyId=key, Plaintext=b"secret")["CiphertextBlob"])
        run(LOST, f"keycluster key set-primary alias/moves {LEFT}")
        wait_for(lambda: "PRIMARY" in run(LEFT, f"keycluster key describe {keys[1]} --brief --json"))
        for node in dev.nodes(LOST):
            dev.kill_node(node.id, LOST)

        assert [once.decrypt(CiphertextBlob=blob)["Plaintext"] for blob in blobs] == [b"secret"] * 4
        assert run(LEFT, promote) == f"arn:aws:kms:{LEFT}:123456789012:key/{keys[0]} is the primary"
        rotate(left, keys[0])
        left.rotate_key_on_demand(KeyId=keys[1])
        assert "waiting for replicas" in run(LEFT, f"keycluster key describe {keys[1]}")
        run(LEFT, drop)
        rotate(left, keys[1])
        assert [once.decrypt(CiphertextBlob=blob)["Plaintext"] for blob in blobs] == [b"secret"] * 4

        def recorded(name):
            files = (dev.folder / "objects").rglob(f"*_CloudTrail_{LEFT}_*.json.gz")
            records = (record for file in files for record in json.loads(gzip.decompress(file.read_bytes()))["Records"])
            return [record for record in records if record["eventName"] == name]

        wait_for(lambda: len(recorded("CreateKey")) == len(keys) and recorded("UpdatePrimaryRegion"))
        for record in recorded("CreateKey"):
            assert record["serviceEventDetails"]["callerArn"] == "arn:aws:iam::123456789012:root"
            assert record["requestParameters"]["tags"] == [{"tagKey": "team", "tagValue": "a"}]
        print(recorded("CreateKey")[0], recorded("UpdatePrimaryRegion")[0])
    finally:
        dev.stop()
