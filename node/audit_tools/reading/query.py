"""Searches the trail, and returns the matching records in time order, without duplicates.

Most queries name something rare. So a file's raw JSON is first searched for the query's strings, and only the records
that contain them are decoded.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime
from functools import lru_cache, partial
from typing import Final, NamedTuple

import msgspec
from msgspec import Raw

from keycluster.node.audit_tools.reading.catalogue import WRITES, title_of
from keycluster.node.audit_tools.reading.events import (
    Event,
    SeenEvents,
    decode_event,
    decode_events,
    is_plain,
    split_records,
)
from keycluster.node.audit_tools.reading.files import ALWAYS, Period, Reporter, TrailFile, read_parts
from keycluster.node.audit_tools.reading.filters import (
    CallerFilter,
    NeverMatches,
    caller_named,
    error_codes_named,
    operations_named,
)

CHOICES_MAX: Final = 8
"""With more operations or sessions than this, decoding a file is faster than a substring search for each."""
FOLD_BYTES_MAX: Final = 1 << 19
"""Longer JSON is lower-cased piece by piece, so that a file isn't in memory twice."""


@dataclass(frozen=True, slots=True)
class Query:
    """A search's filters. A record must match all that aren't empty.

    Names are parsed by `filters.py`, ignoring case. A name that it rejects matches only itself.
    """

    period: Period = ALWAYS
    key: str = ""
    """A key id, an ARN or an alias."""
    caller: str = ""
    """One of `CALLER_FORMS`."""
    operation: str = ""
    error: str = ""
    refused: bool = False
    """Match only rejected calls, with any error code."""
    writes: bool = False
    """Match only writes."""
    sessions: frozenset[str] = frozenset()
    """Access key ids of sessions that also count as `caller`."""
    succeeded: bool = False
    """Match only records without an error code."""

    @property
    def words(self) -> list[bytes]:
        """Strings that the JSON of every matching record contains."""
        return [choices[0] for choices in QueryFilter.of(self).words if len(choices) == 1]

    def matches(self, event: Event, time: datetime) -> bool:
        """Whether the record matches. `time` is the result of `TrailFile.time_of`."""
        return QueryFilter.of(self).matches(event, time)


class QueryFilter:
    """A `Query` with its names parsed."""

    def __init__(self, question: Query) -> None:
        self._question = question
        self._operations = _parsed(operations_named, question.operation)
        if question.writes:
            self._operations = WRITES if self._operations is None else self._operations & WRITES
        self._errors = _parsed(error_codes_named, question.error)
        self._caller = _caller_filter(question.caller) if question.caller else None
        self._key = _fold(question.key)
        self._short_key = short_name(self._key)
        self.words = list(self._exact_words())
        """The prefilter: a matching record's JSON contains one string from each tuple."""
        self.folded_words = list(self._folded_words())
        """Like `words`, but matched against the lower-cased JSON."""

    @staticmethod
    @lru_cache(maxsize=8)
    def of(question: Query) -> "QueryFilter":
        return QueryFilter(question)

    def _exact_words(self) -> Iterator[tuple[bytes, ...]]:
        if self._operations is not None and len(self._operations) <= CHOICES_MAX:
            yield tuple(msgspec.json.encode(title_of(name)) for name in self._operations)
        if self._errors is not None:
            yield tuple(map(msgspec.json.encode, self._errors))
        if self._question.refused:
            yield (b'"errorCode"',)

    def _folded_words(self) -> Iterator[tuple[bytes, ...]]:
        if self._key:
            yield (_as_in_json(self._short_key),)
        sessions = self._question.sessions
        if self._caller is not None and len(sessions) <= CHOICES_MAX:
            yield tuple(_as_in_json(word) for word in (self._caller.word, *map(_fold, sessions)))

    def may_match(self, text: bytes) -> bool:
        """Whether a file or record with this raw JSON can match."""
        if not _contains(text, self.words):
            return False
        if len(text) > FOLD_BYTES_MAX:
            return all(_contains_folded(text, choices) for choices in self.folded_words)
        return not self.folded_words or _contains(text.lower(), self.folded_words)

    def matches(self, event: Event, time: datetime) -> bool:
        question, who = self._question, event.user_identity
        return (
            time in question.period
            and (self._operations is None or event.operation in self._operations)
            and (self._errors is None or event.error_code in self._errors)
            and (not question.refused or event.error_code != "")
            and not (question.succeeded and event.error_code)
            and (self._caller is None or who.access_key_id in question.sessions or self._caller.matches(who))
            and (not self._key or self._names_key(event))
        )

    def _names_key(self, event: Event) -> bool:
        """Whether the record refers to the key. A key id or alias also matches its ARN, and vice versa."""
        short = self._short_key
        names = set(map(_fold, event.key_names()))
        if short == self._key:
            return short in names or any(short_name(name) == short for name in names)
        region, account = self._key.split(":")[3:5]
        is_same_account = (event.aws_region, event.recipient_account_id) == (region, account)
        return self._key in names or (is_same_account and short in names)


