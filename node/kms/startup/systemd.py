"""Reads the files from which systemd starts a service at the next boot. All functions block.

`systemctl show` would need D-Bus, and wouldn't show an edit that systemd hasn't loaded yet.
"""

import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from keycluster.host.files import read_file
from keycluster.host.text import read_text

UNITS: Final = Path("/etc/systemd/system")
_LASTING: Final = (UNITS, *(Path(root, "systemd/system") for root in ("/usr/local/lib", "/usr/lib", "/lib")))
"""The directories of units that survive a reboot, in order of precedence (systemd.unit(5))."""
FSTAB: Final = Path("/etc/fstab")
RUNTIME: Final = Path("/run/systemd")
_COMMENT: Final = re.compile(r"^[ \t]*[#;].*\n?", re.MULTILINE)
_SETTING: Final = re.compile(r"^[ \t]*(\w+)[ \t]*=[ \t]*(.*?)[ \t]*$", re.MULTILINE)


def is_booted() -> bool:
    return (RUNTIME / "system").is_dir()  # sd_booted(3)


def own_service() -> str | None:
    """Returns the system's service whose main process this is. A child of some other service has none."""
    if not is_booted() or "INVOCATION_ID" not in os.environ or os.getppid() != 1:
        return None
    found = re.search(r"/([^/\n]+\.service)$", Path("/proc/self/cgroup").read_text(), re.MULTILINE)
    return found and found[1]


def unit_file(unit: str) -> Path | None:
    return next(filter(os.path.lexists, _places(unit, "")), None)


def is_enabled(unit: str) -> bool:
    """Whether another unit pulls this one in, as after `systemctl enable`."""
    links = (link for place in _LASTING for kind in ("wants", "requires") for link in place.glob(f"*.{kind}/*"))
    return any(link.name == unit for link in links)


def unit_settings(unit: str) -> dict[str, list[str]]:
    """Returns each setting's values in a unit and its drop-ins. An empty value resets the list. Raises OSError."""
    drop_ins: dict[str, Path] = {}
    for directory in filter(os.path.isdir, _places(unit, ".d")):
        drop_ins = {file.name: file for file in directory.iterdir() if file.suffix == ".conf"} | drop_ins
    settings: dict[str, list[str]] = {}
    for file in filter(None, (unit_file(unit), *(drop_ins[name] for name in sorted(drop_ins)))):
        for name, value in _SETTING.findall(without_comments(file)):
            settings[name] = [*settings.get(name, ()), value] if value else []
    return settings


def without_comments(file: Path) -> str:
    """Returns a file's settings, each on one line. Raises OSError."""
    return _COMMENT.sub("", read_text(read_file(file), lenient=True)).replace("\\\n", " ")


def _places(unit: str, suffix: str) -> Iterator[Path]:
    template = re.sub(r"@.+\.", "@.", unit)
    return (directory / f"{name}{suffix}" for name in dict.fromkeys((unit, template)) for directory in _LASTING)


def mount_unit(directory: Path) -> str:
    """Returns the name of the unit that would mount a directory, escaped as in systemd.unit(5)."""
    escaped = re.sub(rb"^\.|[^A-Za-z0-9:_./]", lambda found: b"\\x%02x" % found[0][0], bytes(directory).lstrip(b"/"))
    return f"{escaped.decode().replace('/', '-')}.mount"


def fstab_entries() -> dict[Path, list[str]]:
    """Returns the fields of each entry, by mount point. Raises OSError."""
    lines = map(str.split, without_comments(FSTAB).splitlines()) if FSTAB.exists() else ()
    return {Path(fields[1].replace(r"\040", " ")): fields for fields in lines if fields[1:]}
