"""The Helm chart, on a real control plane. The pods' own commands run in namespaces, because there is no kubelet.

The tests that use `chart` follow one region through its life, and depend on each other.
"""

import itertools
import json
import re
import signal
import ssl
import subprocess
import sys
import tomllib

import pytest
import yaml

from keycluster.cli.tree import build_parser
from keycluster.node.kms.config import parse_config
from tests.support.console.certificate import write_certificate
from tests.support.integrations.kubernetes import control_plane
from tests.support.integrations.pod_runner import pod_runner
from tests.support.paths import TESTS
from tests.support.programs import program
from tests.support.waiting import wait_for

pytestmark = pytest.mark.timeout(900)

CHART = TESTS.parent / "deploy/helm/keycluster"
NAMESPACE = "kms"
PODS = ("keycluster-0", "keycluster-1", "keycluster-2")
REQUIRED = "region=on-prem-1,image.repository=registry.example/keycluster,seal.keySecret=keycluster-seal,noBucket=true"
ZONES = {"host-1": "a", "host-2": "a", "host-3": "a", "host-4": "b", "host-5": "c"}
WAIT_S_MAX = 240
ASSIGNED_IDS = "podSecurityContext.runAsUser=1000680000,podSecurityContext.fsGroup=1000680000"
"""Ids that the system doesn't know, like those that OpenShift assigns."""
# The Prometheus Operator isn't installed, so the API server accepts any ServiceMonitor.
SERVICE_MONITORS = {
    "apiVersion": "apiextensions.k8s.io/v1",
    "kind": "CustomResourceDefinition",
    "metadata": {"name": "servicemonitors.monitoring.coreos.com"},
    "spec": {
        "group": "monitoring.coreos.com",
        "scope": "Namespaced",
        "names": {"plural": "servicemonitors", "kind": "ServiceMonitor"},
        "versions": [
            {
                "name": "v1",
                "served": True,
                "storage": True,
                "schema": {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}},
            }
        ],
    },
}
BOTO3_CLIENT = """
import json, sys, boto3
endpoints = json.load(open("/run/keycluster-operator/endpoints.json"))
kms = boto3.client(
    "kms", "on-prem-1", endpoint_url=sys.argv[1], verify="/run/keycluster-operator/ca.pem",
    aws_access_key_id=endpoints["access_key_id"], aws_secret_access_key=endpoints["secret_access_key"],
)
blob = kms.encrypt(KeyId="alias/app", Plaintext=b"through the Service")["CiphertextBlob"]
print(kms.decrypt(CiphertextBlob=blob)["Plaintext"].decode())
"""


@pytest.fixture(scope="module")
def plane(tmp_path_factory):
    with control_plane(tmp_path_factory.mktemp("kubernetes")) as plane:
        plane.start_controllers()
        plane.kubectl("create", "-f", "-", input=json.dumps(SERVICE_MONITORS))
        plane.kubectl("create", "namespace", NAMESPACE)
        levels = [f"pod-security.kubernetes.io/{mode}=restricted" for mode in ("enforce", "warn")]
        plane.kubectl("label", "namespace", NAMESPACE, *levels)
        for name, zone in ZONES.items():
            labels = {"topology.kubernetes.io/zone": zone, "kubernetes.io/hostname": name}
            capacity = {"cpu": "8", "memory": "32Gi", "pods": "10"}
            node = {"metadata": {"name": name, "labels": labels}, "status": {"capacity": capacity}}
            assert plane.request("POST", "/api/v1/nodes", node)[0] == 201
        plane.kubectl("taint", "nodes", "--all", "node.kubernetes.io/not-ready-")
        yield plane


