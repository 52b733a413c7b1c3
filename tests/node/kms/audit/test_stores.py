"""Each node delivers to its configured destination, or reports at startup that something is missing."""

import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from keycluster.cluster.environment import Bucket, Environment, ObjectStoreUnfit
from keycluster.node.common.object_stores.directory_store import DirectoryStore
from keycluster.node.common.system.environment import real_environment
from keycluster.node.kms.audit.stores import object_store
from keycluster.node.kms.config import NodeConfig, parse_config
from keycluster.simulations.region.environment.objects import SimObjectStore

NODE = """
region = "us-east-1"
node = "n1"
az = "a"
data = "/var/lib/keycluster"
seal = {kind = "passphrase"}
peer = {listen = "127.0.0.1:7801"}
native = {listen = "127.0.0.1:7802"}
aws = {listen = "127.0.0.1:7803"}
"""


def node(audit: str = "") -> NodeConfig:
    return parse_config(f"{NODE}\n[audit]\n{audit}".encode(), folder=Path("/etc"))


@pytest.fixture
def environment() -> Environment:
    return real_environment()


@pytest.mark.parametrize(
    ("audit", "place"), [("", "/var/lib/keycluster/objects"), ("objects = '/mnt/trail'", "/mnt/trail")]
)
def test_folders_are_kept_in_order(environment: Environment, audit: str, place: str) -> None:
    store, actors, _ = object_store(node(audit), environment, dict)
    assert isinstance(store, DirectoryStore)
    assert str(store) == place
    assert [actor.name for actor in actors] == ["audit retention", "audit node list"]


def test_buckets_come_from_the_environment(environment: Environment) -> None:
    """This lets a simulation supply its own. Nothing is deleted from buckets."""
    opened: list[Bucket] = []
    simulated = SimObjectStore(1)
    environment = replace(environment, open_bucket=lambda bucket: (opened.append(bucket), simulated)[1])
    assert object_store(node("objects = 's3://trail/kms'"), environment, dict)[:2] == (simulated, ())
    assert opened == [Bucket("trail", "kms")]


def test_missing_package_is_named(environment: Environment, monkeypatch: pytest.MonkeyPatch) -> None:
    """The one-line error names it. Nodes without a bucket don't import it."""
    monkeypatch.delitem(sys.modules, "keycluster.node.common.object_stores.bucket", raising=False)
    monkeypatch.setitem(sys.modules, "obstore", None)  # type: ignore[arg-type]  # Then its import fails.
    object_store(node(), environment, dict)
    with pytest.raises(
        ObjectStoreUnfit,
        match=r"^s3://trail needs the package obstore: .* pip install '\.\[s3\]'$",
    ):
        object_store(node("objects = 's3://trail'"), environment, dict)


def test_region_without_buckets_says_so(environment: Environment) -> None:
    bare: dict[str, Any] = {
        name: getattr(environment, name) for name in ("clock", "entropy", "disk", "network", "helpers", "audit_disk")
    }
    with pytest.raises(ObjectStoreUnfit, match="s3://trail can't be reached from here"):
        object_store(node("objects = 's3://trail'"), Environment(**bare), dict)
