"""A long archive survives a damaged object and a wipe, on MinIO, SeaweedFS and Ceph, with and without Object Lock."""

import json
from contextlib import contextmanager
from dataclasses import replace

import boto3
import pytest
from botocore.config import Config

from keycluster.cluster.environment import Bucket
from keycluster.node.kms.config import ArchiveConfig
from keycluster.node.kms.upkeep.archive import segment_writer
from tests.support.health.patient import patient_region
from tests.support.integrations.ceph import PROFILE, Ceph
from tests.support.integrations.minio import PASSWORD, USER, minio_server, use_variables
from tests.support.integrations.recipes import workstation
from tests.support.integrations.servers import seaweedfs_options, server
from tests.support.node.kms.region_in_process import client_of
from tests.support.ports import free_port
from tests.support.programs import prefix_of
from tests.support.region.archived_region import FIRST, ArchivedRegion, until_archived

pytestmark = pytest.mark.timeout(1_200)

SEGMENTS = 1_010
LOCK = {"ObjectLockEnabled": "Enabled", "Rule": {"DefaultRetention": {"Mode": "COMPLIANCE", "Days": 1}}}


@contextmanager
def minio(directory):
    with minio_server(directory) as running:
        yield running.variables["AWS_ENDPOINT_URL_S3"], USER, PASSWORD


@contextmanager
def seaweedfs(directory):
    identity = {"name": "app", "actions": ["Admin"], "credentials": [{"accessKey": USER, "secretKey": PASSWORD}]}
    serve = f"{prefix_of('seaweedfs')}/bin/weed server -ip 127.0.0.1 -dir . -s3 -s3.config s3.json -volume.max 60"
    with workstation(directory) as shell:
        shell.save({"s3.json": json.dumps({"identities": [identity]})})
        with server(shell, serve + seaweedfs_options(port := free_port()), "weed", port):
            yield f"http://127.0.0.1:{port}", USER, PASSWORD


@contextmanager
def ceph(directory):
    with workstation(directory) as shell, Ceph(shell).running() as url:
        yield url, PROFILE["aws_access_key_id"], PROFILE["aws_secret_access_key"]


@pytest.fixture(scope="module", params=[minio, seaweedfs, ceph])
def s3(request, tmp_path_factory):
    with request.param(tmp_path_factory.mktemp("store")) as (url, user, secret), pytest.MonkeyPatch.context() as patch:
        use_variables(patch, {"AWS_ENDPOINT_URL_S3": url, "AWS_ACCESS_KEY_ID": user, "AWS_SECRET_ACCESS_KEY": secret})
        config = Config(proxies={}, request_checksum_calculation="when_required")
        yield boto3.Session(user, secret, region_name="us-east-1").client("s3", endpoint_url=url, config=config)


def names(s3, bucket):
    pages = s3.get_paginator("list_objects_v2").paginate(Bucket=bucket)
    return sorted({found["Key"] for page in pages for found in page.get("Contents", [])})


@pytest.mark.parametrize("bucket", ["plain", "locked"])
async def test_damage_and_a_wipe_and_then_a_restore(s3, bucket, tmp_path, monkeypatch):
    """A locked bucket keeps what a dead region wrote. A plain one needs the region to notice, and to begin again."""
    s3.create_bucket(Bucket=bucket, **({"ObjectLockEnabledForBucket": True} if bucket == "locked" else {}))
    if bucket == "locked":
        s3.put_object_lock_configuration(Bucket=bucket, ObjectLockConfiguration=LOCK)
    for name in ("INTERVAL_S", "URGENT_INTERVAL_S"):
        monkeypatch.setattr(segment_writer, name, 0.005)
    archive, place = ArchiveConfig(Bucket(bucket, "archive")), f"s3://{bucket}"

    def adjust(config):
        return replace(config, archive=archive)

    with ArchivedRegion(tmp_path / "new", None) as new:
        new.prepare(FIRST)
        restore = ("region", "restore", place, *new.config(FIRST), "--endpoints", str(new.endpoints), *new.shares)
        async with patient_region(tmp_path, adjust=adjust, name="on-prem-1", seconds_max=1_000) as old:
            await old.run(f"recovery-key create --shares 1/1 --shares-to {new.folder}/shares")
            async with client_of(old.region, "n0") as client:
                await until_archived(client)
                blobs = []
                for _ in range(SEGMENTS):
                    key = (await client.create_key()).key_metadata.key_id
                    await old.region.node("n0").archiver._segments.flush()
                    blobs.append((await client.encrypt(key_id=key, plaintext=b"kept")).ciphertext_blob)
            await old.region.kill("n0")
            assert "is intact" in new.run("backup", "verify", place)

            *_, damaged, _, last = (name for name in names(s3, bucket) if name.endswith(".kcchanges"))
            if bucket == "locked":
                s3.delete_object(Bucket=bucket, Key=last)
                assert "--hidden-versions" in new.run(*restore, status=1)
            s3.put_object(Bucket=bucket, Key=damaged, Body=b"", ContentMD5="1B2M2Y8AsgTpgAmY7PhCfg==")
            await old.run(f"backup verify {place}", status=1)
            assert damaged.rpartition("/")[2] in old.output
            for name in names(s3, bucket):
                s3.delete_object(Bucket=bucket, Key=name)
            assert ("--hidden-versions" in new.run(*restore, status=1)) == (bucket == "locked")
            if bucket == "plain":
                await old.region.start("n0")
                await old.finds("backups", "began again")
                async with client_of(old.region, "n0") as client:
                    await until_archived(client)
        new.run(*restore, *["--hidden-versions"] * (bucket == "locked"))
        new.start(FIRST)
        async with new.client() as client:
            assert {(await client.decrypt(ciphertext_blob=blob)).plaintext for blob in blobs} == {b"kept"}
