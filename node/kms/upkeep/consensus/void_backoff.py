"""Slows down the sources of void commands, because all members pause and vote on each."""

from typing import Final

import trio

from keycluster.cluster.backoff import Backoff
from keycluster.cluster.schema.commands import caller_of, decode_command, tag_of
from keycluster.cluster.schema.keys.imports import DeleteExpiredKeyMaterial, ForgetImportTokens
from keycluster.cluster.schema.keys.lifecycle import CompleteKeyDeletion
from keycluster.cluster.schema.keys.rotation import RotateKeyAutomatically
from keycluster.cluster.schema.multi_region.reports import ReceiveKeyReport

PAUSE_FIRST_S: Final = 5.0
PAUSE_LONGEST_S: Final = 300.0
KEYS_MAX: Final = 256
"""Once this many keys have a pause, a further void command pauses its whole type."""
SUSPECT_S: Final = 60.0

_Subject = tuple[int, str]
"""A command's tag and its key's id. With an empty id it stands for the whole type."""
_FOR_ONE_KEY: Final = (
    CompleteKeyDeletion,
    DeleteExpiredKeyMaterial,
    ForgetImportTokens,
    ReceiveKeyReport,
    RotateKeyAutomatically,
)


class VoidBackoff:
    """Pauses internal commands by type and key, whichever actor proposes them. Callers' commands are never paused."""

    def __init__(self) -> None:
        self._pauses: dict[_Subject, tuple[Backoff, float]] = {}  # With the time at which each pause ends.

    def is_paused(self, command: bytes) -> bool:
        if not self._pauses or (subject := _subject(command)) is None:
            return False
        pauses = self._pauses.get(subject), self._pauses.get((subject[0], ""))
        return any(pause is not None and trio.current_time() < pause[1] for pause in pauses)

    def voided(self, command: bytes) -> None:
        """Starts the next pause. Commands that were in flight together count once."""
        if (subject := _subject(command)) is None or self.is_paused(command):
            return
        now = trio.current_time()
        self._pauses = {one: pause for one, pause in self._pauses.items() if now - pause[1] <= PAUSE_LONGEST_S}
        if subject not in self._pauses and len(self._pauses) >= KEYS_MAX:
            subject = subject[0], ""
        backoff, _ = self._pauses.get(subject) or (Backoff(first_s=PAUSE_FIRST_S, longest_s=PAUSE_LONGEST_S), now)
        self._pauses[subject] = backoff, now + backoff.take()


def _subject(command: bytes) -> _Subject | None:
    """Returns None for a caller's command."""
    caller = caller_of(command)
    if caller is None or not caller.is_region:
        return None
    try:
        body = decode_command(command).body
    except Exception:  # noqa: BLE001  # The bug that made the command void may be in the decoder.
        body = None
    return tag_of(command), body.key_id if isinstance(body, _FOR_ONE_KEY) else ""


class VoidSuspects:
    """The leader's record of which accounts have recently sent void commands, and of which types."""

    def __init__(self) -> None:
        self._until: dict[tuple[str, int], float] = {}

    def includes(self, command: bytes) -> bool:
        return bool(self._until) and trio.current_time() < self._until.get(_source(command), 0.0)

    def add(self, command: bytes) -> None:
        now = trio.current_time()
        self._until = {source: until for source, until in self._until.items() if until > now}
        self._until[_source(command)] = now + SUSPECT_S


def _source(command: bytes) -> tuple[str, int]:
    caller = caller_of(command)
    return "" if caller is None else caller.account, tag_of(command)
