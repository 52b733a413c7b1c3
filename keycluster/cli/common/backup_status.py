"""Describes whether a region could be restored, for `keycluster status` and `keycluster recovery-key status`."""

from typing import Any, Final

from keycluster.cli.common.output import printable, when
from keycluster.health.checks.protection import backup_findings
from keycluster.health.findings import counted, duration
from keycluster.health.region import age_s
lazy from keycluster.cluster.wire.admin import WAITING_COUNTED_MAX, ArchiveStatus, BackupStatus, NodeStatusResponse

HSM_NOTE: Final = "material in HSMs is in no region backup"


def backup_summary(status: NodeStatusResponse | None) -> dict[str, Any] | None:
    """Returns the backup status for --json, or None if no node responded."""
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


def exposure_summary(status: NodeStatusResponse) -> dict[str, Any] | None:
    """Returns the keys that no backup has, for --json, or None while their number is unknown."""
    exposure = None if status.backups is None else status.backups.exposure
    if exposure is None or exposure.keys is None:
        return None
    return {
        "keys": exposure.keys,
        "key_materials": exposure.materials,
        "oldest": exposure.oldest,
        "oldest_age_seconds": age_s(status, exposure.oldest),
        "approximate": exposure.approximate,
    }


def archive_summary(status: NodeStatusResponse) -> dict[str, Any] | None:
    archive = None if status.backups is None else status.backups.archive
    return None if archive is None else {name: getattr(archive, name) for name in archive.__struct_fields__}


def backup_lines(status: NodeStatusResponse) -> list[str]:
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
            lines.append("last verified backup: none")
    if backups.archive is not None:
        lines += _archive_lines(status, backups.archive)
    return [*lines, f"not backed up: {_exposure_text(status, backups)}"]


def _archive_lines(status: NodeStatusResponse, archive: ArchiveStatus) -> list[str]:
    lines = [f"archive: {printable(archive.place)}"]
    if archive.own_key is not None:
        lines.append("archived up to: nothing that could be read without this region")
    elif archive.archived_index is None or archive.archived_at is None or archive.last_snapshot is None:
        lines.append("archived up to: nothing, until the first snapshot is complete")
    else:
        lag = "unknown on this node" if archive.lag_seconds is None else duration(archive.lag_seconds)
        lines.append(f"archived up to: index {archive.archived_index}, at {when(archive.archived_at)}; lag {lag}")
        lines.append(f"last snapshot: {_dated(status, archive.last_snapshot)}")
    if archive.waiting_keys:
        more = " or more" if archive.waiting_keys >= WAITING_COUNTED_MAX else ""
        lines.append(f"rotations waiting for the archive: {archive.waiting_keys:,}{more}")
    return lines


def _exposure_text(status: NodeStatusResponse, backups: BackupStatus) -> str:
    exposure = backups.exposure
    if exposure is None or exposure.keys is None or exposure.materials is None:
        return f"unknown, {printable(status.node_id)} is still counting its keys"
    counts = f"{counted(exposure.keys, 'key')}, {counted(exposure.materials, 'key material')}"
    age = age_s(status, exposure.oldest)
    oldest = "" if age is None else f", the oldest for {duration(age)}"
    return f"{'about ' if exposure.approximate else ''}{counts}{oldest} ({HSM_NOTE})"


def backup_warning(status: NodeStatusResponse) -> str | None:
    finding = next(backup_findings(status), None)
    if finding is None:
        return None
    return f"{finding.problem}. {finding.remedy}" + (f" (`{finding.command}`)" if finding.command else "")


def backup_age_s(status: NodeStatusResponse) -> float | None:
    """Returns the age of the newest backup, or None if unknown. It uses the region's clock, not this machine's."""
    return None if status.backups is None else age_s(status, status.backups.last_backup)


def _dated(status: NodeStatusResponse, moment: float) -> str:
    age = age_s(status, moment)
    return when(moment) + ("" if age is None else f" ({duration(age)} ago)")
