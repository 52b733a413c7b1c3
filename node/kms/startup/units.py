"""Checks the operator's systemd units and drop-ins."""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from keycluster.node.common.system.paths import path_entries, service_user_ids
from keycluster.node.kms.startup.findings import Finding, skipped, warning
from keycluster.node.kms.startup.systemd import UNITS, without_comments

_OPENED_AS_ROOT: Final = re.compile(
    r"""^[ \t]*(?:
        EnvironmentFile [ \t]*=[ \t]* -?
      | LoadCredential(?:Encrypted)? [ \t]*= [^:\n]*:
      | Standard(?:Input|Output|Error) [ \t]*=[ \t]* (?:file|append|truncate):
      | OpenFile [ \t]*=[ \t]*
    )([/%].*?)[ \t]*$""",
    re.MULTILINE | re.VERBOSE,
)


def check_units(directory: Path = UNITS) -> Iterator[Finding]:
    """Warns of each file that systemd opens as root, and that a node could replace with a link to one of root's."""
    ids = service_user_ids()
    for place in sorted([*directory.glob("keycluster*.service"), *directory.glob("keycluster*.service.d")]):
        try:
            for unit in sorted(place.iterdir()) if place.suffix == ".d" else [place]:
                if unit is place or unit.suffix == ".conf":
                    yield from _check_unit(unit, ids)
        except OSError as error:
            yield skipped(f"systemd: the drop-ins in {place}: {error.strerror}")


def _check_unit(unit: Path, service_users: set[int]) -> Iterator[Finding]:
    try:
        settings = without_comments(unit)
    except OSError as error:
        yield skipped(f"systemd: the files that {unit} names: {error.strerror}")
        return
    for name in _OPENED_AS_ROOT.findall(settings):
        if any(entry.st_uid in service_users for entry in path_entries(Path("/", name.partition("%")[0]))):
            yield warning(
                f"{unit}: systemd opens {name} as root, although the node's user can replace it with a link: "
                "move it to a directory of root's, or delete the line if the node reads the file itself"
            )
        elif "%" in name:
            yield skipped(f"systemd: who can replace {name} of {unit}, because it has a specifier")
