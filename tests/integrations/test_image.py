"""The container image serves as a non-root user, reports its health, and delivers the audit trail to a bucket.

`KEYCLUSTER_IMAGE_STORE` names a directory that keeps the base images from run to run.
"""

import gzip
import json
import os
import shutil
from collections.abc import Iterator
from pathlib import Path

import boto3
import pytest

from tests.support.integrations.image import Container, ImageStore, entry_points
from tests.support.integrations.minio import Minio, minio_server
from tests.support.ports import free_address, free_port
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.timeout(3_600), pytest.mark.skipif(os.geteuid() != 0, reason="debootstrap needs root")]


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ImageStore]:
    kept = os.environ.get("KEYCLUSTER_IMAGE_STORE")
    directory = Path(kept) if kept else tmp_path_factory.mktemp("store")
    store = ImageStore(directory)
    store.build()
    yield store
    if not kept:  # It takes gigabytes. All mounts were in namespaces that have exited.
        assert str(directory) not in Path("/proc/self/mounts").read_text()
        shutil.rmtree(directory)


@pytest.fixture
def container(store: ImageStore, tmp_path: Path) -> Iterator[Container]:
    container = Container(store, tmp_path)
    yield container
    container.remove()


@pytest.fixture
def minio(tmp_path: Path) -> Iterator[Minio]:
    with minio_server(tmp_path, "trail") as minio:
        yield minio


def round_trip(container: Container, *region: str) -> str:
    """Uses the node with boto3 from outside the container. Returns the ARN of a new key."""
    variables = json.loads(container.run("keycluster", "env", "--json", *region))
    keys = variables["AWS_ACCESS_KEY_ID"], variables["AWS_SECRET_ACCESS_KEY"]
    session = boto3.Session(*keys, region_name=variables["AWS_REGION"])
    kms = session.client("kms", endpoint_url=variables["AWS_ENDPOINT_URL"])
    key = kms.create_key()["KeyMetadata"]["Arn"]
    blob = kms.encrypt(KeyId=key, Plaintext=b"from outside")["CiphertextBlob"]
    assert kms.decrypt(CiphertextBlob=blob)["Plaintext"] == b"from outside"
    return key


def test_a_node_serves_without_root_and_delivers_its_trail(container: Container, minio: Minio) -> None:
    ports = "".join(f'{name} = {{listen = "{free_address()}"}}\n' for name in ("peer", "native", "aws", "metrics"))
    (container.volumes["/etc/keycluster"] / "node.toml").write_text(
        'region = "on-prem-1"\nnode = "n1"\naz = "a"\ndata = "/var/lib/keycluster/data"\n'
        f'seal = {{kind = "key-file", path = "seal.key"}}\n{ports}'
        'audit = {objects = "s3://trail", deliver_seconds = 1}\nserve = {processes = 2}\n'
    )
    container.variables = minio.variables
    region = "--endpoints", "/etc/keycluster/region.json"
    init = "region", "init", "--config", "/etc/keycluster/node.toml", "--accept-risk", "seal-on-data-disk"
    container.run("keycluster", *init, *region)
    assert not container.is_healthy()

    def delivered() -> set[tuple[str, str]]:
        names = [name for name in minio.names("trail") if "/CloudTrail/" in name]
        files = (minio.s3.get_object(Bucket="trail", Key=name)["Body"].read() for name in names)
        records = (record for file in files for record in json.loads(gzip.decompress(file))["Records"])
        return {(record["eventName"], used["ARN"]) for record in records for used in record.get("resources", [])}

    with container.started() as process:
        wait_for(container.is_healthy)
        wait_for(lambda: len(entry_points(process)) >= 2)
        assert {number for inside in entry_points(process) for number in (*inside.uids(), *inside.gids())} == {780}
        key = round_trip(container, *region)
        wait_for(lambda: {("CreateKey", key), ("Encrypt", key), ("Decrypt", key)} <= delivered())


def test_dev_runs_in_the_image(container: Container) -> None:
    region = "--dir", "/var/lib/keycluster/dev"
    assert not container.is_healthy()
    with container.started("dev", *region, "--nodes", "1", "--port-base", str(free_port(32))):
        wait_for(container.is_healthy)
        round_trip(container, *region)


def test_the_image_has_the_extras(container: Container) -> None:
    container.run("python", "-c", "import boto3, google.protobuf, h2, obstore, keycluster.console.server")


def test_the_image_trusts_the_system_s_cas(container: Container) -> None:
    container.run("python", "-c", "import os, ssl; assert len(os.listdir(ssl.get_default_verify_paths().capath)) > 100")


def test_the_image_offers_post_quantum_tls(container: Container) -> None:
    check = "assert max(system_groups().shared) >= POST_QUANTUM_FROM"
    container.run("python", "-c", f"from keycluster.node.common.system.client_hello import *; {check}")
