"""The format of a summary: gzipped JSON lines, first a header and then its sections.

Reads, which include cryptographic operations, are *counted*. Writes are *kept* whole, because one can be recorded
twice, and only its event id shows that. So are reads that name an IAM resource, which searches need. Each section is
compressed by itself, so a reader decompresses only those that it needs.

Any change to what is counted or kept, or in which section, needs a new format version (`layout.py`): `audit verify`
rebuilds summaries and compares them.
"""

import zlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from enum import StrEnum
from gzip import GzipFile
from hashlib import sha256
from io import BytesIO
from itertools import accumulate
from typing import Annotated, Final, Literal, NamedTuple

import msgspec
from msgspec import Meta, Raw, Struct

from keycluster.node.kms.audit.cloudtrail import KMS
from keycluster.node.kms.audit.summaries.positions import ChainRange

OBJECT_BYTES_MAX: Final = 128 << 20
LINE_BYTES_MAX: Final = 64 << 20
COMPRESSION: Final = 3
_GZIP: Final = zlib.MAX_WBITS | 16
_FILE_FIELD: Final = b'{"file":'
_RECORDS_FIELD: Final = b',"Records":['

Natural = Annotated[int, Meta(ge=0)]
Second = Annotated[int, Meta(ge=0, lt=253_402_300_800)]
"""A time in Unix seconds, before the year 10000."""
SectionContent = bytes | Iterable[bytes]
"""A section as it is stored, or its lines. A scan passes the lines: for a small file, compression costs the most."""


class Section(StrEnum):
    READS = "reads"
    """One line of `Reads`."""
    MINUTES = "minutes"
    """One line of `Minutes`."""
    NAMES = "names"
    LIFECYCLES = "lifecycles"
    INVENTORIES = "inventories"
    """`EVENT_SECTIONS` lists the kept records of these three."""
    SESSIONS = "sessions"
    """The records of STS's writes, and of logins with certificates."""
    OTHERS = "others"
    """All other kept records."""


COUNTED: Final = frozenset({Section.READS, Section.MINUTES})
KEPT: Final = frozenset(Section) - COUNTED

EVENT_SECTIONS: Final[Mapping[str, Section]] = {
    **dict.fromkeys(("CreateAlias", "UpdateAlias", "DeleteAlias", "UpdateUser", "UpdateGroup"), Section.NAMES),
    **dict.fromkeys(("CreateUser", "CreateAccessKey", "CreateScopedAccessKey", "ReplaceRootKey"), Section.NAMES),
    **dict.fromkeys(
        ("CreateKey", "RotateKey", "RotateKeyOnDemand", "RotateExposedKey", "DeleteKey"), Section.LIFECYCLES
    ),
    **dict.fromkeys(("ScheduleKeyDeletion", "CancelKeyDeletion", "ReplayRevocation"), Section.LIFECYCLES),
    **dict.fromkeys(("RestoreRegion", "CreateBackup", "AuditTrailGap"), Section.LIFECYCLES),
    "KeyInventory": Section.INVENTORIES,
}
KEPT_READS: Final = frozenset({"RefusedRequests", "ListRoleSessions", "ListGrantsMadeBy", *EVENT_SECTIONS})
"""Like IAM's reads, these events are never counted."""


class DamagedSummary(Exception):
    """The summary can't be used. The message says why."""


class Kind(Struct, rename="camel", frozen=True, omit_defaults=True, gc=False):
    """The operation and outcome of counted calls. Their `eventType` is `AwsApiCall`."""

    event_name: str
    aws_region: str
    recipient_account_id: str
    caller_account_id: str
    error_code: str = ""
    is_copy: bool = False
    """Whether the records are the resource owner's copies of another account's."""
    is_console: bool = False
    """Whether the user agent is the web console's."""
    event_source: str = KMS


class Principal(Struct, rename="camel", frozen=True, omit_defaults=True, gc=False):
    """A `userIdentity` or an entry of `sessionOrigin`. In a summary it has no session name or temporary access key."""

    account_id: str = ""
    access_key_id: str = ""
    arn: str = ""
    type: str = ""
    principal_id: str = ""
    user_name: str = ""
    identity_provider: str = ""
    serial_number: str = ""


