"""Summarises the records of a log file, and merges summaries.

Packing, readers and `audit verify` all build from the records' JSON, so they can't disagree about what is counted.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping
from datetime import datetime
from typing import Annotated, Final

import msgspec
from msgspec import Meta, Raw, Struct
from msgspec.structs import astuple, replace

from keycluster.cluster.wire.trail import CONSOLE_USER_AGENT
from keycluster.node.kms.audit.cloudtrail import KMS, event_at
from keycluster.node.kms.audit.summaries.content import (
    EVENT_SECTIONS,
    KEPT_READS,
    Caller,
    CoveredFile,
    Header,
    Kind,
    Minutes,
    Principal,
    Reads,
    Section,
    SectionContent,
    Target,
    compressed,
    records_line,
)
from keycluster.node.kms.audit.summaries.positions import Positions

FILE_MEMORY_MAX: Final = 24 << 20
DAY_MEMORY_MAX: Final = 96 << 20
"""The memory at which a builder is full. Callers can invent any number of key names, and each takes a row."""
ROW_BYTES: Final = 300
ENTRY_BYTES: Final = 200
MINUTE_BYTES: Final = 80
"""The memory of a row, of a table's entry besides its strings, and of a minute's count."""
LINE_BYTES: Final = 256 << 10
SESSIONS_CACHED: Final = 4_096
DAY_S: Final = 86_400
_UNDATED_DAYS: Final = 365
_STS: Final = "sts.amazonaws.com"
_STS_READS: Final = ("GetCallerIdentity", "Unknown")
_CERTIFICATE_LOGIN: Final = ("rolesanywhere.amazonaws.com", "CreateSession")
_IAM: Final = "iam.amazonaws.com"
_CALL: Final = "AwsApiCall"
_KEY: Final = "AWS::KMS::Key"


class _Resource(Struct, frozen=True, gc=False):
    arn: str = msgspec.field(default="", name="ARN")
    type: str = _KEY


class _KeyNames(Struct, rename="camel", frozen=True, gc=False):
    key_id: str | None = None
    source_key_id: str | None = None
    destination_key_id: str | None = None
    target_key_id: str | None = None
    alias_name: str | None = None


class _Chain(Struct, rename="camel", frozen=True, gc=False):
    incarnation: str = ""
    number: int = 0
    session_origin: Raw = Raw(b"[]")


class _Additional(Struct, frozen=True, gc=False):
    keycluster: _Chain = _Chain()
    count: int = 1


class _Present(Struct, frozen=True, gc=False):
    """An object whose fields don't matter."""


class _Record(Struct, rename="camel", frozen=True, gc=False):
    """Callers, keys and times repeat, so they are decoded only at their first occurrence."""

    event_id: str = msgspec.field(name="eventID")
    event_time: str
    event_name: str
    event_source: str = ""
    event_type: str = _CALL
    aws_region: str = ""
    recipient_account_id: str = ""
    user_agent: str | None = None
    error_code: str = ""
    read_only: bool = False
    user_identity: Raw = Raw(b"{}")
    request_parameters: _KeyNames | None = None
    response_elements: _Present | None = None
    resources: Raw = Raw(b"null")
    additional_event_data: _Additional | None = None


_Time = Annotated[datetime, Meta(tz=True)]
_PRINCIPAL: Final = msgspec.json.Decoder(Principal)
_ORIGIN: Final = msgspec.json.Decoder(tuple[Principal, ...])
_RESOURCES: Final = msgspec.json.Decoder[list[_Resource] | None](list[_Resource] | None)
_RECORD: Final = msgspec.json.Decoder(_Record)
_NO_CHAIN: Final = _Additional()


class _Row(Struct, gc=False):
    calls: int
    first: int
    last: int
    incarnation: str
    number: int
    file: str = ""

    def add(self, calls: int, first: int, last: int, incarnation: str, number: int) -> bool:
        """Returns whether the last call changed. Ties are broken as in a search, whatever the order of files."""
        self.calls += calls
        if first < self.first:  # noqa: PLR1730  # Runs for every record, and min() is slower.
            self.first = first
        if (last, incarnation, number) <= (self.last, self.incarnation, self.number):
            return False
        self.last, self.incarnation, self.number = last, incarnation, number
        return True


