"""A merged view of an audit trail's files from all the locations that it was delivered to.

By default each node delivers to its own directory. So an account's log files and digests are spread over several
directories, which together form the trail.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from datetime import date
from typing import Final

from keycluster.cluster.environment import ARCHIVED
from keycluster.node.kms.audit.digests.signing_key import PUBLIC_KEYS
from keycluster.trail.checking.removal_notes import Note, notes_in
from keycluster.trail.reading.sources import DIGESTS, RECORDS, FileTooLarge, Source, Span, spans_of

KEY_BYTES_MAX: Final = 65_536


class TrailFiles:
    """All digests and log files of a trail, by their names relative to the trail's root."""

    def __init__(
        self,
        sources: Sequence[Source],
        *,
        since: date | None = None,
        listed: Callable[[int], object] = lambda _: None,
        accounts: Iterable[str] = (),
        kinds: Sequence[str] = (DIGESTS, RECORDS),
    ) -> None:
        """Lists the files; with `since`, only those from that day on. Raises OSError.

        `listed` is a progress callback that receives the number of files so far. With `accounts`, only their files
        are listed.
        """
        self._places = sources
        self._sources: dict[str, tuple[Source, ...]] = {}
        self.notes: list[Note] = []
        owners = sorted(accounts) or [""]
        for source in sources:
            only = (source,)  # Shared by all names, because there may be millions.
            for kind in kinds:
                spans = [span for one in owners for span in spans_of(source, kind, account=one, first=since)]
                for name in source.names(spans):
                    before = self._sources.get(name)
                    self._sources[name] = only if before is None else (*before, source)
                    listed(len(self._sources))
            self.notes += notes_in(source)
        self.names: Sequence[str] = sorted(self._sources)

    def undated(self, prefix: str) -> list[str]:
        """Lists a chain's files of 1970, whatever `since` is, and lets `read` find them. Raises OSError."""
        found = {name: source for source in self._places for name in source.names([Span(f"{prefix}1970/")])}
        for name, source in found.items():
            self._sources.setdefault(name, (source,))
        return sorted(found)

    def __contains__(self, name: str) -> bool:
        return name in self._sources

    def sources_of(self, name: str) -> Sequence[Source]:
        return self._sources[name]

    def expect(self, names: Sequence[str]) -> None:
        """Hints which files will be read next, for prefetching. Unknown names are ignored."""
        for source in self._places:
            source.expect([name for name in names if source in self._sources.get(name, ())])

    def read(self, name: str, *, bytes_max: int) -> bytes:
        """Returns a file's content. Raises `FileTooLarge` or OSError."""
        return self._sources[name][0].read(name, bytes_max)

    def others(self, name: str, content: bytes) -> Iterator[str]:
        """Yields the locations of other copies of the file that differ from `content`. Raises OSError."""
        for source in self._sources[name][1:]:
            try:
                is_same = source.read(name, len(content)) == content
            except FileTooLarge:
                is_same = False
            if not is_same:
                yield source.place(name)

    def metadata(self, name: str) -> Mapping[str, str]:
        """Returns a file's object metadata. It is cached for the file that was read last."""
        return self._sources[name][0].metadata(name)


def public_keys(sources: Iterable[Source]) -> Iterator[tuple[str, bytes]]:
    """Yields the name and content of the newest readable copy of each public key in the trail. Raises OSError."""
    for source in sources:
        names = [name for name in source.names([Span(f"{PUBLIC_KEYS}/")]) if name.endswith(".pem")]
        found, archived = set[str](), None
        # The copies in a day's directory come first, because the undated one may be as old as the region.
        for name in sorted(names, key=lambda name: (name.count("/"), name), reverse=True):
            if (fingerprint := name.rpartition("/")[2]) not in found:
                try:
                    yield name, source.read(name, KEY_BYTES_MAX)
                    found.add(fingerprint)
                except FileNotFoundError:  # A daily copy has just expired.
                    pass
                except OSError as error:
                    if error.strerror != ARCHIVED:
                        raise
                    archived = error
        if archived is not None and not found:
            raise archived
