"""The filters of every search, and a plain scan with them.

Most queries name something rare. So a file's raw JSON is first searched for the query's strings, and only the records
that contain them are decoded.

Compared with decompressing and decoding all records, a scan for one of 1,000 keys takes 0.7 times the CPU time, and
printing everything 1.4 times. `simulations/benchmarks/trail_search.py` measured that with 200,000 records on two cores.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime
from functools import lru_cache, partial
from typing import Final

import msgspec
from msgspec import Raw

from keycluster.cluster.schema.operations import CUSTODY_EVENTS
from keycluster.cluster.wire.arn import Arn
from keycluster.node.kms.audit.cloudtrail import KMS
from keycluster.trail.reading.attributes import ATTRIBUTES, RESOURCE_NAME, RESOURCE_TYPE, last_part
from keycluster.trail.reading.catalogue import MATERIAL_USES, WRITES, title_of
from keycluster.trail.reading.events import (
    Event,
    decode_event,
    decode_events,
    is_plain,
    split_records,
)
from keycluster.trail.reading.files import ALWAYS, Period, Reporter, TrailFile, read_parts
from keycluster.trail.reading.filters import (
    CallerFilter,
    NeverMatches,
    caller_named,
    error_codes_named,
    operations_named,
    short_name,
)
from keycluster.trail.reading.iam_resources import IamResource, iam_resources, resource_named
from keycluster.trail.reading.time_order import FileMatches, MatchedRecord, TimeOrder

CHOICES_MAX: Final = 11
"""With more operations or sessions than this, decoding a file is faster than a substring search for each."""
NEVER: Final = 253_402_214_400
"""A time after all records, in Unix seconds, to which a day can still be added."""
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
    """One name or pattern, or several with spaces between them."""
    error: str = ""
    refused: bool = False
    """Match only rejected calls, with any error code."""
    writes: bool = False
    """Match only writes."""
    sessions: frozenset[str] = frozenset()
    """Access key ids of sessions that also count as `caller`."""
    succeeded: bool = False
    """Match only records without an error code."""
    resource: str = ""
    """An IAM resource, in a form that `resource_named` accepts."""
    attributes: tuple[tuple[str, str], ...] = ()
    """Names and values of CloudTrail's lookup attributes."""
    hides_console_reads: bool = False
    keys: frozenset[str] = frozenset()
    """ARNs of keys that also count as `key`. `links.py` finds these, `sessions` and the unique ids."""
    caller_ids: frozenset[str] = frozenset()
    resource_ids: frozenset[str] = frozenset()
    """Unique ids that also count as `caller`, and as `resource`."""
    custody: bool = False
    """Match only custody changes."""
    own_calls_only: bool = False
    """Don't match `caller` against the origins of sessions."""
    total: tuple[str, ...] = ()
    """Match only the records with this `Event.total`."""
    untraced: bool = False
    """Match only sessions' records that lack a complete origin."""
    guests_besides: frozenset[str] = frozenset()
    """Unless empty, match only records with `Event.guest_accounts` that aren't among these."""
    billed_key_only: bool = False
    """Match `key` only against `Event.key`, for which a bill counts the call."""
    material: str = ""
    """A `KeyMaterialId`, in lower case."""
    unnamed_material: bool = False
    """Match only records with `Event.has_unnamed_material`."""

    def matches(self, event: Event, time: datetime) -> bool:
        """Whether the record matches. `time` is the result of `TrailFile.time_of`."""
        return QueryFilter.of(self).matches(event, time)


