"""Gives this process the variables of an environment file: all for a service, and the buckets' for a command."""

import os
from collections.abc import Mapping
from pathlib import Path

import structlog

from keycluster.cli.common.output import CommandFailed
from keycluster.client import system
from keycluster.node.system.variables import (
    FILE_NAME,
    FILE_VARIABLE,
    EnvironmentFileUnusable,
    NodeVariables,
    has_credentials,
    of_buckets,
    overridden,
    read_variables,
)


def load_service_variables(config: Path | None = None) -> NodeVariables:
    """Applies the file that `FILE_VARIABLE` names or, without one, `default_file` of a node's configuration.

    Call `hardened` afterwards, which refuses some variables.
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


def use_bucket_variables(file: Path | None) -> None:
    """Gives this process a file's variables for buckets, and no others. Raises CommandFailed."""
    if file is None:
        return
    if system.PLATFORM == "linux":
        from keycluster.cli.common.users import as_editor, editor_of  # Other systems lack its modules.

        with as_editor(file):  # That user could replace it with a link to one of root's files.
            given = read_environment_file(file)
        if editor_of(file) is not None and not has_credentials(given):
            return  # That user mustn't choose where root's own credentials go.
    else:
        given = read_environment_file(file)
    replace_environment(overridden(os.environ, of_buckets(given)))


def replace_environment(variables: Mapping[str, str]) -> None:
    for name in os.environ.keys() - variables.keys():
        del os.environ[name]
    os.environ.update(variables.items() - os.environ.items())


def read_environment_file(path: Path) -> dict[str, str]:
    """Raises CommandFailed, which quotes no value."""
    try:
        return read_variables(path)
    except EnvironmentFileUnusable as error:
        raise CommandFailed(str(error)) from None
