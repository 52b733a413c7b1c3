"""A session's submitted forms, from their submission until some time after their change (changes.py)."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

import trio

from keycluster.console.failures import Failure
from keycluster.console.forms import BadInput, Fields

DRAFTS_MAX: Final = 100
CHARACTERS_MAX: Final = 200_000
"""The limit of a session's drafts together. The largest form has a policy of 32 KiB, with any amount of indentation."""
LIFETIME_S: Final = 30 * 60.0
"""Also bounds the time for which abandoned key material stays in memory."""


@dataclass(frozen=True, slots=True, repr=False)
class Done:
    """The result of a change."""

    location: str
    text: str
    warning: str = ""
    """Says how the result falls short of what the user wanted."""
    command: str = ""
    """Replaces the command of the change, if only a part of it was done."""
    secret: Mapping[str, str] | None = None
    """Labelled values that are shown once, and then dropped."""


@dataclass(slots=True, repr=False)
class Draft:
    path: str
    created: float
    fields: Fields = field(default_factory=Fields)
    failure: Failure | None = None
    done: Done | None = None
    lock: trio.Lock = field(default_factory=trio.Lock)
    """Held during a submission, so that a double click makes one change."""


class Drafts:
    def __init__(self) -> None:
        self._drafts: dict[str, Draft] = {}

    def find(self, name: str, path: str) -> Draft | None:
        draft = self._drafts.get(name)
        return draft if draft is not None and draft.path == path else None

    def add(self, name: str, draft: Draft) -> Draft:
        self._drafts[name] = draft
        if len(self._drafts) > DRAFTS_MAX:
            del self._drafts[next(iter(self._drafts))]
        return draft

    def fill(self, draft: Draft, fields: Fields) -> None:
        """Stores a draft's fields, and drops the oldest unfinished drafts to make space. Raises `BadInput`."""
        if fields.characters > CHARACTERS_MAX:
            raise BadInput(f"The form has more than {CHARACTERS_MAX:,} characters.")
        draft.fields = fields
        for name, other in list(self._drafts.items()):
            if sum(each.fields.characters for each in self._drafts.values()) <= CHARACTERS_MAX:
                break
            if other is not draft and other.done is None:
                del self._drafts[name]

    def expire(self, now: float) -> None:
        self._drafts = {name: draft for name, draft in self._drafts.items() if now - draft.created < LIFETIME_S}