class QueryFilter:
    """A `Query` with its names parsed."""

    def __init__(self, question: Query) -> None:
        self._question = question
        self.operations = _parsed(_all_operations_named, question.operation)
        if question.writes:
            self.operations = WRITES if self.operations is None else self.operations & WRITES
        if question.custody:
            self.operations = CUSTODY_EVENTS if self.operations is None else self.operations & CUSTODY_EVENTS
        if question.unnamed_material:
            self.operations = MATERIAL_USES if self.operations is None else self.operations & MATERIAL_USES
        self._errors = _parsed(error_codes_named, question.error)
        self._caller = _caller_filter(question.caller) if question.caller else None
        self._resource = resource_named(question.resource) if question.resource else None
        self._key = fold(question.key)
        self._short_key = short_name(self._key)
        self._keys = frozenset(_located(fold(arn)) for arn in question.keys)
        self.first = max(0, math.ceil(question.period.begin.timestamp()))
        self.last = min(NEVER - 86_400, math.ceil(question.period.end.timestamp()) - 1)
        """The period in whole Unix seconds, inclusive."""
        self.words = list(self._exact_words())
        """The prefilter: a matching record's JSON contains one string from each tuple."""
        self.folded_words = [
            tuple(_as_in_json(fold(word)) for word in choices)
            for choices in self._folded_words()
            if len(choices) <= CHOICES_MAX
        ]
        """Like `words`, but matched against the lower-cased JSON."""
        self.has_words = bool(self.words or self.folded_words or question.untraced)

    @staticmethod
    @lru_cache(maxsize=8)
    def of(question: Query) -> QueryFilter:
        return QueryFilter(question)

    def _exact_words(self) -> Iterator[tuple[bytes, ...]]:
        if self.operations is not None and len(self.operations) <= CHOICES_MAX:
            yield tuple(msgspec.json.encode(title_of(name)) for name in self.operations)
        if self._errors is not None:
            yield tuple(map(msgspec.json.encode, self._errors))
        if self._question.refused:
            yield (b'"errorCode"',)
        if self._question.material:
            yield (_as_in_json(self._question.material),)
        if self._question.guests_besides:
            yield (b'"AWSAccount"',)
        for name, value in self._question.attributes:
            if name not in (RESOURCE_NAME, RESOURCE_TYPE):
                yield (_as_in_json(value),)

    def _folded_words(self) -> Iterator[tuple[str, ...]]:
        question = self._question
        if self._key:
            yield (self._short_key, *map(short_name, question.keys))
        if self._caller is not None:
            yield (*self._caller.words, *question.sessions, *question.caller_ids)
        yield from self._resource_names()

    def _resource_names(self) -> Iterator[tuple[str, ...]]:
        if self._resource is not None:
            yield (last_part(self._resource.name), *self._question.resource_ids)
        for name, value in self._question.attributes:
            if name == RESOURCE_NAME:
                yield (last_part(short_name(value)),)

    def may_match(self, text: bytes) -> bool:
        """Whether a file or record with this raw JSON can match."""
        if self._question.unnamed_material and not _may_lack_material(text):
            return False
        if not _contains(text, self.words) or (self._question.untraced and not _may_be_untraced(text)):
            return False
        if len(text) > FOLD_BYTES_MAX:
            return all(_contains_folded(text, choices) for choices in self.folded_words)
        return not self.folded_words or _contains(text.lower(), self.folded_words)

    def matches(self, event: Event, time: datetime) -> bool:
        return time in self._question.period and self.matches_at_any_time(event)

    def matches_at_any_time(self, event: Event) -> bool:
        question = self._question
        return (
            (self.operations is None or event.operation in self.operations)
            and (not question.custody or event.is_custody_change)
            and (self._errors is None or event.error_code in self._errors)
            and (not question.refused or event.error_code != "")
            and not (question.succeeded and event.error_code)
            and not (question.hides_console_reads and event.is_console_read)
            and (self._caller is None or self._is_by(self._caller, event))
            and (not question.total or event.total == question.total)
            and (not question.untraced or event.is_untraced)
            and (not question.material or question.material in event.material_ids)
            and (not question.unnamed_material or event.has_unnamed_material)
            and not (question.guests_besides and event.guest_accounts <= question.guests_besides)
            and (not self._key or self._names_key(event) or self._names_key_of_alias(event))
            and (self._resource is None or self._names_resource(self._resource, event))
            and (not question.attributes or all(ATTRIBUTES[name](event, value) for name, value in question.attributes))
        )

    def _is_by(self, caller: CallerFilter, event: Event) -> bool:
        question = self._question
        return any(
            who.access_key_id in question.sessions or caller.matches(who) or who.unique_id in question.caller_ids
            for who in (event.user_identity, *(() if question.own_calls_only else event.chain.session_origin))
        )

    def _names_resource(self, wanted: IamResource, event: Event) -> bool:
        return any(wanted.includes(one) or one.unique_id in self._question.resource_ids for one in iam_resources(event))

    def _key_names(self, event: Event) -> Iterable[str]:
        if not self._question.billed_key_only:
            return event.key_names()
        return (event.key,) if event.event_source == KMS else ()  # Our own operations are free, even with a KMS action.

    def _names_key_of_alias(self, event: Event) -> bool:
        place = event.aws_region, event.recipient_account_id
        return bool(self._keys) and any(_located(fold(name), place) in self._keys for name in self._key_names(event))

    def _names_key(self, event: Event) -> bool:
        """Whether the record refers to the key. A key id or alias also matches its ARN, and vice versa."""
        short = self._short_key
        names = set(map(fold, self._key_names(event)))
        if short == self._key:
            return short in names or any(short_name(name) == short for name in names)
        _, _, region, account, _ = Arn.of(self._key)
        is_same_account = (event.aws_region, event.recipient_account_id) == (region, account)
        return self._key in names or (is_same_account and short in names)


