"""Finds the records that describe the trail itself: nodes that were lost with their spools, and restores."""

import re
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any, Final

import msgspec
from msgspec import Raw, Struct

from keycluster.node.kms.audit.digests.content import FORK, GAP, TIME_FORMAT

_RESTORE: Final = "RestoreRegion"
_CONFIRM: Final = "ConfirmRestore"
_CORRECT: Final = "CorrectTime"
_WANTED: Final = re.compile(f'"eventName":"(?:{GAP}|{FORK}|{_RESTORE}|{_CONFIRM}|{_CORRECT})"'.encode())


class _File(Struct, frozen=True):
    records: list[Raw] = msgspec.field(name="Records")


class _Event(Struct, frozen=True, rename="camel"):
    event_name: str
    event_time: str
    error_code: str | None = None
    response_elements: dict[str, Any] | None = None


@dataclass(slots=True)
class Incidents:
    """The incidents of one region."""

    lost: dict[str, tuple[datetime, str]] = field(default_factory=dict)
    """The nodes that left without draining their spools, each with its removal time and the file that records it."""
    restores: set[datetime] = field(default_factory=set)
    repeated: set[tuple[datetime, datetime]] = field(default_factory=set)
    """The periods that cluster time went through twice, because it was set back from their end to their start."""
    confirmed_until: datetime | None = None
    """An operator has confirmed all restores up to this time."""

    def is_confirmed(self, restore: datetime) -> bool:
        return self.confirmed_until is not None and restore <= self.confirmed_until

    def add_confirmed(self, restore: datetime) -> None:
        self.restores.add(restore)
        self._confirm(restore)

    def read(self, name: str, content: bytes, *, is_signed: bool) -> None:
        """Adds the lost nodes and restores that an uncompressed log file records.

        A restore makes verification accept some gaps, so restores count only if the file is listed in a signed digest.
        """
        if _WANTED.search(content) is None:
            return
        for text in msgspec.json.decode(content, type=_File).records:
            with suppress(msgspec.DecodeError, KeyError, TypeError, ValueError):
                event = msgspec.json.decode(text, type=_Event)
                if event.error_code is None and (is_signed or event.event_name == GAP):
                    self._add(name, event)

    def _add(self, name: str, event: _Event) -> None:
        details = event.response_elements or {}
        if event.event_name == GAP:
            self.lost[str(details["nodeId"])] = _time(details["removedAt"]), name
        elif event.event_name == FORK:
            self.add_confirmed(_time(details["restoredAt"]))
        elif event.event_name == _RESTORE:  # Release 0.2.0 recorded only this event and the next.
            self.restores.add(_time(event.event_time))
        elif event.event_name == _CORRECT:
            self.repeated.add((datetime.fromisoformat(details["correctedTime"]), _time(event.event_time)))
        elif event.event_name == _CONFIRM:
            self._confirm(_time(event.event_time))

    def _confirm(self, time: datetime) -> None:
        self.confirmed_until = max(time, self.confirmed_until or time)


def _time(text: str) -> datetime:
    return datetime.strptime(text, TIME_FORMAT).replace(tzinfo=UTC)
