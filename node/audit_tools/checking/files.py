"""The files of an audit trail from all places that it was delivered to, read as one.

By default each node delivers to a folder of its own. So an account's files, and its digests, lie in several: all of
them together are the trail.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from datetime import date, datetime
from typing import Final

from keycluster.node.audit.digests.signing_key import PUBLIC_KEYS
from keycluster.node.audit_tools.checking.removal_notes import Note, notes_in
from keycluster.node.audit_tools.reading.sources import DIGESTS, RECORDS, FileTooLarge, Source, Span, spans_of

KEY_BYTES_MAX: Final = 65_536


class TrailFiles:
    """All digests and files with records, by their names. These are relative to the trail's root, as in a bucket."""

    def __init__(
        self, sources: Sequence[Source], *, since: date | None = None, listed: Callable[[int], object] = lambda _: None
    ) -> None:
        """Lists the files, with `since` only those of that day and later. Raises OSError.

        `listed` is told how many there are so far.
        """
        self._places = sources
        self._sources: dict[str, tuple[Source, ...]] = {}
        self.notes: list[Note] = []
        for source in sources:
            only = (source,)  # One for all names: there may be millions.
            for kind in (DIGESTS, RECORDS):
                for name in source.names(spans_of(source, kind, first=since)):
                    before = self._sources.get(name)
                    self._sources[name] = only if before is None else (*before, source)
                    listed(len(self._sources))
            self.notes += notes_in(source)
        self.names: Sequence[str] = sorted(self._sources)

    @property
    def removed_until(self) -> dict[str, datetime]:
        """By region: the latest time that any removal note claims, signed or not."""
        return {note.region: note.until for note in sorted(self.notes, key=lambda note: note.until)}

    def __contains__(self, name: str) -> bool:
        return name in self._sources

    def expect(self, names: Sequence[str]) -> None:
        """Tells which files will be read next. Names that aren't here don't matter."""
        for source in self._places:
            source.expect([name for name in names if source in self._sources.get(name, ())])

    def read(self, name: str, *, bytes_max: int) -> bytes:
        """The content. Raises `FileTooLarge` or OSError."""
        return self._sources[name][0].read(name, bytes_max)

    def others(self, name: str, content: bytes) -> Iterator[str]:
        """Where further copies of the file are that have another content than the first one. Raises OSError."""
        for source in self._sources[name][1:]:
            try:
                is_same = source.read(name, len(content)) == content
            except FileTooLarge:
                is_same = False
            if not is_same:
                yield source.place(name)

    def metadata(self, name: str) -> Mapping[str, str]:
        """What was stored with the file. It is at hand for the file that was read last."""
        return self._sources[name][0].metadata(name)


def public_keys(sources: Iterable[Source]) -> Iterator[tuple[str, bytes]]:
    """The files with public keys that a trail brings along: names and contents. Raises OSError."""
    for source in sources:
        for name in source.names([Span(f"{PUBLIC_KEYS}/")]):
            if name.endswith(".pem"):
                yield name, source.read(name, KEY_BYTES_MAX)