class Caller(Struct, rename="camel", frozen=True, omit_defaults=True, gc=False):
    user_identity: Principal
    session_origin: tuple[Principal, ...] = ()


class Target(Struct, rename="camel", frozen=True, omit_defaults=True, gc=False):
    """The keys of counted calls: the ARNs in `resources`, and the `requestParameters` that name a key."""

    keys: tuple[str, ...] = ()
    key_id: str | None = None
    source_key_id: str | None = None
    destination_key_id: str | None = None
    target_key_id: str | None = None
    alias_name: str | None = None


class _Columns[T](Struct, rename="camel", frozen=True):
    """The counted calls, with one row for each kind, caller and target. It is stored by column, which decodes fastest.

    The columns `kind`, `caller`, `target` and `place` hold indexes into the four tables.
    """

    kinds: list[Kind] = []
    callers: list[Caller] = []
    targets: list[T] = []
    places: list[tuple[str, str]] = []
    """Pairs of an incarnation and a log file's base name."""
    kind: list[Natural] = []
    caller: list[Natural] = []
    target: list[Natural] = []
    calls: list[Natural] = []
    first: list[Second] = []
    last: list[Second] = []
    place: list[Natural] = []
    number: list[int] = []
    """`place` and `number` locate the last call's record, and determine its event id."""

    def __post_init__(self) -> None:
        indexes = (self.kind, self.caller, self.target, self.place)
        sizes = (len(self.kinds), len(self.callers), len(self.targets), len(self.places))
        if any(len(column) != len(self.calls) for column in (*indexes, self.first, self.last, self.number)):
            raise ValueError("its columns differ in length")
        if any(max(column, default=-1) >= size for column, size in zip(indexes, sizes, strict=True)):
            raise ValueError("an index is out of range")


class Reads(_Columns[Target], frozen=True):
    """The counted calls, with their targets decoded."""


class RowPrefilter(NamedTuple):
    """Describes all rows that a search can match, by strings in lower-cased JSON."""

    in_targets: Sequence[bytes]
    """A row is needed if its target has one of these."""
    anywhere: Sequence[bytes]
    """All rows are needed if the section has one of these."""


Minutes = list[tuple[Kind, dict[Second, Natural]]]
"""The counted calls of each kind, by the start of their minute."""


class CoveredFile(Struct, frozen=True, array_like=True, gc=False):
    name: str
    """The log file's base name."""
    oldest: Second
    newest: Second
    """The times of the file's records. `oldest` is in 1970 if a node didn't know the time."""


class StoredSection(Struct, rename="camel", frozen=True, omit_defaults=True):
    size: Natural
    sha256: Annotated[str, Meta(pattern=r"\A[0-9a-f]{64}\Z")]
    """`size` and `sha256` describe the compressed section."""
    is_apart: bool = False
    """Whether the section is an object of its own, which only its readers download."""


class Header(Struct, rename="camel", frozen=True):
    version: Literal[1]
    files: Annotated[list[CoveredFile], Meta(min_length=1)]
    chains: list[ChainRange]
    read_times: tuple[Second, Second] | None
    """The times of the first and the last counted call."""
    sections: dict[Section, StoredSection] = {}
    """The sections that aren't empty, in the order in which they follow the header."""


def compressed_line(line: bytes) -> bytes:
    return zlib.compress(line + b"\n", COMPRESSION, wbits=_GZIP)


def compressed(sections: Mapping[Section, SectionContent]) -> dict[Section, bytes]:
    return {
        name: content if isinstance(content, bytes) else b"".join(map(compressed_line, content))
        for name, content in sections.items()
    }


def encode_summary(header: Header, sections: Mapping[Section, bytes], *, apart_from: int = OBJECT_BYTES_MAX) -> bytes:
    """`sections` are compressed. The caller stores any of at least `apart_from` bytes under `layout.section_name`."""
    stored = {name: StoredSection(len(one), checksum(one), len(one) >= apart_from) for name, one in sections.items()}
    first = compressed_line(msgspec.json.encode(msgspec.structs.replace(header, sections=stored)))
    return b"".join((first, *(one for one in sections.values() if len(one) < apart_from)))


def checksum(section: bytes) -> str:
    return sha256(section).hexdigest()


