"""`keycluster kubernetes init-pod` with an in-memory Kubernetes API. tests/integrations/ has a real one."""

import copy
import itertools
import json
import re
import shutil
import subprocess
import sys
from contextlib import ExitStack

import pytest

from keycluster.cli.common.output import CommandFailed
from keycluster.cli.common.secret_places import check_new_seals
from keycluster.kubernetes.api_client import ApiError, KubernetesApi
from keycluster.kubernetes.errors import SetupError
from keycluster.kubernetes.pod_setup import PodSetup, Settings
from keycluster.node.common.identity.pki import to_pem
from keycluster.node.common.seals.sealing import open_secrets
from keycluster.node.common.seals.source import open_seal
from keycluster.node.common.system.environment import real_environment
from keycluster.node.kms.config import load_config
from tests.support.officers import officer_options, run_approved
from tests.support.ports import free_address
from tests.support.waiting import wait_for

PODS = ["kms-0", "kms-1", "kms-2"]
TEMPLATE = """region = "on-prem-1"
node = "${{NODE}}"
az = "${{AZ}}"
data = "{}/data"
seal = {{kind = "key-file", path = "seal.key"}}
peer.listen = "{}"
native.listen = "{}"
aws.listen = "{}"
metrics.listen = ""
serve.processes = 1
"""


class MemoryApi(KubernetesApi):
    """Keeps objects in a dictionary, with the API server's check of resource versions."""

    def __init__(self):
        self.objects = {f"host-{pod}": {"metadata": {"labels": {"zone": f"zone-{pod[-1]}"}}} for pod in PODS}
        for name, kind in (("operator", "Secret"), ("backup", "Secret"), ("ca", "ConfigMap")):
            self.objects[name] = {"kind": kind, "metadata": {"resourceVersion": 0}}
        self.intercept = lambda request: request()
        """Runs each request, and may fail or delay it."""

    def _credential(self, name):
        return name

    def _request(self, method, path, body=None):
        name, body = path.rpartition("/")[2], copy.deepcopy(body)

        def request():
            if method == "PUT":
                version = self.objects[name]["metadata"]["resourceVersion"]
                if body["metadata"]["resourceVersion"] != version:
                    raise ApiError("conflict")
                self.objects[name] = body | {"metadata": {"resourceVersion": version + 1}}
            return copy.deepcopy(self.objects[name])

        return self.intercept(request)


class Cluster:
    def __init__(self, directory):
        self.directory, self.api, self.may_found = directory, MemoryApi(), True
        for pod in PODS:
            self.volume(pod).mkdir(parents=True)
            (directory / pod / "run").mkdir()
            addresses = (free_address() for _ in range(3))
            (directory / pod / "template").write_text(TEMPLATE.format(self.volume(pod), *addresses))
        (directory / "seal.key").write_bytes(bytes(range(32)))

    def volume(self, pod):
        return self.directory / pod / "volume"

    def config_file(self, pod):
        return self.directory / pod / "run/node.toml"

    def start(self, pod):
        settings = Settings(
            pods=PODS,
            may_found=self.may_found,
            account="123456789012",
            zone_label="zone",
            operator_secret="operator",
            backup_secret="backup",
            ca_config_map="ca",
            template=str(self.directory / pod / "template"),
            seal_key=str(self.directory / "seal.key"),
            volume=str(self.volume(pod)),
            runtime=str(self.directory / pod / "run"),
        )
        return PodSetup(
            settings,
            pod=pod,
            host=f"host-{pod}",
            api=self.api,
            environment=real_environment(),
            check_seals=check_new_seals,
        )

    def confirmed_founder(self):
        """Returns the first pod, after the others have confirmed their empty volumes to it."""
        founder = self.start(PODS[0])
        assert founder.attempt().endswith("empty volumes: kms-1, kms-2")
        for pod in PODS[1:]:
            assert "kms-0 founds the region" in self.start(pod).attempt()
        return founder

    def lose_volume(self, pod):
        shutil.rmtree(self.volume(pod))
        self.volume(pod).mkdir()

    def check_founded(self):
        """Checks that the published CA is the first node's."""
        config, disk = load_config(self.config_file(PODS[0])), real_environment().disk
        seal = open_seal(config, disk=disk)
        secrets = open_secrets(seal, region=config.region, node=config.node, data=config.data, disk=disk)
        assert self.api.secret("operator").data["ca.pem"] == to_pem(secrets.client_ca)
        assert self.api.config_map("ca").data == {"ca.pem": to_pem(secrets.client_ca)}

    def endpoints(self, secret):
        return json.loads(self.api.secret(secret).data["endpoints.json"])


@pytest.fixture
def cluster(tmp_path):
    return Cluster(tmp_path)


def unreachable(request):
    raise ApiError("unreachable")


def test_a_founded_node_restarts_without_the_api(cluster):
    assert cluster.confirmed_founder().attempt() is None
    cluster.check_founded()
    before = cluster.config_file(PODS[0]).read_text()
    assert 'az = "zone-0"' in before
    cluster.api.intercept = unreachable
    assert cluster.start(PODS[0]).attempt() is None
    assert cluster.config_file(PODS[0]).read_text() == before
    (cluster.directory / PODS[0] / "hold.kms-0").touch()
    assert "held for maintenance" in cluster.start(PODS[0]).attempt()


