"""The lines and warnings of `status` about the recovery key and backups."""

import pytest

from keycluster.cli.common.backup_status import BACKUP_AGE_S_MAX, HOUR_S, backup_lines, backup_warning
from keycluster.cluster.wire.admin import BackupStatus, NodeStatusResponse
from tests.support.shipped_monitoring import RULES

NOW = 1_800_000_000.0
KEY = {"recovery_key": "0123456789abcdef", "recovery_key_created": 0.0}


@pytest.mark.parametrize(
    ("backups", "line", "warning"),
    [
        (None, "", ""),  # A node of release 0.2.0.
        (BackupStatus(records_backups=False), "recovery key: none", "no recovery key"),
        (BackupStatus(records_backups=False, **KEY), "unknown until all nodes are upgraded", ""),
        (BackupStatus(records_backups=True, **KEY), "last verified backup: none", "no verified backup"),
        (BackupStatus(records_backups=True, last_backup=NOW - 25 * HOUR_S, **KEY), "(25 hours ago)", ""),
        (BackupStatus(records_backups=True, last_backup=NOW - 96 * HOUR_S, **KEY), "(4 days ago)", "4 days old"),
    ],
)
def test_status_warns_only_if_the_region_is_unprotected(backups: BackupStatus | None, line: str, warning: str) -> None:
    status = NodeStatusResponse(
        region="r", node_id="n", az="a", term=1, applied_index=1, settled_index=1, serving=True, members=(),
        cluster_time=NOW, backups=backups,
    )  # fmt: skip
    assert line in "\n".join(backup_lines(status))
    assert warning in backup_warning(status) if warning else backup_warning(status) is None


def test_status_and_the_alert_have_the_same_limit() -> None:
    [rule] = [rule for rule in RULES if rule["alert"] == "KeyclusterBackupOld"]
    assert rule["expr"].endswith(f"> {BACKUP_AGE_S_MAX // HOUR_S} * 3600")