def decode_summary(content: bytes) -> tuple[Header, dict[Section, bytes]]:
    """Returns the header and the sections that follow it, whose checksums aren't checked. Raises `DamagedSummary`."""
    line, rest = _first_line(content)
    header, stream = _decoded(line, Header), BytesIO(rest)
    return header, {name: stream.read(one.size) for name, one in header.sections.items() if not one.is_apart}


def decode_minutes(section: SectionContent) -> Minutes:
    """Raises `DamagedSummary`."""
    return _decoded(_only_line(section), Minutes)


def decode_reads(section: SectionContent, prefilter: RowPrefilter | None = None) -> Reads:
    """Returns at least the rows that pass the prefilter. Raises `DamagedSummary`.

    Two thirds of the section are targets, of which a search for one key needs only a few.
    """
    line = _only_line(section)
    # With escapes or line breaks, a forgery could hide a key from the prefilter, and still agree with the records.
    if prefilter is None or b"\\" in line or line.find(b"\n", 0, -1) >= 0:
        return _decoded(line, Reads)
    folded = line.lower()
    if any(word in folded for word in prefilter.anywhere):
        return _decoded(line, Reads)
    if not any(word in folded for word in prefilter.in_targets):
        return Reads()

    whole = _decoded(line, _Columns[Raw])
    kept = {old: new for new, old in enumerate(sorted(targets_with(prefilter.in_targets, whole.targets)))}
    rows = [row for row, target in enumerate(whole.target) if target in kept]
    columns = (whole.kind, whole.caller, whole.target, whole.calls, whole.first, whole.last, whole.place, whole.number)
    kind, caller, target, *others = ([column[row] for row in rows] for column in columns)
    targets = [_decoded(bytes(whole.targets[old]), Target) for old in kept]
    return Reads(whole.kinds, whole.callers, targets, whole.places, kind, caller, [kept[i] for i in target], *others)


def targets_with(words: Sequence[bytes], targets: Sequence[Target | Raw]) -> set[int]:
    """Returns the indexes of the targets whose lower-cased JSON has any of the words. A loop is 2.5 times slower."""
    lines, found = msgspec.json.Encoder().encode_lines(targets).lower(), set[int]()
    for word in words:
        found.update(accumulate(before.count(b"\n") for before in lines.split(word)[:-1]))
    return found


def records_line(file: str, records: list[bytes]) -> bytes:
    """Returns a line of kept records. It is also the JSON of a log file, so it is read by the same code."""
    joined = b",".join(records).replace(b"\n", b" ")  # Only a reformatted log file has line breaks.
    return b"".join((_FILE_FIELD, msgspec.json.encode(file), _RECORDS_FIELD, joined, b"]}"))


def records_lines(section: SectionContent) -> Iterator[tuple[str, bytes]]:
    """Yields a section's lines of kept records, each with its log file's base name. Raises `DamagedSummary`."""
    for line in _unpacked_lines(section) if isinstance(section, bytes) else section:
        yield _decoded(line[len(_FILE_FIELD) : line.find(_RECORDS_FIELD)], str), line


def _unpacked_lines(section: bytes) -> Iterator[bytes]:
    try:
        with GzipFile(fileobj=BytesIO(section)) as lines:
            while line := lines.readline(LINE_BYTES_MAX):
                yield line
    except (OSError, EOFError, zlib.error) as error:
        raise DamagedSummary(f"it can't be unpacked: {error}") from None


def _only_line(section: SectionContent) -> bytes:
    return _first_line(section)[0] if isinstance(section, bytes) else b"".join(section)


def _first_line(content: bytes) -> tuple[bytes, bytes]:
    """Returns the data of the first gzip member, and the compressed rest."""
    member = zlib.decompressobj(_GZIP)
    try:
        line = member.decompress(content, LINE_BYTES_MAX)
    except zlib.error as error:
        raise DamagedSummary(f"it can't be unpacked: {error}") from None
    if not member.eof:
        raise DamagedSummary(f"a line is cut off, or has more than {LINE_BYTES_MAX:,} bytes")
    return line, member.unused_data


def _decoded[T](text: bytes, kind: type[T]) -> T:
    try:
        return msgspec.json.decode(text, type=kind)
    except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError) as error:
        raise DamagedSummary(f"it isn't a summary: {error}") from None
