"""Describes whether a region could be restored, for `keycluster status` and `keycluster recovery-key status`."""

from typing import TYPE_CHECKING, Any, Final

from keycluster.cli.common.output import printable, when

if TYPE_CHECKING:
    from keycluster.cluster.wire.admin import NodeStatusResponse

HOUR_S: Final = 3600
BACKUP_AGE_S_MAX: Final = 36 * HOUR_S
"""An older backup means that a nightly one was missed. The alert KeyclusterBackupOld has the same limit."""


def backup_summary(status: "NodeStatusResponse | None") -> dict[str, Any] | None:
    """Returns the backup status for --json, or None if no node responded or the node runs an older release."""
    if status is None or status.backups is None:
        return None
    return {
        "recovery_key": status.backups.recovery_key,
        "recovery_key_created": status.backups.recovery_key_created,
        "last_backup": status.backups.last_backup,
        "last_backup_age_seconds": backup_age_s(status),
        "warning": backup_warning(status),
    }


def backup_lines(status: "NodeStatusResponse") -> list[str]:
    lines = [] if status.region_id is None else [f"region id: {printable(status.region_id)}"]
    backups, age_s = status.backups, backup_age_s(status)
    if backups is None:
        return lines
    if backups.recovery_key is None:
        return [*lines, "recovery key: none"]
    last = "none" if backups.records_backups else "unknown until all nodes are upgraded"
    if backups.last_backup is not None:
        last = when(backups.last_backup) + ("" if age_s is None else f" ({_duration(age_s)} ago)")
    key = f"{printable(backups.recovery_key)}, created {when(backups.recovery_key_created)}"
    return [*lines, f"recovery key: {key}", f"last verified backup: {last}"]


def backup_warning(status: "NodeStatusResponse") -> str | None:
    backups, age_s = status.backups, backup_age_s(status)
    if backups is None:
        return None
    if backups.recovery_key is None:
        return "no recovery key, so the region can't be backed up or restored: run `keycluster recovery-key create`"
    if backups.records_backups and backups.last_backup is None:
        return "no verified backup for the current recovery key yet: run `keycluster backup create`"
    if age_s is not None and age_s > BACKUP_AGE_S_MAX:
        return f"the last verified backup is {_duration(age_s)} old: check the job that runs `keycluster backup create`"
    return None


def backup_age_s(status: "NodeStatusResponse") -> float | None:
    """Returns the age of the newest backup, or None if unknown. It uses the region's clock, not this machine's."""
    if status.backups is None or status.backups.last_backup is None or status.cluster_time is None:
        return None
    return max(0.0, status.cluster_time - status.backups.last_backup)


def _duration(seconds: float) -> str:
    if seconds < 2 * HOUR_S:
        return f"{seconds / 60:.0f} min"
    return f"{seconds / HOUR_S:.0f} hours" if seconds < 72 * HOUR_S else f"{seconds / (24 * HOUR_S):.0f} days"