class Chart:
    def __init__(self, runner):
        self.runner, self.plane, self.pods = runner, runner.plane, runner.pods
        self.volumes = itertools.count()
        self.ciphertext = None

    def nodes(self):
        return [self.pods[name] for name in PODS]

    def kubectl(self, *arguments, **options):
        return self.plane.kubectl("-n", NAMESPACE, *arguments, **options)

    def helm(self, *arguments):
        return self.plane.run("helm", "-n", NAMESPACE, *arguments)

    def install(self, *arguments):
        values = f"{REQUIRED},serviceMonitor.enabled=true,config.serve.processes=1,{ASSIGNED_IDS}"
        assert self.helm("upgrade", "--install", "keycluster", CHART, "--set", values, *arguments).stderr == ""

    def add_volume(self):
        name = f"volume-{next(self.volumes)}"
        spec = {"capacity": {"storage": "10Gi"}, "accessModes": ["ReadWriteOnce"], "hostPath": {"path": f"/{name}"}}
        assert (
            self.plane.request("POST", "/api/v1/persistentvolumes", {"metadata": {"name": name}, "spec": spec})[0]
            == 201
        )

    def lose_volume(self, pod):
        self.add_volume()
        self.kubectl("delete", "pvc", f"data-{pod}", "--wait=false")
        self.runner.delete(pod)

    def until(self, condition):
        def logs():
            return "\n".join(f"{pod.name}\n{pod.log[-2500:]}" for pod in self.pods.values())

        wait_for(lambda: not self.runner.step() and condition(), seconds_max=WAIT_S_MAX, explain=logs)

    def until_logged(self, pod, text):
        self.until(lambda: pod in self.pods and text in self.pods[pod].log)

    def until_healthy(self):
        """Waits for three ready voters and no other member, and returns the region's status."""
        self.until(lambda: all(name in self.pods and self.pods[name].probe("readinessProbe") for name in PODS))
        self.until(lambda: [member["role"] for member in members(self.status())] == ["voter"] * 3)
        return self.status()

    def run(self, *arguments, pod=PODS[1], **options):
        self.pods[pod].refresh()
        return self.pods[pod].exec(*arguments, **options)

    def status(self):
        return json.loads(self.run("status", "--json"))["regions"]["on-prem-1"]

    def check_data(self):
        for pod in PODS:
            assert self.run("data", "decrypt", pod=pod, input=self.ciphertext).strip() == "payload"

    def back_up(self, job):
        """Runs the CronJob's pod to its end, and returns it."""
        self.kubectl("create", "job", job, "--from=cronjob/keycluster-backup")
        self.until(lambda: any(name.startswith(job) for name in self.pods))
        [pod] = [pod for name, pod in self.pods.items() if name.startswith(job)]
        pod.process.wait(WAIT_S_MAX)
        return pod


def members(status):
    return [member for member in status["nodes"] if member["member"]]


def node_ids(status):
    return sorted(member["id"] for member in members(status))


@pytest.fixture(scope="module")
def chart(plane, tmp_path_factory):
    directory = tmp_path_factory.mktemp("chart")
    with pod_runner(plane, NAMESPACE, directory / "pods") as runner:
        chart = Chart(runner)
        chart.kubectl(
            "create", "secret", "generic", "keycluster-seal", "--from-file=seal.key=/dev/stdin", input="k" * 32
        )
        for _ in range(len(PODS) + 1):
            chart.add_volume()
        chart.install()
        yield chart


@pytest.mark.parametrize(
    ("values", "complaint"),
    [
        ("region=", "region"),
        ("region=Upper", "region"),
        ("image.repository=", "repository"),
        ("seal.keySecret=", "a seal is required"),
        ("replicas=4", "replicas"),
        ("account=123456789012", "account"),
        ("backup.shedule=daily", "shedule"),
        ("backup.bucket=backups", "bucket"),
        ("seal.others[0].kind=passphrase", "kind"),
    ],
)
def test_wrong_values_are_rejected(plane, values, complaint):
    done = plane.run("helm", "template", "keycluster", CHART, "--set", REQUIRED, "--set", values, check=False)
    assert done.returncode == 1
    assert complaint in done.stderr


def template_without_a_cluster(options):
    command = [program("helm"), "template", "keycluster", CHART, "--set", REQUIRED, *options.split()]
    return subprocess.run(command, capture_output=True, text=True, check=False)


