"""The lines and warnings of `status` about the recovery key and backups."""

import pytest

from keycluster.cli.common.backup_status import backup_lines, backup_warning
from keycluster.cluster.wire.admin import ArchiveStatus, BackupExposure, BackupStatus, NodeStatusResponse
from keycluster.health.limits import HOUR_S

NOW = 1_800_000_000.0
KEY = {"recovery_key": "0123456789abcdef", "recovery_key_created": 0.0}


def archived(*, snapshot_hours=1, exposed_s=1, **fields):
    archive = ArchiveStatus(
        place="s3://b", strict=True, archived_index=7, archived_at=NOW, last_snapshot=NOW - snapshot_hours * HOUR_S,
        lag_seconds=2, waiting_keys=1_000,
    )  # fmt: skip
    exposure = BackupExposure(keys=1, materials=2, oldest=NOW - exposed_s)
    return BackupStatus(records_backups=True, archive=archive, exposure=exposure, **KEY, **fields)


def nightly(**exposure):
    return BackupStatus(records_backups=True, last_backup=NOW - 25 * HOUR_S, exposure=BackupExposure(**exposure), **KEY)


@pytest.mark.parametrize(
    ("backups", "line", "warning"),
    [
        (BackupStatus(records_backups=True), "recovery key: none", "no recovery key"),
        (BackupStatus(records_backups=True, **KEY), "last verified backup: none", "no verified backup"),
        (BackupStatus(records_backups=True, last_backup=NOW - 25 * HOUR_S, **KEY), "(25 hours ago)", ""),
        (BackupStatus(records_backups=True, last_backup=NOW - 96 * HOUR_S, **KEY), "(4 days ago)", "4 days old"),
        (nightly(), "not backed up: unknown, n is still counting", ""),
        (nightly(keys=0, materials=0), "not backed up: 0 keys, 0 key materials (material in HSMs", ""),
        (
            nightly(keys=7, materials=8, oldest=NOW - 24 * HOUR_S),
            "7 keys, 8 key materials, the oldest for 24 hours",
            "",
        ),
        (nightly(keys=7, materials=8, oldest=NOW, approximate=True), "about 7 keys", ""),
        (archived(), "archive: s3://b\narchived up to: index 7", ""),
        (archived(last_backup=NOW - 96 * HOUR_S), "waiting for the archive: 1,000 or more", ""),
        (archived(exposed_s=300), "1 key, 2 key materials, the oldest for 5 min", "has waited 5 min"),
        (archived(snapshot_hours=37), "(37 hours ago)", "last snapshot is 37 hours old"),
    ],
)
def test_status_warns_only_if_the_region_is_unprotected(backups: BackupStatus, line: str, warning: str) -> None:
    status = NodeStatusResponse(
        region="r", node_id="n", az="a", term=1, applied_index=1, settled_index=1, serving=True, members=(),
        cluster_time=NOW, backups=backups,
    )  # fmt: skip
    assert line in "\n".join(backup_lines(status))
    assert warning in backup_warning(status) if warning else backup_warning(status) is None
