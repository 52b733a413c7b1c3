"""Ensures that a new secret either reaches its user or is revoked: on a full disk, a closed stdout, or Ctrl-C.

If the disk is full, the file exists or stdout is closed, no secret is created. Ctrl-C, SIGTERM and SIGHUP wait for the
delivery, unless a second signal follows. If the revocation fails too, the error identifies the secret, and says how to
revoke it or when it expires.
"""

import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from types import FrameType

from keycluster.cli.common.output import CommandFailed, reason
from keycluster.cli.common.secret_places import keep_stdout_private
from keycluster.client import system

_postponed: list[int] = []
"""The signals that have arrived within `uninterrupted`."""


def is_stop_requested() -> bool:
    """Whether `uninterrupted` has postponed a signal. A long wait that has created nothing yet should then give up."""
    return bool(_postponed)


def check_stdout() -> None:
    """Raises CommandFailed if others can read standard output, or if it is closed: Python would discard the secret."""
    if sys.stdout is None:
        raise CommandFailed("standard output is closed, so the new secret couldn't be shown: nothing was created")
    keep_stdout_private()


@contextmanager
def uninterrupted() -> Iterator[None]:
    """Postpones Ctrl-C, SIGTERM and SIGHUP until the block ends. A second signal stops the process immediately.

    Wrap the creation of a secret and its delivery in it: a request that is cancelled midway may still take effect.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    before = {number: signal.getsignal(number) for number in system.stop_signals()}
    before = {number: handler for number, handler in before.items() if handler not in (None, signal.SIG_IGN)}

    def postpone(number: int, frame: FrameType | None) -> None:
        if _postponed:
            signal.signal(number, signal.SIG_DFL)
            signal.raise_signal(number)
        _postponed.append(number)
        with suppress(OSError):  # `print` isn't reentrant, and the signal may have interrupted it.
            os.write(2, b"keycluster: finishing first, so that no secret is lost; a second signal stops immediately\n")

    for number in before:
        signal.signal(number, postpone)
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
        received = _postponed.copy()
        _postponed.clear()
    if received:  # Not reached after an error, whose message about the secret must be shown.
        signal.raise_signal(received[0])


@contextmanager
def revoked_unless_delivered(what: str, revoke: Callable[[], object], *, by_hand: str) -> Iterator[None]:
    """Calls `revoke` and raises CommandFailed if the block fails to print or save a new secret.

    `what` names the secret without revealing it. `by_hand` says how to revoke it if `revoke` fails too.
    """
    try:
        yield
        if sys.stdout is not None:
            sys.stdout.flush()
    except (OSError, CommandFailed) as error:
        cause = reason(error) if isinstance(error, OSError) else error.message
        if isinstance(error, OSError) and error.filename is None:
            cause = f"standard output: {cause}"
            _discard_stdout()
        try:
            revoke()
        except (OSError, CommandFailed) as failure:
            message = f"{cause}; {what} wasn't delivered and is STILL VALID: revoking it failed ({failure})"
            raise CommandFailed(message, hint=by_hand) from None
        raise CommandFailed(f"{cause}; {what} wasn't delivered and has been revoked") from None
    except BaseException:
        with suppress(OSError, CommandFailed):
            revoke()
        raise


def _discard_stdout() -> None:
    """Keeps Python from writing the buffered secret at exit, which would fail again."""
    with suppress(OSError, ValueError, AttributeError), open(os.devnull, "wb") as null:
        os.dup2(null.fileno(), sys.stdout.fileno())