@pytest.mark.parametrize(
    ("options", "has_policy"),
    [
        ("", True),
        ("--kube-version v1.30.0-eks-1", True),
        ("--kube-version 1.29.0 --api-versions admissionregistration.k8s.io/v1/ValidatingAdmissionPolicy", True),
        ("--set protectQuorum=false", False),
        ("--set protectQuorum=false --kube-version 1.29.0", False),
    ],
)
def test_template_has_the_quorum_policy_unless_it_is_turned_off(options, has_policy):
    done = template_without_a_cluster(options)
    assert done.returncode == 0, done.stderr
    policy = {"ValidatingAdmissionPolicy", "ValidatingAdmissionPolicyBinding"}
    assert {one["kind"] for one in yaml.safe_load_all(done.stdout)} & policy == (policy if has_policy else set())


def rendered_objects(options):
    done = template_without_a_cluster(options)
    assert done.returncode == 0, done.stderr
    return {(one["kind"], one["metadata"]["name"]): one for one in yaml.safe_load_all(done.stdout)}


@pytest.mark.parametrize(
    ("values", "complaint"),
    [
        ("noBucket=false", "set bucket"),
        ("noBucket=false,config.audit.objects=s3://trail", "set bucket"),
        ("bucket=s3://kms,bucketSecret=s3", "contradicts"),
        ("noBucket=false,bucket=kms", "bucket"),
        ("noBucket=false,bucket=s3://kms", "set bucketSecret"),
        ("noBucket=false,bucket=s3://kms,bucketSecret=s3,config.audit.keep_days=30", "lifecycle rule"),
        ("service.type=LoadBalancer,service.externalTrafficPolicy=Cluster", "hides clients' addresses"),
    ],
)
def test_values_that_would_lose_records_or_addresses_are_rejected(values, complaint):
    done = template_without_a_cluster(f"--set {values}")
    assert done.returncode == 1
    assert complaint in done.stderr


@pytest.mark.parametrize(
    ("values", "trail", "archive"),
    [
        ("bucket=s3://kms/a/", "s3://kms/a/trail", "s3://kms/a/archive"),
        ("bucket=s3://kms,config.audit.objects=s3://old", "s3://old", "s3://kms/archive"),
        ("config.audit.objects=s3://one,config.archive.objects=s3://two", "s3://one", "s3://two"),
    ],
)
def test_the_bucket_gets_the_trail_and_the_archive(values, trail, archive):
    objects = rendered_objects(f"--set noBucket=false,bucketSecret=s3,{values}")
    config = tomllib.loads(objects["ConfigMap", "keycluster-config"]["data"]["node.toml"])
    assert (config["audit"]["objects"], config["archive"]["objects"]) == (trail, archive)
    pod = objects["StatefulSet", "keycluster"]["spec"]["template"]["spec"]
    assert all(one["envFrom"] == [{"secretRef": {"name": "s3"}}] for one in pod["initContainers"] + pod["containers"])


@pytest.mark.parametrize(
    ("values", "policy"),
    [
        ("service.type=ClusterIP", None),
        ("service.type=LoadBalancer", "Local"),
        ("service.type=NodePort", "Local"),
        ("service.type=LoadBalancer,service.proxies[0]=10.0.0.0/28", None),
        ("service.type=LoadBalancer,service.proxies[0]=10.0.0.0/28,service.externalTrafficPolicy=Cluster", "Cluster"),
    ],
)
def test_the_service_keeps_clients_addresses(values, policy):
    assert rendered_objects(f"--set {values}")["Service", "keycluster"]["spec"].get("externalTrafficPolicy") == policy


def test_template_fails_for_a_version_without_the_quorum_policy():
    done = template_without_a_cluster("--kube-version 1.29.0")
    assert done.returncode == 1
    assert "--kube-version, or set protectQuorum=false" in done.stderr


def test_template_warns_if_the_clusters_kinds_lack_the_quorum_policy():
    done = template_without_a_cluster("--kube-version 1.29.0 --api-versions apps/v1/StatefulSet")
    assert "# WARNING: the admission policy is omitted" in done.stdout
    assert "kind: ValidatingAdmissionPolicy" not in done.stdout


