"""Finds out whether a search for key material may be missing calls that used it."""

from collections.abc import Collection, Iterable
from dataclasses import replace
from typing import Final

from keycluster.cluster.wire.arn import account_of
from keycluster.trail.reading.events import KEY, Event
from keycluster.trail.reading.files import TrailFile
from keycluster.trail.reading.query import Query, matching_records

UNNAMED_TEXT: Final = (
    "Calls with this material may be missing: some records that match the other filters don't name their material, "
    "because an older release wrote them. Search for the key instead, or for a later period."
)
FOREIGN_TEXT: Final = (
    "Calls with this material may be missing: its records name a key of an account that wasn't searched, and only the "
    "trail of a key's account has them all. Search that account, and name the key."
)


class MaterialGaps:
    def __init__(self, query: Query, accounts: Collection[str]) -> None:
        """`accounts` are the searched ones. If it is empty, all are searched."""
        self.has_unnamed = False
        """Whether a record that matches the other filters doesn't say which material the call used."""
        self.has_foreign_key = False
        self._unnamed = replace(query, material="", unnamed_material=True) if query.material else None
        # If the query names the key, `Reach` knows its account.
        self._owners = accounts if query.material and not query.key else ()

    @property
    def queries(self) -> tuple[Query, ...]:
        """Select the records that `add_file` needs, while those matter."""
        return () if self._unnamed is None or self.has_unnamed else (self._unnamed,)

    def add_file(self, file: TrailFile, content: bytes) -> None:
        """Raises `DamagedFile`."""
        for query in self.queries:
            self.has_unnamed = bool(matching_records(query, file, content))

    def add_matches(self, events: Iterable[Event]) -> None:
        if self._owners and not self.has_foreign_key:
            keys = (one for event in events for one in event.resources or () if one.type == KEY)
            self.has_foreign_key = any(account_of(key.arn) not in self._owners for key in keys)

    @property
    def omissions(self) -> list[str]:
        return [UNNAMED_TEXT] * self.has_unnamed + [FOREIGN_TEXT] * self.has_foreign_key
