"""A node's environment file, and the variables with which it reaches its buckets."""

import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import structlog
import trio

from keycluster.cluster.environment import BUCKET_VARIABLES, ROUTE, bucket_variables
from keycluster.host.files import read_file
from keycluster.host.text import read_text
from keycluster.node.common.concurrency.actors import next_look

FILE_NAME: Final = "environment"
"""The file's name beside a node's configuration."""
FILE_VARIABLE: Final = "KEYCLUSTER_ENVIRONMENT_FILE"
"""Names the file of a service. An older release, which a rollback runs with the same unit, would reject an option."""
CREDENTIALS: Final = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")
SESSION_TOKEN: Final = "AWS_SESSION_TOKEN"  # noqa: S105
_ADDRESS: Final = tuple(name for spellings in BUCKET_VARIABLES.values() for name in spellings)
RELOADED: Final = frozenset({*CREDENTIALS, SESSION_TOKEN, *_ADDRESS, "AWS_CA_BUNDLE"})
"""The variables that take effect in a running node."""
POLL_S: Final = 2.0

_ASSIGNMENT: Final = re.compile(
    r"""(?:export\s+)? (\w+) \s*=
    (?: \s*'([^']*)' | \s*"((?:[^"\\]|\\.)*)" | (?!\s*["'])(.*?) )
    (?:\s+\#.*)?""",
    re.ASCII | re.VERBOSE,
)

log = structlog.get_logger(__name__)


class EnvironmentFileUnusable(Exception):
    """The message names the file and the cause, and quotes no value."""


def read_variables(path: Path) -> dict[str, str]:
    """Reads lines of `[export] NAME=VALUE [# COMMENT]`. Blocking. Raises `EnvironmentFileUnusable`."""
    try:
        lines = read_text(read_file(path)).splitlines()
    except OSError as error:
        raise EnvironmentFileUnusable(f"{path}: {error.strerror}") from None
    except ValueError as error:
        raise EnvironmentFileUnusable(f"{path}: {error}") from None
    variables = {}
    for number, line in enumerate(map(str.strip, lines), start=1):
        if not line or line[0] in "#;":
            continue
        found = _ASSIGNMENT.fullmatch(line)
        if found is None or "\0" in line:
            raise EnvironmentFileUnusable(f"{path}: line {number} isn't NAME=VALUE")
        name, single, double, bare = found.groups()
        if double is not None:
            variables[name] = re.sub(r'\\([\\"$`])', r"\1", double)
        else:
            variables[name] = re.sub(r"\\(.)", r"\1", bare.lstrip()) if single is None else single
    return variables


def has_credentials(variables: Mapping[str, str]) -> bool:
    return all(map(variables.get, CREDENTIALS))


def loses_address(before: Mapping[str, str], after: Mapping[str, str]) -> bool:
    """Whether the store's address was removed, so that requests would go to AWS."""
    return "AWS_ENDPOINT_URL_S3" in bucket_variables(before).keys() - bucket_variables(after).keys()


def overridden(variables: Mapping[str, str], given: Mapping[str, str]) -> dict[str, str]:
    """Merges two sets of variables. Credentials come from one of them: a session token is valid only with its key."""
    replaced: tuple[str, ...] = (*CREDENTIALS, SESSION_TOKEN) if has_credentials(given) else ()
    for spellings in BUCKET_VARIABLES.values():
        replaced += spellings if any(map(given.get, spellings)) else ()
    return {name: value for name, value in variables.items() if name not in replaced} | dict(given)


def of_buckets(variables: Mapping[str, str]) -> dict[str, str]:
    """Leaves out all that buckets don't need. Others, such as OPENSSL_CONF, could load code into a process."""
    return {name: value for name, value in variables.items() if name in RELOADED or name in ROUTE}


class NodeVariables:
    """The variables that a node has inherited, overridden by those in its file. `run` reloads the file.

    `os.environ` keeps the values of the start, because changing it isn't safe while other threads read it.
    """

    def __init__(self, inherited: Mapping[str, str], file: Path | None = None, *, only_buckets: bool = False) -> None:
        """Blocks to read the file. An unusable one doesn't stop a node, because the keys work without a bucket."""
        self.file = file
        self._inherited = dict(inherited)
        self._only_buckets = only_buckets
        self._thread = trio.CapacityLimiter(1)
        self.at_start, self.problem = self.read()
        self._current = self.at_start

    def __call__(self) -> Mapping[str, str]:
        return self._current

    def read(self) -> tuple[dict[str, str], str | None]:
        """Returns the variables that a start would get now, and the reason if it would ignore the file. Blocking."""
        if self.file is None or not os.path.lexists(self.file):
            return dict(self._inherited), None
        try:
            given = read_variables(self.file)
        except EnvironmentFileUnusable as error:
            return dict(self._inherited), str(error)
        return overridden(self._inherited, of_buckets(given) if self._only_buckets else given), None

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        task_status.started()
        while True:
            await trio.sleep_until(next_look(POLL_S))
            await self._reload()

    async def refresh(self) -> None:
        """Reloads the file, and makes the buckets' clients connect again, as they would after a restart.

        A kept connection would hide a host name that no longer resolves, or a CA that is no longer trusted.
        """
        await self._reload()
        self._current = dict(self._current)

    async def _reload(self) -> None:
        """Keeps the variables in use while the file is unusable or incomplete, as it may during an edit."""
        found, problem = await trio.to_thread.run_sync(self.read, abandon_on_cancel=True, limiter=self._thread)
        is_complete = problem is None and has_credentials(found) and not loses_address(self._current, found)
        if is_complete and of_buckets(found) != of_buckets(self._current):
            log.info("the buckets have new variables", file=str(self.file))
            self._current = found