def test_all_options_render_valid_objects_and_a_valid_configuration(plane, tmp_path):
    values = {
        "replicas": 5,
        "image": {"tag": "1.0", "pullSecrets": [{"name": "registry"}]},
        "seal": {
            "others": [{"kind": "command", "command": ["a", "<b>"], "timeout_seconds": 5, "variables": {"A": "b"}}]
        },
        "storage": {"className": "fast"},
        "service": {
            "type": "LoadBalancer",
            "names": ["kms.example.net"],
            "tlsSecret": "tls",
            "annotations": {"a": "b"},
            "externalTrafficPolicy": "Local",
            "loadBalancerSourceRanges": ["10.0.0.0/8"],
            "proxies": ["10.0.0.0/28"],
        },
        "openshift": True,
        "affinity": {"nodeAffinity": {}},
        "console": {
            "enabled": True,
            "url": "https://console.example.net",
            "tlsSecret": "tls",
            "envSecret": "oidc",
            "oidc": {
                "issuer": "https://id.example.net",
                "clientId": "a",
                "roles": ["arn:aws:iam::123456789012:role/a"],
            },
        },
        "config": {"audit": {"objects": "s3://audit/trail"}, "serve": {"cache_bytes": 500_000_000}},
        "podLabels": {"team": "security"},
        "podAnnotations": {"a": "b"},
        "nodeSelector": {"pool": "kms"},
        "tolerations": [{"key": "kms", "operator": "Exists"}],
        "priorityClassName": "high",
        "extraEnv": [{"name": "A", "value": "b"}],
        "extraEnvFrom": [{"secretRef": {"name": "audit"}}],
        "extraVolumes": [{"name": "extra", "secret": {"secretName": "extra"}}],
        "extraVolumeMounts": [{"name": "extra", "mountPath": "/run/extra"}],
        "backup": {"bucket": "s3://backups/a", "bucketSecret": "bucket"},
        "serviceMonitor": {"enabled": True, "labels": {"release": "prometheus"}},
    }
    (tmp_path / "values.json").write_text(json.dumps(values))
    options = (CHART, "-n", NAMESPACE, "--set", REQUIRED, "-f", tmp_path / "values.json")
    plane.run("helm", "lint", "--strict", *options)
    rendered = plane.run("helm", "template", "other", *options).stdout
    strictly = ("--dry-run=server", "--validate=strict", "--warnings-as-errors")
    plane.kubectl("create", "-n", NAMESPACE, *strictly, "-f", "-", input=rendered)
    [text] = [one["data"]["node.toml"] for one in yaml.safe_load_all(rendered) if "node.toml" in one.get("data", {})]
    config = parse_config(re.sub(r"\$\{\w+\}", "x", text).encode(), folder=tmp_path)
    assert (config.cache_bytes, config.balancing.proxies) == (500_000_000, ("10.0.0.0/28",))
    assert "runAsUser" not in rendered
    assert 'externalTrafficPolicy: "Local"' in rendered
    assert {"kms.example.net", "other-keycluster.kms.svc"} <= set(config.balancing.names)


def test_the_kms_plugins_static_pod_is_valid(plane):
    path = TESTS.parent / "deploy/kubernetes-kms.yaml"
    plane.kubectl("create", "--dry-run=server", "--validate=strict", "-f", path)
    build_parser().parse_args(yaml.safe_load(path.read_text())["spec"]["containers"][0]["args"])


def test_the_region_forms_across_zones_and_serves(chart):
    status = chart.until_healthy()
    assert sorted(member["az"] for member in members(status)) == ["a", "b", "c"]
    for pod in chart.nodes():
        assert pod.probe("startupProbe")
        assert pod.probe("livenessProbe")
        assert "key file" not in pod.log
    chart.run("key", "create", "--alias", "alias/app")
    chart.ciphertext = chart.run("data", "encrypt", "--key", "alias/app", input="payload")
    chart.check_data()

    [port] = chart.runner.get("services", "keycluster")["spec"]["ports"]
    for pod in chart.nodes():
        chart.runner.resolve("keycluster.kms.svc", pod)
        url = f"https://keycluster.kms.svc:{pod.port(port['targetPort'])}"
        assert chart.run("-c", BOTO3_CLIENT, url, program=[sys.executable]) == "through the Service\n"


