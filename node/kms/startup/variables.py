"""Checks a node's environment file, and the variables with which it refuses to start."""

import os
import stat
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from keycluster.host.dialling.proxy import ProxyMalformed, configured_proxy
from keycluster.node.common.system.hardening import HardeningRefused, refuse_key_log
from keycluster.node.common.system.paths import user_name
from keycluster.node.common.system.variables import EnvironmentFileUnusable, read_variables
from keycluster.node.kms.config import NodeConfig
from keycluster.node.kms.startup.findings import Finding, NextStart, risk, warning
from keycluster.node.kms.startup.systemd import unit_settings


def check_environment_file(start: NextStart) -> Iterator[Finding]:
    file = start.environment_file
    if file is None or not os.path.lexists(file) or _is_read_by_systemd(file, start.service):
        return
    try:
        variables = read_variables(file)
    except EnvironmentFileUnusable as error:
        remedy, user = "", user_name(os.geteuid())
        if os.path.exists(file) and not os.access(file, os.R_OK):
            remedy = f". It belongs to {user_name(file.stat().st_uid)}: chown {user} {file}, and chmod 600"
        yield risk(f"{error}, so a starting node ignores all its variables{remedy}")
        return
    if start.variables is None:  # Then the caller's own are used for the buckets, but the node would get these.
        yield from check_variables(replace(start, variables=variables))
    if file.stat().st_mode & stat.S_IROTH and file.parent.stat().st_mode & stat.S_IXOTH:
        yield warning(f"others on this machine can read the buckets' credentials: chmod 600 {file}")


def _is_read_by_systemd(file: Path, service: str | None) -> bool:
    """Whether the operator's own drop-in passes the file's variables to the node. Then it may be root's."""
    with suppress(OSError):
        named = unit_settings(service).get("EnvironmentFile", []) if service else []
        return str(file) in (name.removeprefix("-") for name in named)
    return False


def check_variables(start: NextStart) -> Iterator[Finding]:
    variables = os.environ if start.variables is None else start.variables
    try:
        refuse_key_log(variables)
        if isinstance(start.config, NodeConfig):
            configured_proxy(variables)
    except (HardeningRefused, ProxyMalformed) as error:
        yield Finding(str(error))
