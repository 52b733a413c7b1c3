"""Describes whether a region could be restored, for `keycluster status` and `keycluster recovery-key status`."""

from typing import TYPE_CHECKING, Any, Final

from keycluster.cli.common.output import printable, when

if TYPE_CHECKING:
    from keycluster.cluster.wire.admin import ArchiveStatus, BackupStatus, NodeStatusResponse

HOUR_S: Final = 3600
BACKUP_AGE_S_MAX: Final = 36 * HOUR_S
"""An older backup means that a nightly one was missed. The alert KeyclusterBackupOld has the same limit."""
UNARCHIVED_S_MAX: Final = 120
"""The age at which key material that the archive lacks gets a warning, and the alert KeyclusterKeysUnprotected."""
HSM_NOTE: Final = "material in HSMs is in no region backup"

_UNTIL_UPGRADED: Final = "unknown until all nodes are upgraded"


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
        "unprotected": exposure_summary(status),
        "archive": archive_summary(status),
    }


def exposure_summary(status: "NodeStatusResponse") -> dict[str, Any] | None:
    """Returns the keys that no backup has, for --json, or None while their number is unknown."""
    exposure = None if status.backups is None else status.backups.exposure
    if exposure is None or exposure.keys is None:
        return None
    return {
        "keys": exposure.keys,
        "key_materials": exposure.materials,
        "oldest": exposure.oldest,
        "oldest_age_seconds": _age_s(status, exposure.oldest),
        "approximate": exposure.approximate,
    }


def archive_summary(status: "NodeStatusResponse") -> dict[str, Any] | None:
    archive = None if status.backups is None else status.backups.archive
    return None if archive is None else {name: getattr(archive, name) for name in archive.__struct_fields__}


def backup_lines(status: "NodeStatusResponse") -> list[str]:
    lines = [] if status.region_id is None else [f"region id: {printable(status.region_id)}"]
    backups = status.backups
    if backups is None:
        return lines
    if backups.recovery_key is None:
        lines.append("recovery key: none")
    else:
        lines.append(f"recovery key: {printable(backups.recovery_key)}, created {when(backups.recovery_key_created)}")
        if backups.last_backup is not None:
            lines.append(f"last verified backup: {_dated(status, backups.last_backup)}")
        elif not backups.is_archived:
            lines.append(f"last verified backup: {'none' if backups.records_backups else _UNTIL_UPGRADED}")
    if backups.archive is not None:
        lines += _archive_lines(status, backups.archive)
    return [*lines, f"not backed up: {_exposure_text(status, backups)}"]


def _archive_lines(status: "NodeStatusResponse", archive: "ArchiveStatus") -> list[str]:
    lines = [f"archive: {printable(archive.place)} ({'strict' if archive.strict else 'not strict'})"]
    if archive.archived_index is None or archive.archived_at is None or archive.last_snapshot is None:
        lines.append("archived up to: nothing, until the first snapshot is complete")
    else:
        lag = "unknown on this node" if archive.lag_seconds is None else _duration(archive.lag_seconds)
        lines.append(f"archived up to: index {archive.archived_index}, at {when(archive.archived_at)}; lag {lag}")
        lines.append(f"last snapshot: {_dated(status, archive.last_snapshot)}")
    if archive.waiting_keys:
        from keycluster.cluster.wire.admin import WAITING_COUNTED_MAX

        more = " or more" if archive.waiting_keys >= WAITING_COUNTED_MAX else ""
        lines.append(f"rotations waiting for the archive: {archive.waiting_keys:,}{more}")
    return lines


def _exposure_text(status: "NodeStatusResponse", backups: "BackupStatus") -> str:
    exposure = backups.exposure
    if exposure is None or not backups.records_backups:
        return _UNTIL_UPGRADED
    if exposure.keys is None or exposure.materials is None:
        return f"unknown, {printable(status.node_id)} is still counting its keys"
    counts = f"{_counted(exposure.keys, 'key')}, {_counted(exposure.materials, 'key material')}"
    age_s = _age_s(status, exposure.oldest)
    oldest = "" if age_s is None else f", the oldest for {_duration(age_s)}"
    return f"{'about ' if exposure.approximate else ''}{counts}{oldest} ({HSM_NOTE})"


def backup_warning(status: "NodeStatusResponse") -> str | None:
    backups, age_s = status.backups, backup_age_s(status)
    if backups is None:
        return None
    if backups.recovery_key is None:
        return "no recovery key, so the region can't be backed up or restored: run `keycluster recovery-key create`"
    if backups.archive is not None and backups.is_archived:
        return _archive_warning(status, backups, backups.archive)
    if backups.records_backups and backups.last_backup is None:
        return "no verified backup for the current recovery key yet: run `keycluster backup create`"
    if age_s is not None and age_s > BACKUP_AGE_S_MAX:
        return f"the last verified backup is {_duration(age_s)} old: check the job that runs `keycluster backup create`"
    return None


def _archive_warning(status: "NodeStatusResponse", backups: "BackupStatus", archive: "ArchiveStatus") -> str | None:
    exposed_s = _age_s(status, None if backups.exposure is None else backups.exposure.oldest) or 0
    if exposed_s > UNARCHIVED_S_MAX:
        return f"key material has waited {_duration(exposed_s)} for the archive, and a disaster would lose it"
    snapshot_s = _age_s(status, archive.last_snapshot) or 0
    if snapshot_s > BACKUP_AGE_S_MAX:
        return f"the archive's last snapshot is {_duration(snapshot_s)} old: the leader's log says why"
    return None


def backup_age_s(status: "NodeStatusResponse") -> float | None:
    """Returns the age of the newest backup, or None if unknown. It uses the region's clock, not this machine's."""
    return None if status.backups is None else _age_s(status, status.backups.last_backup)


def _age_s(status: "NodeStatusResponse", moment: float | None) -> float | None:
    return None if moment is None or status.cluster_time is None else max(0.0, status.cluster_time - moment)


def _dated(status: "NodeStatusResponse", moment: float) -> str:
    age_s = _age_s(status, moment)
    return when(moment) + ("" if age_s is None else f" ({_duration(age_s)} ago)")


def _counted(count: int, noun: str) -> str:
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def _duration(seconds: float) -> str:
    if seconds < 60:
        return f"{seconds:.0f} s"
    if seconds < 2 * HOUR_S:
        return f"{seconds / 60:.0f} min"
    return f"{seconds / HOUR_S:.0f} hours" if seconds < 72 * HOUR_S else f"{seconds / (24 * HOUR_S):.0f} days"
