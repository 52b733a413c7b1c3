"""The alerts for HSM nodes, evaluated by Prometheus' own rule tester."""

import json
import subprocess

import pytest

from tests.support.region.prometheus import program
from tests.support.shipped_monitoring import RULES, RULES_FILE

DAY_S = 86_400
HEALTHY = {
    "up": 1,
    "ready": 1,
    "token_failing": 0,
    "device_keys_unavailable": 0,
    "keys_without_device_key": 0,
    "log_failing": 0,
    'requests_total{outcome="TokenFailed"}': 7,
    'member_reachable{member="peer"}': 1,
    'member_unsynced_seconds{member="peer"}': 4,
    "azs": 2,
    "azs_reachable": 2,
    "keys_in_one_az": 0,
    "keys_scarce": 0,
    'certificate_remaining_seconds{certificate="member"}': 31 * DAY_S,
    "disk_free_bytes": 3 << 30,
    "recovery_key": 1,
    "backup_age_seconds": DAY_S,
}
UNREACHABLE = {'member_reachable{member="peer"}': 0, 'member_unsynced_seconds{member="peer"}': 900}
CASES = [
    ({}, set()),
    ({"ready": 0}, {"ClusterDown", "NotReady"}),
    (dict.fromkeys(HEALTHY) | {"up": 0}, {"ClusterDown", "KeyclusterNodeDown"}),
    ({"token_failing": 1}, {"TokenFails"}),
    ({'requests_total{outcome="TokenFailed"}': "0+1x90"}, {"TokenFails"}),
    ({"device_keys_unavailable": 1}, {"DeviceKeyUnavailable"}),
    ({"device_keys_unavailable": 1, "token_failing": 1}, {"TokenFails"}),
    ({"keys_without_device_key": 2}, {"KeysWithoutDeviceKey"}),
    ({"log_failing": 1}, {"LogFails"}),
    ({"log_cut_early": 1}, {"LogCutEarly"}),
    ({"keys_in_one_az": 3}, {"KeysInOneAz"}),
    ({"azs": 1, "azs_reachable": 1}, {"KeysInOneAz"}),
    (UNREACHABLE, {"MemberUnreachable"}),
    (UNREACHABLE | {"azs_reachable": 1}, {"MemberUnreachable", "NoSecondAz"}),
    (UNREACHABLE | {'node_info{node="peer"}': 1}, {"MemberUnreachable", "Partitioned"}),
    (UNREACHABLE | {'node_info{node="peer"}': 1, "ready": 0}, {"MemberUnreachable", "ClusterDown", "NotReady"}),
    (UNREACHABLE | {'node_info{node="another"}': 1}, {"MemberUnreachable"}),
    ({'member_unsynced_seconds{member="peer"}': 900}, {"MemberBehind"}),
    ({'certificate_remaining_seconds{certificate="member"}': 29 * DAY_S}, {"CertificateExpires"}),
    ({"disk_free_bytes": 1 << 30}, {"DiskFull"}),
    ({"rotation_unfinished": 1}, {"RotationUnfinished"}),
    ({"keys_scarce": 1}, {"KeysScarce"}),
    ({"backup_age_seconds": 2 * DAY_S}, {"BackupOld"}),
    ({"backup_age_seconds": None}, {"NoBackup"}),
    ({"backup_age_seconds": None, "recovery_key": 0}, set()),
    ({"backup_age_seconds": None, "recovery_key": 0, "keys_without_backup": 1}, {"KeysWithoutBackup"}),
    ({"keys_without_backup": 1, "automatic_backup_failing": 0}, set()),
    ({"keys_without_backup": 1, "automatic_backup_failing": 1}, {"KeysWithoutBackup", "BackupFails"}),
]


def alert_name(short):
    return short if short.startswith("Keycluster") else f"KeyclusterHsm{short}"


def series(selector, value, node):
    name, _, labels = selector.removesuffix("}").partition("{")
    name = name if name == "up" else f"keycluster_hsm_{name}"
    values = value if isinstance(value, str) else f"{value}+0x90"
    return {"series": f'{name}{{job="keycluster-hsm-1",instance="{node}",{labels}}}', "values": values}


@pytest.mark.nightly
def test_each_fault_fires_exactly_its_alerts(tmp_path):
    tests = [
        {
            "interval": "1m",
            "input_series": [
                series(name, value, node)
                for name, value in (HEALTHY | faults).items()
                for node in "ab"
                if value is not None
            ],
            "promql_expr_test": [
                {
                    "expr": 'max by (alertname) (ALERTS{alertstate="firing"})',
                    "eval_time": "80m",
                    "exp_samples": [{"labels": f'{{alertname="{alert_name(each)}"}}', "value": 1} for each in alerts],
                }
            ],
        }
        for faults, alerts in CASES
    ]
    (tmp_path / "tests.yml").write_text(json.dumps({"rule_files": [str(RULES_FILE)], "tests": tests}))
    command = [program("promtool"), "test", "rules", tmp_path / "tests.yml"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_every_hsm_alert_has_a_case():
    shipped = {rule["alert"] for rule in RULES if rule["alert"].startswith("KeyclusterHsm")} - {"KeyclusterHsmAway"}
    assert shipped <= {alert_name(each) for _, alerts in CASES for each in alerts}