class _Counts:
    """`Reads` and `Minutes` under construction."""

    def __init__(self) -> None:
        self.kinds: dict[Kind, int] = {}
        self.callers: dict[Caller, int] = {}
        self.targets: dict[Target, int] = {}
        self.rows: dict[tuple[int, int, int], _Row] = {}
        self.minutes = defaultdict[int, dict[int, int]](dict)
        self.table_bytes = 0

    def index[T](self, table: dict[T, int], entry: T) -> int:
        found = table.get(entry)
        if found is None:
            found = table[entry] = len(table)
            self.table_bytes += ENTRY_BYTES + len(msgspec.json.encode(entry))
        return found

    @property
    def memory(self) -> int:
        return self.table_bytes + ROW_BYTES * len(self.rows) + MINUTE_BYTES * sum(map(len, self.minutes.values()))

    @property
    def times(self) -> tuple[int, int] | None:
        rows = self.rows.values()
        return (min(row.first for row in rows), max(row.last for row in rows)) if rows else None

    def lines(self, file: str = "") -> dict[Section, Iterator[bytes]]:
        if not self.rows:
            return {}
        rows, places = self.rows.values(), dict[tuple[str, str], int]()
        place = [places.setdefault((row.incarnation, file or row.file), len(places)) for row in rows]
        reads = Reads(
            kinds=list(self.kinds),
            callers=list(self.callers),
            targets=list(self.targets),
            places=list(places),
            kind=[kind for kind, _, _ in self.rows],
            caller=[caller for _, caller, _ in self.rows],
            target=[target for _, _, target in self.rows],
            calls=[row.calls for row in rows],
            first=[row.first for row in rows],
            last=[row.last for row in rows],
            place=place,
            number=[row.number for row in rows],
        )
        minutes = [(kind, self.minutes[index]) for kind, index in self.kinds.items()]
        return {Section.READS: map(msgspec.json.encode, [reads]), Section.MINUTES: map(msgspec.json.encode, [minutes])}


class FileSummaryBuilder:
    """Summarises the records of one log file."""

    def __init__(self, day: int, *, skipped: Positions | None = None, seconds: range | None = None) -> None:
        """`day` is the file's, counted from the epoch. Reads at `skipped`, or outside `seconds`, aren't counted."""
        # Reads of another day are kept, so no row spans two months. So are undated ones, which take the file's time.
        self._day = day if day >= _UNDATED_DAYS else -1
        self._skipped = skipped
        self._seconds = seconds
        self._positions = Positions()
        self._counts = _Counts()
        self._callers: dict[tuple[bytes, bytes], tuple[int, str, bool]] = {}
        self._targets: dict[tuple[bytes, _KeyNames | None], int] = {}
        """`_callers` and `_targets` cache indexes by the fields that they are derived from."""
        self._times: dict[str, int] = {}
        self._kept = defaultdict[Section, list[bytes]](list)
        self._kept_bytes = 0

    @property
    def memory(self) -> int:
        return self._counts.memory + ENTRY_BYTES * len(self._targets) + self._kept_bytes

    def add(self, text: bytes | Raw, *, has_derived_id: bool = False) -> None:
        """Adds a record's JSON. Raises the errors of `msgspec.json.decode`.

        `has_derived_id` promises that its event id is derived from its position, which saves a hash.
        """
        record = _RECORD.decode(text)
        additional, account = record.additional_event_data or _NO_CHAIN, record.recipient_account_id
        chain = additional.keycluster
        incarnation, number = chain.incarnation, chain.number
        second = self._times.get(record.event_time)
        if second is None:
            second = self._times[record.event_time] = max(0, int(msgspec.convert(record.event_time, _Time).timestamp()))
        is_new = bool(incarnation) and self._positions.add(incarnation, account, number)
        if not (
            record.read_only
            and (record.event_source == KMS or _names_only_keys(record))
            and record.event_type == _CALL
            and record.response_elements is None
            and second // DAY_S == self._day
            and incarnation
            and (has_derived_id or record.event_id.replace("-", "") == event_at(incarnation, account, number).hex())
        ):
            self._keep(record, bytes(text))
        elif (
            is_new
            and (self._seconds is None or second in self._seconds)
            and (self._skipped is None or not self._skipped.has(incarnation, account, number))
        ):
            self._count(record, chain, second, additional.count)

    def _keep(self, record: _Record, text: bytes) -> None:
        is_session = record.event_source == _STS and record.event_name not in _STS_READS
        is_session |= (record.event_source, record.event_name) == _CERTIFICATE_LOGIN
        by_source = Section.SESSIONS if is_session else Section.OTHERS
        self._kept[EVENT_SECTIONS.get(record.event_name, by_source)].append(text)
        self._kept_bytes += len(text)

    def _count(self, record: _Record, chain: _Chain, second: int, calls: int) -> None:
        counts, session = self._counts, (bytes(record.user_identity), bytes(chain.session_origin))
        caller, caller_account, is_copy = self._callers.get(session) or self._new_caller(session)
        described = Kind(
            record.event_name,
            record.aws_region,
            record.recipient_account_id,
            caller_account,
            record.error_code,
            is_copy,
            record.user_agent == CONSOLE_USER_AGENT,
            record.event_source,
        )
        if (kind := counts.kinds.get(described)) is None:
            kind = counts.index(counts.kinds, described)
        if (target := self._targets.get(named := (bytes(record.resources), record.request_parameters))) is None:
            target = self._targets[named] = counts.index(counts.targets, _target(*named))
        if (row := counts.rows.get((kind, caller, target))) is None:
            counts.rows[kind, caller, target] = _Row(calls, second, second, chain.incarnation, chain.number)
        else:
            row.add(calls, second, second, chain.incarnation, chain.number)
        minutes, minute = counts.minutes[kind], second - second % 60
        minutes[minute] = minutes.get(minute, 0) + calls

    def _new_caller(self, session: tuple[bytes, bytes]) -> tuple[int, str, bool]:
        """Returns the caller's index, its account, and whether its records are copies."""
        if len(self._callers) >= SESSIONS_CACHED:
            self._callers.clear()
        who, origin = _PRINCIPAL.decode(session[0]), _ORIGIN.decode(session[1])
        caller = Caller(_without_session(who), tuple(map(_without_session, origin)))
        found = self._counts.index(self._counts.callers, caller), who.account_id, who.type == "AWSAccount"
        self._callers[session] = found
        return found

    def finish(self, file: str) -> tuple[Header, dict[Section, bytes]]:
        """Returns the header and the compressed sections. `file` is the log file's base name."""
        header, sections = self.lines(file)
        return header, compressed(sections)

    def lines(self, file: str) -> tuple[Header, dict[Section, Iterator[bytes]]]:
        """Like `finish`, but returns each section's lines, which are encoded on demand."""
        sections = self._counts.lines(file)
        for section, records in self._kept.items():
            sections[section] = (records_line(file, some) for some in _in_lines(records))
        covered = CoveredFile(file, min(self._times.values(), default=0), max(self._times.values(), default=0))
        return Header(1, [covered], list(self._positions), self._counts.times), sections


