"""Logs errors with the detail that the caller doesn't get (`KmsError.detail`, which never contains key material).

A client can repeat a failing request as fast as its connection allows, and the log must not grow at that rate. So each
error code gets at most one line per `EVERY_S`, which also counts the errors suppressed since the previous line.
"""

import structlog
import trio

from keycluster.cluster.wire.errors import KmsError

EVERY_S = 1.0  # There are about thirty error codes, so this caps the log at about thirty lines a second.

log = structlog.get_logger(__name__)


class RefusalLog:
    """A rate-limited log of error responses. Use it only from the event loop's thread."""

    def __init__(self) -> None:
        self._next_at: dict[str, float] = {}  # By error code: the time at which the next line may be written.
        self._left_out: dict[str, int] = {}

    def note(self, operation: str, error: KmsError) -> None:
        """Logs an error if it has a detail. `operation` is the name in the request, or for example "log-in"."""
        if not error.detail:
            return
        now, code = trio.current_time(), error.code
        if now < self._next_at.get(code, now):
            self._left_out[code] = self._left_out.get(code, 0) + 1
            return
        self._next_at[code] = now + EVERY_S
        left_out = self._left_out.pop(code, 0)
        log.warning("refused", operation=operation, code=code, detail=error.detail, left_out=left_out)
