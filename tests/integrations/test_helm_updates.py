"""The Helm chart keeps the real StatefulSet controller from stopping a majority. The test plays the kubelet."""

import json
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta

import pytest

from tests.support.integrations.kubernetes import control_plane
from tests.support.paths import TESTS
from tests.support.waiting import wait_for

pytestmark = pytest.mark.timeout(600)

CHART = TESTS.parent / "deploy/helm/keycluster"
RELEASE_0_3_0 = "ee4b82c"
REQUIRED_BY_0_3_0 = "region=on-prem-1,image.repository=registry.example/keycluster,seal.keySecret=seal"
REQUIRED = f"{REQUIRED_BY_0_3_0},noBucket=true"
SETTLE_S = 5
"""The time in which the controller would have deleted a pod."""


@pytest.fixture(scope="module")
def plane(tmp_path_factory):
    with control_plane(tmp_path_factory.mktemp("kubernetes")) as plane:
        plane.start_controllers()
        yield plane


class Release:
    def __init__(self, plane, namespace):
        self.plane, self.namespace, self.path = plane, namespace, f"/api/v1/namespaces/{namespace}/pods"
        self.down = set()
        plane.kubectl("create", "namespace", namespace)

    def helm(self, *arguments, chart=CHART, check=True):
        return self.plane.run("helm", "-n", self.namespace, *arguments, "keycluster", chart, check=check)

    def upgrade(self, values, **options):
        return self.helm("upgrade", "--reuse-values", "--set", values, **options)

    def step(self):
        """Reports each pod as ready unless it is `down`, and ends terminating pods. Returns each node's image tag."""
        tags, since = {}, (datetime.now(UTC) - timedelta(minutes=10)).strftime("%Y-%m-%dT%H:%M:%SZ")
        for pod in self.plane.request("GET", self.path)[1]["items"]:
            name, is_node = pod["metadata"]["name"], "hostname" in pod["spec"]
            if "deletionTimestamp" in pod["metadata"]:
                self.plane.request("DELETE", f"{self.path}/{name}?gracePeriodSeconds=0")
                continue
            ready = {"type": "Ready", "status": str(is_node and name not in self.down), "lastTransitionTime": since}
            if is_node:
                tags[name] = pod["spec"]["containers"][0]["image"].rpartition(":")[2]
            if ready["status"] not in [
                one["status"] for one in pod["status"].get("conditions", []) if one["type"] == "Ready"
            ]:
                pod["status"] |= {"phase": "Running" if is_node else "Succeeded", "conditions": [ready]}
                self.plane.request("PUT", f"{self.path}/{name}/status", pod)
        return [tags[name] for name in sorted(tags)]

    def until(self, tags):
        wait_for(lambda: self.step() == tags, seconds_max=120, explain=lambda: str(self.step()))
        self.stays(tags)

    def stays(self, tags):
        for _ in range(SETTLE_S * 5):
            assert self.step() == tags
            time.sleep(0.2)


def test_an_update_waits_while_another_node_is_down(plane):
    release = Release(plane, "update")
    release.helm("install", "--set", f"{REQUIRED},image.tag=first")
    release.down = {"keycluster-0"}
    release.until(["first"] * 3)
    release.upgrade("image.tag=old,protectQuorum=false")
    release.until(["old"] * 3)
    release.upgrade("protectQuorum=true")
    plane.run("helm", "-n", "update", "uninstall", "keycluster")
    release.stays(["old"] * 3)  # No garbage collector runs.
    plane.kubectl("-n", "update", "delete", "pods", "--all", "--wait=false")
    release.helm("install", "--set", f"{REQUIRED},image.tag=old")
    release.down = {"keycluster-0"}
    release.until(["old"] * 3)
    release.upgrade("image.tag=new")
    release.stays(["old"] * 3)
    release.down = {"keycluster-2"}  # The first pod recovers, and the updated one doesn't become ready.
    release.until(["old", "old", "new"])
    release.down = {"keycluster-0"}  # A pod fails in the middle of the update.
    release.until(["old", "old", "new"])
    plane.kubectl("-n", "update", "delete", "pod", "keycluster-0", "--wait=false")  # The update may be its remedy.
    release.until(["new", "old", "new"])
    release.down = set()
    release.until(["new"] * 3)


