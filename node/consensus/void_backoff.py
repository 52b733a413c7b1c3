"""Backoff for the region's internal commands after one was void, whichever actor proposes them."""

from typing import Final

import trio

from keycluster.cluster.backoff import Backoff
from keycluster.cluster.schema.commands import caller_of, tag_of

PAUSE_FIRST_S: Final = 5.0
PAUSE_LONGEST_S: Final = 300.0


class VoidBackoff:
    """Keeps a pause for each type of internal command. Callers' commands are never paused."""

    def __init__(self) -> None:
        self._pauses: dict[int, tuple[Backoff, float]] = {}  # By tag, with the time at which the pause ends.

    def is_paused(self, command: bytes) -> bool:
        pause = self._pauses.get(tag_of(command)) if self._pauses else None
        return pause is not None and trio.current_time() < pause[1]

    def voided(self, command: bytes) -> None:
        """Starts the next pause. Commands that were in flight together count once."""
        caller = caller_of(command)
        if caller is None or not caller.is_region or self.is_paused(command):
            return
        tag, now = tag_of(command), trio.current_time()
        backoff, ended = self._pauses.get(tag) or (Backoff(first_s=PAUSE_FIRST_S, longest_s=PAUSE_LONGEST_S), now)
        if now - ended > PAUSE_LONGEST_S:
            backoff.reset()
        self._pauses[tag] = backoff, now + backoff.take()