class DaySummaryBuilder:
    """Merges summaries of one day, no two of which count the same record."""

    def __init__(self) -> None:
        self._files: dict[str, CoveredFile] = {}
        self._positions = Positions()
        self._counts = _Counts()
        self._kept = defaultdict[Section, list[bytes]](list)
        self._kept_bytes = 0

    @property
    def memory(self) -> int:
        return self._counts.memory + self._kept_bytes + ENTRY_BYTES * len(self._files)

    def add(self, header: Header, reads: Reads, minutes: Minutes, kept: Mapping[Section, SectionContent]) -> None:
        """Concatenated gzip members are valid gzip, so the `kept` sections aren't decompressed."""
        for file in header.files:
            known = self._files.get(file.name, file)
            self._files[file.name] = CoveredFile(
                file.name, min(known.oldest, file.oldest), max(known.newest, file.newest)
            )
        self._positions.update(header.chains)
        self._add_reads(reads)
        for kind, by_minute in minutes:
            totals = self._counts.minutes[self._counts.index(self._counts.kinds, kind)]
            totals.update({minute: totals.get(minute, 0) + calls for minute, calls in by_minute.items()})
        for section, content in compressed(kept).items():
            self._kept[section].append(content)
            self._kept_bytes += len(content)

    def _add_reads(self, reads: Reads) -> None:
        counts = self._counts
        kinds = [counts.index(counts.kinds, one) for one in reads.kinds]
        callers = [counts.index(counts.callers, one) for one in reads.callers]
        targets = [counts.index(counts.targets, one) for one in reads.targets]
        values = (reads.calls, reads.first, reads.last, reads.place, reads.number)
        for kind, caller, target, calls, first, last, place, number in zip(
            reads.kind, reads.caller, reads.target, *values, strict=True
        ):
            key, (incarnation, file) = (kinds[kind], callers[caller], targets[target]), reads.places[place]
            if (row := counts.rows.get(key)) is None:
                counts.rows[key] = _Row(calls, first, last, incarnation, number, file)
            elif row.add(calls, first, last, incarnation, number):
                row.file = file

    def finish(self) -> tuple[Header, dict[Section, bytes]]:
        """Returns the header and the compressed sections. Call it once."""
        sections = compressed(self._counts.lines())
        sections |= {name: b"".join(self._kept.pop(name)) for name in sorted(self._kept)}
        files = [file for _, file in sorted(self._files.items())]
        return Header(1, files, list(self._positions), self._counts.times), sections


def _names_only_keys(record: _Record) -> bool:
    """Whether a row can hold the resources of a read that isn't one of KMS."""
    if record.event_source == _IAM or record.event_name in KEPT_READS:
        return False
    return all(one.type == _KEY for one in _RESOURCES.decode(record.resources) or ())


def _target(resources: bytes, asked: _KeyNames | None) -> Target:
    keys = tuple([one.arn for one in _RESOURCES.decode(resources) or () if one.type == _KEY])
    return Target(keys) if asked is None else Target(keys, *astuple(asked))


def _without_session(who: Principal) -> Principal:
    """Removes all that differs between the sessions of a role or user."""
    return replace(
        who,
        access_key_id="" if who.type == "AssumedRole" or who.access_key_id.startswith("ASIA") else who.access_key_id,
        arn=who.arn[: who.arn.rfind("/") + 1] if ":assumed-role/" in who.arn else who.arn,
        principal_id=who.principal_id if who.type == "WebIdentityUser" else who.principal_id.partition(":")[0],
    )


def _in_lines(records: list[bytes]) -> Iterator[list[bytes]]:
    begin = size = 0
    for end, record in enumerate(records, 1):
        size += len(record)
        if size >= LINE_BYTES or end == len(records):
            yield records[begin:end]
            begin, size = end, 0