def test_replicas_are_lowered_only_after_the_nodes_have_left(plane):
    release = Release(plane, "scale")
    release.helm("install", "--set", f"{REQUIRED},image.tag=one,replicas=5")
    release.until(["one"] * 5)
    assert "keycluster-3 is still a member" in release.upgrade("replicas=3", check=False).stderr
    assert "empty volumes" in release.upgrade("fullnameOverride=other", check=False).stderr
    plane.kubectl("-n", "scale", "scale", "statefulset", "keycluster", "--replicas=3")
    release.stays(["one"] * 5)
    release.down = {"keycluster-3", "keycluster-4"}  # A removed node exits.
    release.until(["one"] * 3)
    release.upgrade("replicas=3")
    plane.kubectl("-n", "scale", "scale", "statefulset", "keycluster", "--replicas=0")
    release.until([])


def test_a_release_of_the_0_3_0_chart_is_upgraded_only_while_it_is_healthy(plane, tmp_path):
    archive = subprocess.check_output(["git", "archive", RELEASE_0_3_0, "deploy/helm/keycluster"], cwd=TESTS.parent)
    subprocess.run(["tar", "--extract"], input=archive, cwd=tmp_path, timeout=60, check=True)
    release = Release(plane, "released")
    release.helm("install", "--set", REQUIRED_BY_0_3_0, chart=tmp_path / "deploy/helm/keycluster")
    release.down = {"keycluster-0"}
    release.until(["0.3.0"] * 3)
    assert "only 2 of 3 nodes are ready" in release.upgrade("image.tag=new,noBucket=true", check=False).stderr
    release.down = set()
    release.until(["0.3.0"] * 3)
    release.upgrade("image.tag=new,noBucket=true")
    release.until(["new"] * 3)
    [pod, *_] = [one for one in plane.request("GET", release.path)[1]["items"] if "hostname" in one["spec"]]
    assert pod["spec"]["securityContext"]["runAsUser"] == 780  # `--reuse-values` gives it none of the new defaults.


def test_install_with_wait_needs_only_the_required_values(plane):
    """The storage class binds a volume only for a pod, which the backups' volume would lack until the first night."""
    objects = [
        {
            "apiVersion": "storage.k8s.io/v1",
            "kind": "StorageClass",
            "metadata": {"name": "local", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}},
            "provisioner": "kubernetes.io/no-provisioner",
            "volumeBindingMode": "WaitForFirstConsumer",
        }
    ]
    for zone in "abcd":
        size = {"cpu": "8", "memory": "32Gi", "pods": "50"}
        labels = {"topology.kubernetes.io/zone": zone, "kubernetes.io/hostname": zone}
        spec = {"capacity": {"storage": "10Gi"}, "accessModes": ["ReadWriteOnce"], "hostPath": {"path": f"/{zone}"}}
        objects += [
            {
                "apiVersion": "v1",
                "kind": "Node",
                "metadata": {"name": zone, "labels": labels},
                "status": {"capacity": size},
            },
            {
                "apiVersion": "v1",
                "kind": "PersistentVolume",
                "metadata": {"name": zone},
                "spec": spec | {"storageClassName": "local"},
            },
        ]
    for namespace in ("update", "scale", "released"):  # Their pending claims would take the volumes.
        plane.kubectl("-n", namespace, "delete", "statefulsets,jobs,pods", "--all", "--wait=false")
    plane.kubectl("create", "-f", "-", input="\n".join(map(json.dumps, objects)))
    plane.kubectl("taint", "nodes", "--all", "node.kubernetes.io/not-ready-")
    release = Release(plane, "wait")
    with ThreadPoolExecutor(1) as thread:
        installing = thread.submit(release.helm, "install", "--set", REQUIRED, "--wait", "--timeout=50s")
        wait_for(lambda: installing.done() or plane.kubectl("-n", "wait", "get", "pvc").stdout.count("Bound") == 4)
        wait_for(lambda: release.step() is None or installing.done())
        installing.result()
