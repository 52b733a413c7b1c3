"""Gives a service's process the variables of its environment file."""

import os
from collections.abc import Mapping
from pathlib import Path

import structlog

from keycluster.node.common.system.variables import (
    FILE_NAME,
    FILE_VARIABLE,
    NodeVariables,
    has_credentials,
)


def load_service_variables(config: Path | None = None) -> NodeVariables:
    """Applies the file that `FILE_VARIABLE` names or, without one, `default_file` of a node's configuration.

    Call `harden` afterwards, which refuses some variables.
    """
    if name := os.environ.get(FILE_VARIABLE):
        variables = NodeVariables(os.environ, Path(name))
    else:
        variables = NodeVariables(os.environ, config and default_file(config), only_buckets=True)
    if variables.problem is not None:
        structlog.get_logger().warning("environment file is ignored", reason=variables.problem)
    replace_environment(variables.at_start)
    return variables


def default_file(config: Path) -> Path | None:
    """Returns the environment file beside a configuration, if there is one and the shell has no credentials."""
    file = config.absolute().parent / FILE_NAME
    return file if os.path.lexists(file) and not has_credentials(os.environ) else None


def replace_environment(variables: Mapping[str, str]) -> None:
    for name in os.environ.keys() - variables.keys():
        del os.environ[name]
    os.environ.update(variables.items() - os.environ.items())