def _parsed(parse: Callable[[str], frozenset[str]], text: str) -> frozenset[str] | None:
    try:
        return parse(text) if text else None
    except NeverMatches:
        return frozenset({text})


def _caller_filter(text: str) -> CallerFilter:
    try:
        return caller_named(text)
    except NeverMatches:
        return CallerFilter(principals=(text.lower(),), identifier=text.lower(), word=_fold(text))


def _contains(text: bytes, words: Iterable[tuple[bytes, ...]]) -> bool:
    return all(any(word in text for word in choices) for choices in words)


def _contains_folded(text: bytes, choices: tuple[bytes, ...]) -> bool:
    size = FOLD_BYTES_MAX + max(map(len, choices))
    return any(_contains(text[at : at + size].lower(), [choices]) for at in range(0, len(text), FOLD_BYTES_MAX))


def _fold(text: str) -> str:
    """Lower-cases only ASCII letters, as `bytes.lower` does with a file's JSON."""
    return text.lower() if text.isascii() else text.encode().lower().decode()


def _as_in_json(text: str) -> bytes:
    return msgspec.json.encode(text)[1:-1]


def short_name(name: str) -> str:
    """Returns the key id or alias, without the rest of its ARN."""
    parts = name.split(":", 5)
    return parts[5].removeprefix("key/") if parts[0] == "arn" and len(parts) == 6 else name


class MatchedRecord(NamedTuple):
    """A record that matches a query."""

    time: datetime
    """See `TrailFile.time_of`."""
    event: Event
    text: bytes
    """The record's JSON, exactly as in its file."""


def search(
    files: Sequence[TrailFile], question: Query, *, newest_first: bool, reporter: Reporter
) -> Iterator[MatchedRecord]:
    """Yields the matching records in time order. `files` must be sorted as `list_files` sorts them.

    With `newest_first`, a record is yielded as soon as no remaining file can have a newer one. Otherwise a day's
    records are buffered, because a file's name doesn't give the time of its oldest record.
    """
    seen = SeenEvents()
    waiting: dict[int, list[MatchedRecord]] = {}
    """Buffered records, by minute since the epoch."""
    ordered = files[::-1] if newest_first else files
    for file, matching in read_parts(ordered, partial(matching_records, question), reporter):
        bound = _minute(file.newest if newest_first else file.oldest)
        settled = [minute for minute in waiting if (minute > bound if newest_first else minute < bound)]
        yield from _take(waiting, settled, newest_first=newest_first)
        seen.turn_to(file)
        for found in matching:
            if seen.is_first(found.event):
                waiting.setdefault(_minute(found.time), []).append(found)
    yield from _take(waiting, list(waiting), newest_first=newest_first)


def _minute(time: datetime) -> int:
    return int(time.timestamp()) // 60


def _take(
    waiting: dict[int, list[MatchedRecord]], minutes: Iterable[int], *, newest_first: bool
) -> Iterator[MatchedRecord]:
    for minute in sorted(minutes, reverse=newest_first):
        yield from sorted(waiting.pop(minute), key=_place, reverse=newest_first)


def _place(found: MatchedRecord) -> tuple[datetime, str, int]:
    """The sort key. Within a second, one writer's records keep the order in which it wrote them."""
    chain = found.event.chain
    return found.time, chain.incarnation, chain.number


def matching_records(question: Query, file: TrailFile, content: bytes) -> list[MatchedRecord]:
    """Returns a file's matching records. Raises `DamagedFile`."""
    wanted = QueryFilter.of(question)
    has_words = bool(wanted.words or wanted.folded_words) and is_plain(content)
    if has_words and not wanted.may_match(content):
        return []
    texts: Sequence[bytes | Raw] = split_records(content)
    if has_words:
        texts = [text for text in map(bytes, texts) if wanted.may_match(text)]
        events = [decode_event(text) for text in texts]
    else:
        events = decode_events(content)  # Faster than one by one.
    found = []
    for event, text in zip(events, texts, strict=True):
        time = file.time_of(event.event_time)
        if wanted.matches(event, time):
            found.append(MatchedRecord(time, event, bytes(text)))
    return found
