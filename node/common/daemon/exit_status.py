"""The exit status of a node's process, which tells the service manager whether to restart it.

deploy/keycluster.service restarts a node after every status but 1 and 2. The other numbers are from sysexits.h.
"""

import errno
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from keycluster.cluster.command_failure import CommandFailed, reason
from keycluster.cluster.environment import FolderInUse
from keycluster.cluster.invariant import InvariantBroken
from keycluster.cluster.store.errors import DiskFull, StoreLocked

PERMANENT: Final = 1
BUG: Final = 70
TRANSIENT: Final = 75

_PERMANENT_ERRNOS: Final = frozenset({errno.EACCES, errno.EPERM, errno.EROFS, errno.EIO})


def status_of(error: BaseException, *transient: type[Exception]) -> int:
    """Returns the exit status for an expected error. In a group, a permanent error takes precedence."""
    if isinstance(error, BaseExceptionGroup):
        return min(status_of(inner, *transient) for inner in error.exceptions)
    if isinstance(error, InvariantBroken):
        return BUG
    if isinstance(error, OSError):
        return PERMANENT if error.errno in _PERMANENT_ERRNOS else TRANSIENT
    # Other disk failures are permanent: after a failed sync, a restart could read data that never reached the disk.
    return TRANSIENT if isinstance(error, (DiskFull, StoreLocked, FolderInUse, *transient)) else PERMANENT


@contextmanager
def restartable(*transient: type[Exception]) -> Iterator[None]:
    """Sets the exit status of the node that runs in the block. After an uncaught exception Python's own would be 1.

    `transient` names further errors that a restart may fix.
    """
    try:
        yield
    except CommandFailed as failure:
        # Other commands also open nodes but must exit with 1, so the status is derived here from the original error.
        if failure.status is None and failure.__context__ is not None:
            failure.status = status_of(failure.__context__, *transient)
        raise
    except OSError as error:
        raise CommandFailed(reason(error), status=status_of(error)) from None
    except Exception as error:  # noqa: BLE001  # It is printed as Python would print it.
        sys.excepthook(type(error), error, error.__traceback__)
        raise SystemExit(BUG) from None