def test_the_service_monitors_settings_verify_every_pod(chart):
    monitor = json.loads(chart.kubectl("get", "servicemonitor", "keycluster", "-o", "json").stdout)["spec"]
    selector = ",".join(f"{name}={value}" for name, value in monitor["selector"]["matchLabels"].items())
    assert chart.kubectl("get", "services", "-l", selector, "-o", "name").stdout == "service/keycluster-nodes\n"
    [endpoint] = monitor["endpoints"]
    source = endpoint["tlsConfig"]["ca"]["configMap"]
    tls = ssl.create_default_context(cadata=chart.runner.get("configmaps", source["name"])["data"][source["key"]])
    for pod in chart.nodes():
        assert (
            "keycluster_ready 1" in pod.get(endpoint["port"], "/metrics", tls, endpoint["tlsConfig"]["serverName"])[1]
        )


def test_the_console_serves_without_credentials(chart, tmp_path):
    certificate, key = write_certificate(tmp_path)
    chart.kubectl("create", "secret", "tls", "console", f"--cert={certificate}", f"--key={key}")
    chart.install("--set", "console.enabled=true,console.url=https://console.example.net,console.tlsSecret=console")
    chart.until(lambda: any("console: https" in pod.log for name, pod in chart.pods.items() if "console" in name))
    [(name, pod)] = [(name, pod) for name, pod in chart.pods.items() if "console" in name]
    content = json.loads(pod.file("/run/keycluster/endpoints.json").read_text())
    assert content.keys() == {"regions", "ca_file"}
    assert sorted(node["id"] for node in content["regions"]["on-prem-1"]["nodes"]) == node_ids(chart.status())
    status, page = pod.get("https", "/login", ssl._create_unverified_context(), host="console.example.net")
    assert (status, "Access key" in page) == (200, True)
    chart.kubectl("scale", "deployment", "keycluster-console", "--replicas=0")
    chart.runner.delete(name)


def test_the_service_account_has_no_other_access(chart):
    as_pod = f"--as=system:serviceaccount:{NAMESPACE}:keycluster"
    for request in ("get secrets/keycluster-seal", "list secrets", "create secrets", "get pods", "list nodes"):
        assert chart.kubectl("auth", "can-i", *request.split(), as_pod, check=False).stdout == "no\n"


def test_the_backup_job_needs_a_recovery_key_and_then_works(chart):
    pod = chart.back_up("early")
    assert pod.process.returncode == 1
    assert "recovery" in pod.log
    shares = ("--shares", "2/2", "--shares-to", "/var/tmp/shares", "--accept-risk", "shares-beside-data")
    chart.run("recovery-key", "create", *shares)
    chart.shares = "".join(path.read_text() for path in chart.pods[PODS[1]].file("/var/tmp/shares").iterdir())
    pod = chart.back_up("nightly")
    assert pod.process.returncode == 0, pod.log
    [backup] = pod.file("/var/lib/keycluster-backup").glob("*.kcbackup")
    chart.backup = backup.read_bytes()
    assert chart.status()["backups"]["last_backup"]
    key = json.loads(chart.runner.secret("keycluster-backup")["endpoints.json"])["access_key_id"]
    listed = json.loads(chart.run("access-key", "list", "--json"))["AccessKeys"]
    assert {entry["AccessKeyId"] == key: entry["Scope"] for entry in listed} == {True: "backup", False: "all"}


