"""Safety rule 4: a result that may be incomplete exits with 1 and says why, and so does an interrupted bulk change.

A script takes an empty result with status 0 for "nobody has used the key" or "no key is public". So a command prints
what it has, and then calls `require_complete`. These are no omissions: the records that nodes deliver within minutes,
days that have expired, and whatever an explicit limit cuts off.
"""

import signal
import threading
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Final, override

from keycluster.cli.common.output import CommandFailed, DetailedFailure
from keycluster.cluster.command_failure import INTERRUPTED
from keycluster.reports.bulk_change import BulkChange

TABLE_ROWS: Final = 1_000
"""The default --limit of a table. Output for scripts has none."""


class Incomplete(DetailedFailure):
    def __init__(self, omissions: list[str]) -> None:
        message = "; ".join(f"incomplete: {omission}" for omission in omissions)
        super().__init__(message, {"omissions": omissions}, code="Incomplete", status=1)
        self.omissions = omissions

    @override
    def lines(self) -> Iterator[str]:
        return (f"keycluster: incomplete: {omission}" for omission in self.omissions)


def require_complete(omissions: Iterable[str]) -> None:
    """Raises Incomplete if there are any."""
    if distinct := list(dict.fromkeys(omissions)):
        raise Incomplete(distinct)


def row_limit(given: int | None, *, is_json: bool) -> int | None:
    return given if is_json else given or TABLE_ROWS


def cut_by_default(given: int | None, noun: str) -> list[str]:
    """Returns the omission of a result that was longer than its limit, unless the user chose that limit."""
    return [] if given else [f"there are more than {TABLE_ROWS:,} {noun}: give --limit, or --json for all"]


@contextmanager
def _sigterm_as_ctrl_c() -> Iterator[None]:
    def interrupt(_number: int, frame: FrameType | None) -> None:
        # An event loop may have its own handler, and a script's background job ignores SIGINT.
        handler = signal.getsignal(signal.SIGINT)
        (handler if callable(handler) else signal.default_int_handler)(signal.SIGINT, frame)

    if threading.current_thread() is not threading.main_thread() or signal.getsignal(signal.SIGTERM) != signal.SIG_DFL:
        yield
        return
    signal.signal(signal.SIGTERM, interrupt)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)


@contextmanager
def bulk_change() -> Iterator[BulkChange]:
    """Adds the work that is done and the work that remains to a failure, Ctrl-C or SIGTERM inside the block."""
    change = BulkChange()
    try:
        with _sigterm_as_ctrl_c():
            yield change
    except (CommandFailed, KeyboardInterrupt, BaseExceptionGroup) as cause:
        is_bug = isinstance(cause, BaseExceptionGroup) and cause.split(KeyboardInterrupt)[1] is not None
        if is_bug or not (change.done or len(change.remaining) > 1):  # A single call's error says it all.
            raise
        failure = cause if isinstance(cause, CommandFailed) else CommandFailed("interrupted", status=INTERRUPTED)
        details = {"done": change.done, "remaining": change.remaining}
        hint = failure.hint or "run the command again to finish"
        raise DetailedFailure(failure.message, details, code=failure.code, hint=hint, status=failure.status) from None
