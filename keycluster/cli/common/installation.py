"""The installed program's own paths, and the systemd units and templates that it carries."""

import os
import sys
from pathlib import Path
from typing import Final

from keycluster.cli.common.output import CommandFailed
from keycluster.node.common.system.installation import PACKAGE_DIRECTORY, is_packaged
lazy from keycluster.node.kms.startup.systemd import is_booted, unit_file

TEMPLATES: Final = (
    "keycluster.service",
    "keycluster-hsm.service",
    "keycluster-console.service",
    "keycluster-backup.service",
    "keycluster-backup.timer",
    "hsm.toml",
    "console.env",
)
CONFIG: Final = Path("/etc/keycluster/node.toml")
HSM_CONFIG: Final = Path("/etc/keycluster-hsm/hsm.toml")
HSM_DATA: Final = Path("/var/lib/keycluster-hsm/data")
_SERVICES: Final = {CONFIG: "keycluster", HSM_CONFIG: "keycluster-hsm"}
DATA: Final = Path("/var/lib/keycluster/data")
SYSTEM_PATH: Final = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
"""The PATH that systemd gives a service."""
HOMES: Final = ("/home", "/root", "/run/user")
_HIDDEN_BY_UNITS: Final = (*HOMES, "/tmp", "/var/tmp")  # noqa: S108  # Only compared.
PACKAGE_PROGRAM: Final = "/usr/bin/keycluster"


def service_of(config: Path) -> str | None:
    """Returns the systemd service that runs the node or HSM node with this configuration, if there is one."""
    name = _SERVICES.get(config.absolute())
    return name if name and is_booted() and unit_file(f"{name}.service") else None


def start_command(config: Path, noun: str = "node") -> str:
    """Returns the command that starts a node on this machine. `noun` is `hsm` for an HSM node."""
    service = service_of(config)
    return f"keycluster {noun} run --config {config}" if service is None else f"systemctl enable --now {service}"


def is_hidden_from_services(path: Path | str) -> bool:
    """Whether the units' sandbox hides this path, or the file that it links to."""
    forms = Path(path), Path(os.path.realpath(path))
    return any(form.is_relative_to(hidden) for form in forms for hidden in _HIDDEN_BY_UNITS)


def lasting_python() -> str:
    """Returns a path of this installation's Python that still works after an upgrade."""
    return str(PACKAGE_DIRECTORY / "current/bin/python") if is_packaged() else sys.executable


def template(name: str) -> str:
    """Returns one of `TEMPLATES`. A unit runs this installation."""
    text = (Path(__file__).parents[2] / "templates" / name).read_text()
    script = Path(sys.executable).with_name("keycluster")
    words = [str(script)] if script.exists() else [sys.executable, "-P", "-m", "keycluster"]
    return text if is_packaged() else text.replace(PACKAGE_PROGRAM, " ".join(map(unit_word, words)))


def unit_word(text: str) -> str:
    """Quotes a path for a setting in a systemd unit. Raises CommandFailed."""
    if not text.isprintable():  # systemd ends a line at a carriage return or a NUL, too.
        raise CommandFailed(f"the path {text!r} has a control character, which a systemd unit can't contain")
    escaped = text.replace("\\", "\\\\").replace('"', '\\"').replace("%", "%%")
    return f'"{escaped}"' if any(character in text for character in " \"'\\") else escaped
