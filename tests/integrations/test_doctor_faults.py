"""The faults of health/test_doctor.py that need many nodes, and `config check` against MinIO."""

import json

import pytest

from keycluster.cli.main import main
from keycluster.node.kms.serving.key_stores import member_link
from tests.support.health.patient import patient_region
from tests.support.integrations.minio import minio_server, use_variables
from tests.support.node.cheap_argon2 import use_cheap_argon2
from tests.support.node.hsm.cluster_in_process import hsm_cluster
from tests.support.node.kms.linked_regions import WEST, link, running_region
from tests.support.node.kms.serving.key_stores.whole_nodes import create_store
from tests.support.region.hosts import Hosts

pytestmark = pytest.mark.product_timing


async def test_quorum(tmp_path):
    async with patient_region(tmp_path, azs="abc") as patient:
        for name in ("n1", "n2"):
            await patient.region.kill(name)
        assert (await patient.finds("quorum", "no majority: 1 of 3"))["severity"] == "critical"
        await patient.region.start("n1")
        await patient.finds("quorum", "one more failure")
        await patient.region.start("n2")
        await patient.passes("quorum")


async def test_nodes(tmp_path):
    async with patient_region(tmp_path, azs="abca") as patient:
        await patient.region.kill("n3")
        finding = await patient.finds("nodes", "n3 doesn't respond")
        assert finding["command"] == "systemctl start keycluster"
        await patient.region.start("n3")
        await patient.passes("nodes")


async def test_zones(tmp_path):
    async with patient_region(tmp_path, azs="aab") as patient:
        await patient.finds("zones", "losing AZ a would stop the region: it has 2 of 3 voters")
        await patient.region.join("n3", az="c")
        await patient.finds("zones", "it has 2 of 4 voters")
        await patient.region.join("n4", az="b")
        await patient.passes("zones")


async def test_links(tmp_path):
    async with patient_region(tmp_path) as patient, running_region(tmp_path / WEST, WEST) as west:
        await link(patient.region, west)
        await west.kill("n0")
        await patient.run((await patient.finds("links", f"the link to {WEST} is down"))["command"])
        await west.start("n0")
        await patient.passes("links")


async def test_key_stores(tmp_path, monkeypatch):
    use_cheap_argon2(monkeypatch)
    monkeypatch.setattr(member_link, "PAUSE_S_MAX", 0.2)
    async with hsm_cluster(tmp_path / "hsms") as cluster, patient_region(tmp_path, azs="ab") as patient:
        store = await create_store(patient.region, cluster)
        for place in (0, 1):
            await cluster.stop(place)
        await patient.finds("key-stores", store)
        for place in (0, 1):
            await cluster.start(place)
        await patient.passes("key-stores")


def test_config_check_names_each_fault_of_a_bucket(tmp_path, monkeypatch, capsys):
    """It creates nothing, unless it is allowed to."""
    Hosts(tmp_path).configure(
        "a", az="a", settings='[audit]\nobjects = "s3://trail"\n[archive]\nobjects = "s3://archive"\n'
    )

    def check(variables, *flags):
        (tmp_path / "env").write_text("".join(f"{name}={value}\n" for name, value in variables.items()))
        use_variables(monkeypatch, variables)  # The command sets them too, and this undoes that.
        status = main(["config", "check", f"{tmp_path}/a/node.toml", "--env-file", f"{tmp_path}/env", "--json", *flags])
        found = json.loads(capsys.readouterr().out)
        assert status == bool(found["Errors"])
        skipped_buckets = [text for text in found["Skipped"] if not text.startswith("data:")]
        return [text.rpartition("//")[2] for text in found["Errors"]], len(skipped_buckets)

    with minio_server(tmp_path, "trail") as minio:
        assert check(minio.variables) == (["archive: NoSuchBucket"], 1)
        minio.s3.create_bucket(Bucket="archive")
        assert check(minio.variables) == ([], 2)
        assert minio.names("trail") == minio.names("archive") == set()
        wrong = minio.variables | {"AWS_SECRET_ACCESS_KEY": "wrong-secret"}
        assert check(wrong) == (["trail: SignatureDoesNotMatch", "archive: SignatureDoesNotMatch"], 0)
        errors, _ = check(minio.variables_allowing("s3:PutObject"), "--write-probe")
        assert errors == ["archive: AccessDenied: the archive needs s3:ListBucket"]
        errors, _ = check(minio.variables_allowing("s3:GetObject", "s3:ListBucket"))
        assert errors[0] == "trail: AccessDenied: the credentials need s3:PutObject"
        assert check(minio.variables) == ([], 0)
