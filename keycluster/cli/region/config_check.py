"""Finds the errors in a node's configuration file, and then runs the node's start-up checks on it.

The file is parsed by the same code that a starting node uses, but all errors are reported, not only the first.
"""

import os
import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

from msgspec import Struct

from keycluster.cli.common.environment_file import read_environment_file, use_bucket_variables
from keycluster.cli.common.installation import service_of
from keycluster.cli.common.node_setup import become_owner
from keycluster.cli.common.output import CommandFailed, reason
from keycluster.cli.common.seal_check import Config, check_with_seals
from keycluster.node.common.daemon.service_variables import default_file
from keycluster.node.common.daemon.users import as_editor
from keycluster.node.common.settings.toml_file import ConfigError, load_toml, unknown_names
from keycluster.node.common.system.variables import FILE_NAME, has_credentials
from keycluster.node.hsm.config import HSM_TABLES, hsm_config_of, is_hsm_config
from keycluster.node.kms.config import NODE_TABLES, config_of
from keycluster.node.kms.startup.findings import Finding, NextStart, skipped, warning

OTHERS_WRITE: Final = 0o022

_PLACES: Final = (re.compile(r"at `(\w+)"), re.compile(r"missing required field `(\w+)`"), re.compile(r"(\w+)[.:]"))
"""Patterns that extract the offending setting's name from a configuration error."""

_LISTENER: Final = {"listen": "127.0.0.1:1"}
_STAND_INS: Final[dict[str, Any]] = {
    "region": "r",
    "node": "n",
    "az": "a",
    "data": "data",
    "seal": {"kind": "passphrase"},
    "token": {"kind": "software"},
    **dict.fromkeys(("peer", "native", "aws", "link", "kmip"), _LISTENER),
}
"""Valid placeholders for rejected settings, so that the remaining settings can be checked too."""


def check_config(
    path: Path, *, variables: Mapping[str, str] | None = None, writes_probe: bool = False
) -> list[Finding]:
    """Returns errors, then warnings, then skipped checks. `NextStart` describes the keywords. Blocking.

    Root becomes the owner of the data directory, if there is one. Raises `ConfigError` if the file is unreadable or
    isn't TOML.
    """
    try:
        table = load_toml(path)
        file = path.stat()
    except OSError as error:
        raise ConfigError(reason(error)) from None
    except ConfigError as error:
        raise ConfigError(f"{path}: {error}") from None
    folder = path.absolute().parent
    if is_hsm_config(table):
        config, findings = _read(table, HSM_TABLES, partial(hsm_config_of, folder=folder))
    else:
        config, findings = _read(table, NODE_TABLES, partial(config_of, folder=folder))
    if file.st_mode & OTHERS_WRITE:
        findings.append(warning(f"others on this machine can change the configuration: chmod go-w {path}"))
    if config is None:
        findings.append(skipped("the addresses, directories, seals and buckets, because the file has errors"))
    else:
        if os.geteuid() == 0 and config.data.is_dir():
            become_owner(config.data)
        # Whoever can edit the file chooses the seals' programs.
        is_trusted = os.geteuid() != 0 or (file.st_uid == 0 and not file.st_mode & OTHERS_WRITE)
        service, beside = service_of(path), folder / FILE_NAME
        if variables is None and (file_in_use := default_file(path)) is not None:
            variables = _variables_in(file_in_use)
        start = NextStart(
            config=config,
            config_file=path.absolute(),
            variables=variables,
            environment_file=beside,
            service=service and f"{service}.service",
            writes_probe=writes_probe,
        )
        findings += check_with_seals(start, runs_programs=is_trusted)
    return sorted(findings, key=lambda finding: (not finding.is_error, finding.is_skipped))


def _variables_in(file: Path) -> Mapping[str, str] | None:
    """Returns the variables of the node's own file, or None if the service must get its credentials elsewhere."""
    with suppress(CommandFailed):  # `check_environment_file` reports it.
        use_bucket_variables(file)
        with as_editor(file):
            variables = read_environment_file(file)
        return variables if has_credentials(variables) else None
    return None


def _read(
    table: dict[str, Any], tables: Mapping[str, type[Struct]], check: Callable[[dict[str, Any]], Config]
) -> tuple[Config | None, list[Finding]]:
    """Returns the configuration, or None if it has errors, and all errors. A node would stop at the first."""
    unknown = list(unknown_names(table, tables))
    for inner, name, _ in unknown:
        del inner[name]
    errors = [Finding(error) for _, _, error in unknown]
    while True:
        try:
            config = check(table)
        except ConfigError as error:
            errors.append(Finding(str(error)))
            if not _replace_refused(table, str(error)):
                return None, errors
        else:
            return (None if errors else config), errors


def _replace_refused(table: dict[str, Any], error: str) -> bool:
    """Replaces or removes the rejected setting. Returns False if the error names none, or the same one again."""
    found = next(filter(None, (place.search(error) for place in _PLACES)), None)
    name = "" if found is None else found[1]
    if name in _STAND_INS and table.get(name) != _STAND_INS[name]:
        table[name] = _STAND_INS[name]
        return True
    return name not in _STAND_INS and table.pop(name, None) is not None