def _may_be_untraced(text: bytes) -> bool:
    """The prefilter for `Event.is_untraced`, on the JSON of one record or many."""
    if b'{"type":"Unknown"}' in text:
        return True
    return b'"AssumedRole"' in text and text.count(b'"sessionOrigin":[') < text.count(b'"userIdentity"')


def _may_lack_material(text: bytes) -> bool:
    """The prefilter for `Event.has_unnamed_material`, on the JSON of one record or many.

    The field follows an object. An encryption context has only strings, so a caller can't imitate that.
    """
    return text.count(b'},"keyMaterialId":"') < text.count(b'"eventName"')


def _located(name: str, place: tuple[str, str] = ("", "")) -> tuple[str, ...]:
    """Returns a key's region, account and id. `place` has the first two for a name that isn't an ARN."""
    return (arn.region, arn.account, short_name(name)) if (arn := Arn.parse(name)) else (*place, name)


def _all_operations_named(text: str) -> frozenset[str]:
    return frozenset(name for pattern in text.split(" ") for name in operations_named(pattern))


def _parsed(parse: Callable[[str], frozenset[str]], text: str) -> frozenset[str] | None:
    try:
        return parse(text) if text else None
    except NeverMatches:
        return frozenset({text})


def _caller_filter(text: str) -> CallerFilter:
    try:
        return caller_named(text)
    except NeverMatches:
        return CallerFilter(principals=(text.lower(),), identifier=text.lower(), words=(fold(text),))


def _contains(text: bytes, words: Iterable[tuple[bytes, ...]]) -> bool:
    return all(any(word in text for word in choices) for choices in words)


def _contains_folded(text: bytes, choices: tuple[bytes, ...]) -> bool:
    size = FOLD_BYTES_MAX + max(map(len, choices))
    return any(_contains(text[at : at + size].lower(), [choices]) for at in range(0, len(text), FOLD_BYTES_MAX))


def fold(text: str) -> str:
    """Lower-cases only ASCII letters, as `bytes.lower` does with a file's JSON."""
    return text.lower() if text.isascii() else text.encode().lower().decode()


def _as_in_json(text: str) -> bytes:
    return msgspec.json.encode(text)[1:-1]


def search(
    files: Sequence[TrailFile], question: Query, *, newest_first: bool, reporter: Reporter
) -> Iterator[MatchedRecord]:
    """Scans files, without their summaries, in time order. They must be sorted as `list_files` sorts them."""
    parts = read_parts(files[::-1] if newest_first else files, partial(matching_records, question), reporter)
    return iter(TimeOrder((FileMatches(file, [records]) for file, records in parts), newest_first=newest_first))


def matching_records(question: Query, file: TrailFile, content: bytes) -> list[MatchedRecord]:
    """Returns a file's matching records. Raises `DamagedFile`."""
    wanted = QueryFilter.of(question)
    has_words = wanted.has_words and is_plain(content)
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
