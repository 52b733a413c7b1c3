"""Metrics of real nodes under load, read directly and by Prometheus if it is installed."""

import json
import re
import subprocess
import time
import urllib.request
from contextlib import suppress
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from keycluster import KeyClient
from tests.support.git import require_git
from tests.support.region.dev_region import DevRegion, NodeEndpoint
from tests.support.region.prometheus import program, prometheus
from tests.support.shipped_monitoring import QUERIES, RULES_FILE

ANSWER_S_MAX = 10.0
CALLS = 20


def read(node: NodeEndpoint) -> str:
    with urllib.request.urlopen(node.metrics, timeout=ANSWER_S_MAX) as answer:
        return answer.read().decode()


def values(node: NodeEndpoint) -> dict[tuple[str, ...], float]:
    """Returns all samples, keyed by metric name and label values, which are sorted by label name."""
    return {
        (sample.name, *(sample.labels[label] for label in sorted(sample.labels))): sample.value
        for family in text_string_to_metric_families(read(node))
        for sample in family.samples
    }


def test_a_node_names_its_commit(region: DevRegion) -> None:
    require_git(history=True)
    head = subprocess.check_output(["git", "rev-parse", "HEAD"], cwd=Path(__file__).parent, text=True).strip()
    assert re.search(f'(?m)^keycluster_node_info.*commit="{head}(-dirty)?"', read(region.nodes()[0]))
    assert re.search(f" {head[:8]}(-dirty)?$", region.operate("status").stdout, re.MULTILINE)


async def test_nodes_tell_what_they_did_but_not_for_whom(region: DevRegion) -> None:
    """Calls are counted by API, operation and error code, never by account, key, alias, user or access key."""
    node, content = region.nodes()[-1], region.read()
    before = values(node)
    async with KeyClient.from_endpoints(region.endpoints_file) as client:
        key = (await client.create_key(description="a secret plan")).key_metadata
        await client.create_alias(alias_name="alias/plan", target_key_id=key.key_id)
        await client.iam.create_user(user_name="mallory")
        for _ in range(CALLS):
            await client.at(node.id).encrypt(key_id="alias/plan", plaintext=b"x")
    aws = region.boto3(node)
    aws.describe_key(KeyId=key.key_id)
    with suppress(aws.exceptions.NotFoundException):
        aws.describe_key(KeyId="alias/none")
    time.sleep(1)  # Metrics may be a second old.
    after = values(node)

    def rise(*series: str) -> float:
        return after.get(series, 0) - before.get(series, 0)

    assert rise("keycluster_requests_total", "native", "", "Encrypt") == CALLS
    assert rise("keycluster_request_seconds_count", "native", "Encrypt") == CALLS
    assert 0 < rise("keycluster_request_seconds_sum", "native", "Encrypt") < CALLS * ANSWER_S_MAX
    assert rise("keycluster_requests_total", "aws", "", "DescribeKey") == 1
    assert rise("keycluster_requests_total", "aws", "NotFoundException", "DescribeKey") == 1
    assert sum(values(other)[("keycluster_leader",)] for other in region.nodes()) == 1
    text = read(node)
    for name in (content["account"], content["access_key_id"], key.key_id, "plan", "mallory"):
        assert name not in text


async def test_a_steady_rate_shows_latencies(region: DevRegion) -> None:
    """`keycluster test bench --rate` makes all calls that it should, and leaves no key that can be used."""
    done = region.operate("test", "bench", "--rate", "50", "--seconds", "2", "--json")
    assert done.returncode == 0, done.stderr
    result = json.loads(done.stdout)
    assert (result["answered"], result["failed"]) == (100, {})
    latency = result["latency_ms"]
    assert 0 < latency["p50"] <= latency["p90"] <= latency["p99"] <= latency["p99.9"] <= latency["max"]
    async with KeyClient.from_endpoints(region.endpoints_file) as client:
        ids = [entry.key_id for entry in (await client.list_keys()).keys]
        keys = [(await client.describe_key(key_id=str(key))).key_metadata for key in ids]
    assert {key.key_state for key in keys if key.description == "keycluster bench"} == {"PendingDeletion"}


def test_prometheus_takes_the_rules() -> None:
    done = subprocess.run(
        [program("promtool"), "check", "rules", str(RULES_FILE)], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.nightly
def test_prometheus_finds_what_dashboard_and_alerts_ask_for(region: DevRegion, tmp_path: Path) -> None:
    """It scrapes all nodes, and every query returns a result of the right form."""
    targets = [node.metrics.removeprefix("http://").removesuffix("/metrics") for node in region.nodes()]
    with prometheus(tmp_path, targets, RULES_FILE) as running:
        assert running.values("sum(keycluster_leader)") == [1]
        assert running.values('sum(keycluster_members{role="voter"})') == [9]
        for query in QUERIES:
            if "keycluster_" in query and not query.startswith("label_values"):
                for name, value in (("$job", "keycluster-test"), ("$instance", ".*"), ("$__rate_interval", "1m")):
                    query = query.replace(name, value)  # noqa: PLW2901
                running.ask("query", query=query)  # Raises HTTPError if it can't be evaluated.
        rules = [rule for group in running.ask("rules")["groups"] for rule in group["rules"]]
        assert rules
        assert {rule["health"] for rule in rules} <= {"ok", "unknown"}


@pytest.mark.nightly
def test_only_the_custody_alert_is_active_once_a_new_region_is_backed_up(region: DevRegion, tmp_path: Path) -> None:
    """Pending alerts count too. Alerts that depend on the test's machine are ignored.

    The nodes' joins are custody changes, whose alert lasts a day.
    """
    of_machine = "Keycluster(DiskFull|Elections|LeasesLapse|Slow|CallsFail|KeyFileOnDataDisk|AuditOnMachine)"
    query = f'ALERTS{{alertname!~"{of_machine}",about!~"swap|disk"}}'
    targets = [node.metrics.removeprefix("http://").removesuffix("/metrics") for node in region.nodes()]
    with prometheus(tmp_path, targets, RULES_FILE) as running:

        def active() -> set[str]:
            return {alert["metric"]["alertname"] for alert in running.ask("query", query=query)["result"]}

        def until_active(*names: str) -> None:
            deadline = time.monotonic() + 3 * ANSWER_S_MAX
            while (found := active()) != {"KeyclusterCustodyChanged", *names}:
                assert time.monotonic() < deadline, found
                time.sleep(0.2)

        until_active("KeyclusterNoRecoveryKey")
        options = ("--endpoints", str(region.endpoints_file), "--shares-to", str(tmp_path / "shares"))
        assert region.command("recovery-key", "create", *options).returncode == 0
        until_active("KeyclusterNoBackup")
        assert region.operate("backup", "create", str(tmp_path / "backup")).returncode == 0
        until_active()
