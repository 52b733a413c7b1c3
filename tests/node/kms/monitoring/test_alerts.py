"""The backup, link, seal and certificate alerts, evaluated by Prometheus' own rule tester."""

import json
import subprocess
from pathlib import Path

import pytest

from tests.support.region.prometheus import program
from tests.support.shipped_monitoring import RULES_FILE

HOUR_S = 3600
CASES = [
    ({"recovery_key": 0, "backup_verified": 0}, "KeyclusterNoRecoveryKey"),
    ({"recovery_key": 1, "backup_verified": 0}, "KeyclusterNoBackup"),
    ({"recovery_key": 1, "backup_verified": 1, "backup_age_seconds": 37 * HOUR_S}, "KeyclusterBackupOld"),
    ({"recovery_key": 1, "backup_verified": 1, "backup_age_seconds": 25 * HOUR_S}, None),
    ({"unprotected_age_seconds": 25 * HOUR_S}, None),
    ({"unprotected_age_seconds": 37 * HOUR_S}, "KeyclusterKeysUnprotected"),
    ({"archive_restorable": 1, "unprotected_age_seconds": 300}, "KeyclusterKeysUnprotected"),
    ({"archive_restorable": 1, "unprotected_age_seconds": 2, "archive_lag_seconds": 2, "archive_failing": 0}, None),
    ({"archive_restorable": 1, "recovery_key": 1, "backup_verified": 0}, None),
    ({"archive_restorable": 1, "backup_age_seconds": 37 * HOUR_S, "archive_snapshot_age_seconds": 25 * HOUR_S}, None),
    ({"archive_restorable": 1, "archive_snapshot_age_seconds": 37 * HOUR_S}, "KeyclusterArchiveSnapshotOverdue"),
    ({"archive_needs_own_key": 1}, "KeyclusterArchiveNeedsOwnKey"),
    ({"archive_restorable": 0}, "KeyclusterArchiveSnapshotOverdue"),
    ({"archive_lag_seconds": (0, 0, 90)}, "KeyclusterArchiveLagging"),
    ({"archive_failing": (0, 0, 1)}, "KeyclusterArchiveFailing"),
    ({"link_connected": 1, "link_lag_seconds": 20}, None),
    ({'void_commands{command="CreateGroup",revokes="false"}': 1}, "KeyclusterCommandVoid"),
    ({'void_commands{command="DisableKey",revokes="true"}': 1}, "KeyclusterRevocationVoid"),
    ({"audit_spool_remaining_seconds": 48 * HOUR_S}, "KeyclusterAuditSpoolFills"),
    ({"audit_spool_remaining_seconds": 0}, "KeyclusterAuditStops"),
    ({"link_connected": 0}, "KeyclusterLinkDown"),
    ({"link_connected": 1, "link_lag_seconds": 400}, "KeyclusterLinkLagging"),
    ({"multi_region_problem_keys": 1}, "KeyclusterMultiRegionKeyProblem"),
    ({'link_state{state="held"}': 1, 'link_state{state="active"}': 0}, "KeyclusterLinkInactive"),
    ({'link_state{state="syncing"}': 1}, "KeyclusterLinkInactive"),
    ({'link_state{state="held"}': 0, 'link_state{state="active"}': 1}, None),
    ({'link_state{state="offered"}': 1}, None),
    ({"aws_certificate_remaining_seconds": 8 * 24 * HOUR_S}, None),
    ({"aws_certificate_remaining_seconds": 6 * 24 * HOUR_S}, "KeyclusterCertificateExpires"),
    ({'seals{state="failed"}': 0, 'seals{state="untested"}': 1}, None),
    ({'seals{state="failed"}': 1}, "KeyclusterSealFails"),
    ({'hsm_seals{state="failed"}': 1, 'hsm_seals{state="ok"}': 1}, "KeyclusterSealFails"),
    ({"voter_locked_out": (1, 1, 0), 'members{role="voter"}': 3}, "KeyclusterCannotRestart"),
    ({"voter_locked_out": (1, 0, 0), 'members{role="voter"}': 3}, None),
    ({"voter_locked_out": (1, 0, 0), 'members{role="voter"}': 5}, "KeyclusterCannotRestart"),  # Two are down.
    ({"voter_locked_out": (1, 0, 0), "voter": (1, 1, 0), 'members{role="voter"}': 3}, "KeyclusterCannotRestart"),
    ({'custody_change_age_seconds{event="AdmitNode"}': 86_000}, "KeyclusterCustodyChanged"),
    ({'custody_change_age_seconds{event="AdmitNode"}': 87_000}, None),
    ({'az_voters{az="a"}': 1}, "KeyclusterAzCritical"),
    ({'az_voters{az="a"}': 3, "standby_nodes": 0}, "KeyclusterAzCritical"),
    ({'az_voters{az="a"}': 3, "standby_nodes": 1}, None),
    ({'az_voters{az="a"}': 2, 'az_voters{az="b"}': 1, 'az_voters{az="c"}': 1}, "KeyclusterAzCritical"),
    ({'az_voters{az="a"}': 2, 'az_voters{az="b"}': 2, 'az_voters{az="c"}': 1}, None),
    ({"key_files_on_data_disk": (0, 1, 0), "audit_on_machine": 0}, "KeyclusterKeyFileOnDataDisk"),
    ({"key_files_on_data_disk": 0, "audit_on_machine": (0, 1, 0)}, "KeyclusterAuditOnMachine"),
    ({"voter_locked_out": 0, 'members{role="voter"}': 7}, None),
]


def series(metric: str, node: str) -> str:
    """Adds the labels of a scrape to a metric, which may have labels of its own."""
    name, _, labels = metric.removesuffix("}").partition("{")
    return f'keycluster_{name}{{job="keycluster",instance="{node}",{labels}}}'


@pytest.mark.nightly
def test_each_unprotected_state_fires_exactly_its_alert(tmp_path: Path) -> None:
    tests = [
        {
            "interval": "1m",
            "input_series": [
                {"series": series(name, node), "values": f"{value}+0x90"}
                for name, each in values.items()
                for node, value in zip("abc", each if isinstance(each, tuple) else [each] * 3, strict=True)
            ],
            "promql_expr_test": [
                {
                    "expr": 'max by (alertname) (ALERTS{alertstate="firing"})',
                    "eval_time": "80m",
                    "exp_samples": [{"labels": f'{{alertname="{alert}"}}', "value": 1}] if alert else [],
                }
            ],
        }
        for values, alert in CASES
    ]
    (tmp_path / "tests.yml").write_text(json.dumps({"rule_files": [str(RULES_FILE)], "tests": tests}))
    command = [program("promtool"), "test", "rules", tmp_path / "tests.yml"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
