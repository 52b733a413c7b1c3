"""Gives a command the variables for buckets from an environment file."""

import os
from pathlib import Path

from keycluster.cli.common.output import failing_on
from keycluster.client import system
from keycluster.node.common.daemon.service_variables import replace_environment
from keycluster.node.common.system.variables import (
    EnvironmentFileUnusable,
    has_credentials,
    of_buckets,
    overridden,
    read_variables,
)
lazy from keycluster.node.common.daemon.users import as_editor, editor_of


def use_bucket_variables(file: Path | None) -> None:
    """Gives this process a file's variables for buckets, and no others. Raises CommandFailed."""
    if file is None:
        return
    if system.PLATFORM == "linux":
        with as_editor(file):  # That user could replace it with a link to one of root's files.
            given = read_environment_file(file)
        if editor_of(file) is not None and not has_credentials(given):
            return  # That user mustn't choose where root's own credentials go.
    else:
        given = read_environment_file(file)
    replace_environment(overridden(os.environ, of_buckets(given)))


def read_environment_file(path: Path) -> dict[str, str]:
    """Raises CommandFailed, which quotes no value."""
    with failing_on(EnvironmentFileUnusable):
        return read_variables(path)