def test_an_upgrade_keeps_the_credentials_and_pods_restart_at_new_addresses(chart):
    before, credentials = chart.status(), chart.runner.secret("keycluster-operator")
    seal = {"kind": "command", "command": ["echo", "0123456789abcdef" * 4]}
    chart.install("--set", "config.audit.keep_days=30", "--set-json", f"seal.others={json.dumps([seal])}")
    assert chart.runner.secret("keycluster-operator") == credentials
    address = chart.pods[PODS[0]].address
    assert chart.runner.delete(PODS[0], signal.SIGTERM) == 0
    assert node_ids(chart.until_healthy()) == node_ids(before)
    assert chart.pods[PODS[0]].address != address
    assert "command" in chart.pods[PODS[0]].exec("seal", "test", "--config", "/run/keycluster/node.toml")
    assert "keep_days = 30" in chart.pods[PODS[0]].file("/run/keycluster/node.toml").read_text()
    for pod in PODS:
        chart.runner.delete(pod)
    assert node_ids(chart.until_healthy()) == node_ids(before)
    chart.check_data()


def test_the_first_pod_rejoins_after_losing_its_volume(chart):
    before = chart.status()
    chart.lose_volume(PODS[0])
    after = chart.until_healthy()
    assert after["region_id"] == before["region_id"]
    assert [old == new for old, new in zip(node_ids(before), node_ids(after), strict=True)] == [False, True, True]
    for secret in ("keycluster-operator", "keycluster-backup"):
        nodes = json.loads(chart.runner.secret(secret)["endpoints.json"])["regions"]["on-prem-1"]["nodes"]
        assert node_ids(after)[0] in [node["id"] for node in nodes]
    chart.check_data()


def test_one_volume_prevents_a_second_region_and_can_recover_the_first(chart):
    """Two volumes and the operator Secret are lost."""
    before, survivor = chart.status(), PODS[2]
    chart.kubectl("delete", "secret", "keycluster-operator")
    chart.install()
    for pod in PODS[:2]:
        chart.lose_volume(pod)
    chart.until_logged(PODS[0], f"empty volumes: {survivor}")

    chart.install("--set", f"hold={{{survivor}}}")
    chart.runner.delete(survivor)
    chart.until_logged(survivor, "held for maintenance")
    held = chart.pods[survivor]
    held.exec("region", "recover", "--config", "/run/keycluster/node.toml", "--yes")
    held.exec(
        "access-key", "recover", "--config", "/run/keycluster/node.toml", "--save", "/run/keycluster/operator.json"
    )
    chart.install("--set-json", "hold=[]")
    held.refresh()
    assert chart.until_healthy()["region_id"] == before["region_id"]
    chart.check_data()


def test_after_losing_all_volumes_the_pods_wait_for_a_restore(chart):
    before = chart.status()
    for pod in PODS:
        chart.lose_volume(pod)
    for pod in PODS:
        chart.until_logged(pod, "can't join the region in Secret keycluster-operator")
    assert chart.runner.delete(PODS[2], signal.SIGTERM) == 128 + signal.SIGTERM
    first = chart.pods[PODS[0]]
    first.file("/var/tmp/region.backup").write_bytes(chart.backup)
    first.file("/var/tmp/region.backup").chmod(0o640)
    files = ("--config", "/run/keycluster/node.toml", "--endpoints", "/run/keycluster/operator.json")
    first.exec("region", "restore", "/var/tmp/region.backup", *files, input=chart.shares)
    assert chart.until_healthy()["region_id"] == before["region_id"]
    chart.check_data()
    chart.run("region", "confirm-restore", "--without-trail")
    assert chart.back_up("restored").process.returncode == 0


def test_uninstalling_keeps_the_region_and_no_log_has_a_secret(chart):
    names = ("keycluster-operator", "keycluster-backup")
    credentials = [chart.runner.secret(name) for name in names]
    logs = "".join(pod.log for pod in (*chart.runner.stopped, *chart.pods.values()))
    record = chart.helm("get", "all", "keycluster").stdout
    for text in (logs, record):
        assert "keycluster-join-1." not in text
        assert not any(json.loads(one["endpoints.json"])["secret_access_key"] in text for one in credentials)
    chart.helm("uninstall", "keycluster")
    chart.install()
    assert [chart.runner.secret(name) for name in names] == credentials
