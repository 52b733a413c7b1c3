"""Checks that systemd would start the node after a reboot, with its disks mounted."""

import os
import shlex
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from keycluster.node.common.seals.volatile import mount_of
from keycluster.node.common.system.mounts import mount_point
from keycluster.node.kms.config import NodeConfig
from keycluster.node.kms.startup import systemd
from keycluster.node.kms.startup.findings import Finding, NextStart, risk, skipped, warning


def check_service(start: NextStart) -> Iterator[Finding]:
    unit = start.service
    if unit is None:
        if start.running is not None:
            yield warning("systemd doesn't run this node, so it isn't checked that anything starts it after a reboot")
        return
    file = systemd.unit_file(unit)
    if file is None or not file.is_file():
        yield risk(f"{unit} is masked, or its file is missing, so the node won't start after a reboot")
        return
    if not systemd.is_enabled(unit):
        yield risk(f"{unit} isn't enabled, so the node won't start after a reboot: systemctl enable {unit}")
    try:
        settings = systemd.unit_settings(unit)
    except OSError as error:
        yield skipped(f"systemd: the settings of {unit}: {error.filename}: {error.strerror}")
        return
    needed = [*_paths(settings, "ExecStart")][:1]
    for name in ("ReadWritePaths", "ReadOnlyPaths", "EnvironmentFile"):
        needed += _paths(settings, name)
    for path in filter(_is_missing, needed):
        yield risk(f"{unit} can't start without {path}, which is missing")
    stores = start.config.store_directories if isinstance(start.config, NodeConfig) else []
    for path in set(stores).intersection(_paths(settings, "RequiresMountsFor")):
        yield warning(
            f"{unit} can't start while the mount of {path} is absent: run `keycluster setup`, and delete any "
            "RequiresMountsFor= of your own for it"
        )


def launcher_of(unit: str | None) -> Path | None:
    """Returns the `keycluster` command that the unit runs. Not a wrapper, which could start a second node."""
    with suppress(OSError):  # `check_service` reports an unreadable unit.
        paths = () if unit is None else _paths(systemd.unit_settings(unit), "ExecStart")
        return next((path for path in paths if path.name == "keycluster" and path.parent.name == "bin"), None)
    return None


def _paths(settings: dict[str, list[str]], name: str) -> Iterator[Path]:
    """Omits optional paths, which begin with `-`, and those with specifiers or wildcards."""
    for value in settings.get(name, ()):
        with suppress(ValueError):  # systemd ignores such a line too.
            yield from (Path(word) for word in shlex.split(value) if word.startswith("/") and not {*"%*"} & {*word})


def _is_missing(path: Path) -> bool:
    try:
        path.stat()
    except OSError as error:
        return isinstance(error, FileNotFoundError)  # Root may see what the node's user can't.
    return False


def boot_paths(start: NextStart) -> list[Path]:
    """Returns the directories and files that the node needs after a reboot."""
    seals = [seal.path for seal in start.config.seal.each if seal.path and not seal.path.is_relative_to("/run")]
    stores = start.config.store_directories if isinstance(start.config, NodeConfig) else []
    return [start.config.data, start.config_file.parent, *seals, *stores]


def check_mounts(start: NextStart) -> Iterator[Finding]:
    """Finds a file system that was mounted by hand. A container's manager, and ZFS, have their own tables."""
    if start.service is None or (systemd.RUNTIME / "container").exists():
        return
    for point in sorted({*map(mount_point, boot_paths(start))} - {Path("/"), *systemd.fstab_entries()}):
        unit, mount = systemd.mount_unit(point), mount_of(point)
        is_discovered = os.path.exists(systemd.RUNTIME / "generator.late" / unit)  # systemd-gpt-auto-generator(8)
        if not (systemd.unit_file(unit) or is_discovered or (mount is not None and mount.kind == "zfs")):
            yield skipped(f"whether {point} is mounted after a reboot: neither {systemd.FSTAB} nor a unit has it")