@pytest.mark.slow
@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("delay", [None, 0, 1, 2, 3])
def test_founding_survives_a_timeout_of_any_request(tmp_path, delay, restarts):
    """The request that timed out never takes effect, or does so after `delay` later requests."""
    for failing in range(6):
        cluster = Cluster(tmp_path / str(failing))
        founder, numbers, late = cluster.confirmed_founder(), itertools.count(), []

        def intercept(request, failing=failing, numbers=numbers, late=late):
            number = next(numbers)
            if number == failing:
                late.append(request)
                raise ApiError("timeout")
            if delay is not None and number == failing + delay + 1:
                late.pop()()
            return request()

        cluster.api.intercept = intercept
        assert founder.attempt() == "timeout"
        founder = cluster.start(PODS[0]) if restarts else founder
        for _ in range(5):
            if (reason := founder.attempt()) is None:
                break
            for pod in PODS[1:] if "empty volumes" in reason else ():
                cluster.start(pod).attempt()
        cluster.check_founded()


def test_confirmations_to_an_earlier_volume_dont_count(cluster):
    cluster.confirmed_founder()
    cluster.lose_volume(PODS[0])
    assert cluster.start(PODS[0]).attempt().endswith("empty volumes: kms-1, kms-2")


def test_a_pod_that_has_begun_to_join_prevents_founding(cluster):
    founder, other = cluster.start(PODS[0]), cluster.start(PODS[2])
    other.attempt()
    (cluster.volume(PODS[2]) / "data").mkdir()
    founder.attempt()
    cluster.start(PODS[1]).attempt()
    assert "has begun to join" in other.attempt()
    assert founder.attempt().endswith("empty volumes: kms-2")


def test_credentials_in_the_secret_prevent_founding(cluster, monkeypatch):
    monkeypatch.setattr("keycluster.kubernetes.pod_setup.REQUEST_S_MAX", 0.05)
    cluster.confirmed_founder().attempt()
    before = copy.deepcopy(cluster.api.objects)
    cluster.lose_volume(PODS[0])
    assert "can't join the region in Secret operator" in cluster.start(PODS[0]).attempt()
    assert cluster.api.objects == before


def test_mistakes_are_explained(cluster):
    cluster.may_found = False
    assert "restore a backup" in cluster.start(PODS[0]).attempt()
    cluster.api.objects["host-kms-1"] = {"metadata": {}}
    assert cluster.start(PODS[1]).attempt() == "Kubernetes node host-kms-1 has no label zone"
    cluster.may_found = True
    cluster.api = MemoryApi()
    (cluster.directory / "seal.key").write_text("too short")
    with pytest.raises(SetupError, match="32 bytes"):
        cluster.confirmed_founder().attempt()
    with pytest.raises(SetupError, match="runs in a pod"):
        KubernetesApi.in_pod({})


@pytest.mark.slow
def test_pods_join_and_the_first_replaces_its_lost_node_under_a_quorum(cluster):
    with ExitStack() as running:

        def run(pod, setup):
            wait_for(lambda: setup.attempt() is None)
            command = [sys.executable, "-m", "keycluster", "node", "run", "--config", cluster.config_file(pod)]
            node = running.enter_context(subprocess.Popen(command, stderr=subprocess.DEVNULL))
            running.callback(node.kill)
            return node

        def voters():
            for name, text in cluster.api.secret("backup").data.items():
                (cluster.directory / name).write_text(text)
            command = [sys.executable, "-m", "keycluster", "status", "--json", "--endpoints", cluster.directory]
            status = json.loads(subprocess.run(command, capture_output=True, check=False).stdout)
            return sorted(node["id"] for node in status["regions"]["on-prem-1"]["nodes"] if node["role"] == "voter")

        def listed():
            return [node["id"] for node in cluster.endpoints("operator")["regions"]["on-prem-1"]["nodes"]]

        first = run(PODS[0], cluster.confirmed_founder())
        for pod in PODS[1:]:
            run(pod, cluster.start(pod))
        before = listed()
        wait_for(lambda: voters() == before)
        assert cluster.endpoints("backup")["access_key_id"] != cluster.endpoints("operator")["access_key_id"]

        (operator := cluster.directory / "operator").mkdir()
        for name, text in cluster.api.secret("operator").data.items():
            (operator / name).write_text(text)
        endpoints = ("--endpoints", operator / "endpoints.json")
        run_approved(operator, "region", "quorum", "set", *officer_options(operator), *endpoints)

        first.kill()
        first.wait()
        cluster.lose_volume(PODS[0])
        replacement = cluster.start(PODS[0])
        [command] = wait_for(lambda: re.findall("`keycluster (.*) --approvals DIR`", replacement.attempt()))
        run_approved(operator, *command.split(), *endpoints)
        run(PODS[0], replacement)
        assert [old == new for old, new in zip(before, listed(), strict=True)] == [False, True, True]
        wait_for(lambda: voters() == listed())


def test_a_pod_enrols_no_key_file_on_its_data_volume(tmp_path, monkeypatch):
    monkeypatch.delenv("KEYCLUSTER_ACCEPT_RISKS")
    cluster, pod = Cluster(tmp_path), PODS[0]
    template = tmp_path / pod / "template"
    template.write_text(template.read_text().replace("seal.key", f"{cluster.volume(pod)}/own.key"))
    with pytest.raises(CommandFailed, match="same disk"):
        cluster.start(pod).attempt()
