"""Packs spool segments into the files that are delivered: one per account and day, named as in CloudTrail.

Each of these log files also gets a summary (`summaries/`), unless it is small.

Rendering and compressing cost far more than creating records, so a node runs this in a separate process:

    python -m keycluster.child audit-packing        request on stdin, result on stdout, both msgpack

Packing is deterministic. If a node crashes between delivering a file and deleting its segment, the file is delivered
again with the same name and content.
"""

import gc
import sys
import time
import zlib
from base64 import b32encode
from collections.abc import Collection, Iterator
from contextlib import suppress
from functools import cached_property
from hashlib import sha256
from operator import attrgetter
from typing import Final

import msgspec
from msgspec import Struct
from msgspec.structs import astuple

from keycluster.cluster.types import SECOND
from keycluster.node.kms.audit.cloudtrail import FIRST_LINK, CloudTrailWriter, link, render, render_minimal
from keycluster.node.kms.audit.frames import Damage, read_segment
from keycluster.node.kms.audit.record import AuditRecord
from keycluster.node.kms.audit.summaries.builder import FILE_MEMORY_MAX, FileSummaryBuilder
from keycluster.node.kms.audit.summaries.content import encode_summary
from keycluster.node.kms.audit.summaries.layout import SMALL, base_name, file_summary_name, is_small

DAY: Final = 86_400 * SECOND
NOBODY: Final = "000000000000"
"""The account id in the names of files whose records belong to no account, such as unauthenticated requests."""
COMPRESSION: Final = 6
BUFFER_BYTES: Final = 256 << 10
"""A file's JSON is compressed whenever this much has accumulated. A compressor takes as much memory."""
SMALL_BYTES: Final = 128 << 10
"""Less JSON than this, about 100 records, is summarised in less time than a request for its summary takes."""
JSON_FACTOR: Final = 5
"""A segment's JSON is about this many times its size."""
FILE_BYTES_MAX: Final = 96 << 20
"""A batch begins another file rather than exceed this. Readers have memory for the file of one full segment."""
RECORDS_PER_CHECK: Final = 1_024
"""The memory of the summaries is checked after this many records."""
_GZIP: Final = zlib.MAX_WBITS | 16
_ARRAY_16: Final = b"\xdc"
_BIN_32: Final = b"\xc6"


class ChainHead(Struct, frozen=True, array_like=True):
    """The number and hash of an account's last packed record. Each process run has its own chain per account."""

    number: int = 0
    link: str = FIRST_LINK


class Companion(Struct, frozen=True, array_like=True):
    """Another process's segment in the same batch (`batches.py`)."""

    incarnation: str
    content: bytes
    heads: dict[str, ChainHead]


class PackRequest(Struct, frozen=True, array_like=True):
    region: str
    node: str
    incarnation: str
    segment: int
    content: bytes
    heads: dict[str, ChainHead]
    companions: tuple[Companion, ...] | None = None
    """The rest of the batch. None for a segment outside any, whose files are named and summarised as by 0.6.0."""


class PackedFile(Struct, frozen=True, array_like=True):
    """A file of the trail, with the metadata that its digest entry needs."""

    name: str
    """Path relative to the trail's root, with `/` as the separator."""
    content: bytes
    """The gzipped JSON."""
    account: str
    """The account id in `name`; `NOBODY` for records that belong to no account."""
    sha256: str
    """Hash of the uncompressed content, in hex."""
    records: int
    oldest: int
    newest: int
    """`oldest` and `newest` are the cluster times of its records, in nanoseconds."""


class PackedSummary(Struct, frozen=True, array_like=True):
    name: str
    content: bytes


_Part = tuple[str, int]
"""An account, and a day counted from the epoch."""


class PackResult(Struct, frozen=True, array_like=True):
    log_files: tuple[PackedFile, ...]
    heads: dict[str, ChainHead]
    """The chain heads of all accounts, as input for the next segment."""
    damaged_bytes: int = 0
    minimal_records: int = 0
    """Number of records that were rendered in the minimal form."""
    summaries: tuple[PackedSummary, ...] = ()
    companions_heads: tuple[dict[str, ChainHead], ...] = ()

    @property
    def files(self) -> tuple[PackedFile | PackedSummary, ...]:
        """All objects for the store."""
        return (*self.log_files, *self.summaries)


def pack(question: PackRequest) -> PackResult:
    """Packs segments into one file per account and day, so that readers can select files by the date in the name."""
    builders, damaged, minimal, count = dict[_Part, _FileBuilder](), 0, 0, 0
    all_heads, packed = [], list[tuple[PackedFile, PackedSummary | None]]()
    small_bytes = 0 if question.companions is None else SMALL_BYTES
    segments: tuple[PackRequest | Companion, ...] = (question, *(question.companions or ()))
    for place, segment in enumerate(segments):
        room = max(FILE_BYTES_MAX - JSON_FACTOR * len(segment.content), small_bytes)
        for account, day in sorted(part for part, builder in builders.items() if builder.size > room):
            packed.append(builders.pop((account, day)).finish(question, account, suffix=f"/{place}"))
        writer = CloudTrailWriter(question.region, question.node, segment.incarnation)
        heads, days = dict(segment.heads), dict[str, int]()
        all_heads.append(heads)
        for part in read_segment(segment.content):
            if isinstance(part, Damage):
                damaged += part.end - part.begin
                continue
            for record in part:
                account = record.account
                head = heads.get(account) or ChainHead()
                if record.number <= head.number:
                    continue  # A duplicate: the spool retried a write that reported an error.
                text, is_minimal = _render(record, writer, head.link)
                minimal += is_minimal
                heads[account] = ChainHead(record.number, link(text))
                if record.time:  # It is 0 if the node didn't know the time. Such a record joins the previous one's day.
                    days[account] = record.time // DAY
                day = days.get(account, 0)
                if (builder := builders.get((account, day))) is None:
                    builder = builders[account, day] = _FileBuilder(day, small_bytes)
                builder.add(text, record)
                count += 1
                if count % RECORDS_PER_CHECK == 0:
                    _limit_summaries(builders.values())
    packed += [builders.pop((account, day)).finish(question, account) for account, day in sorted(builders)]
    summaries = tuple(summary for _, summary in packed if summary is not None)
    return PackResult(
        tuple(file for file, _ in packed), all_heads[0], damaged, minimal, summaries, tuple(all_heads[1:])
    )


def _limit_summaries(builders: Collection[_FileBuilder]) -> None:
    """Gives up the largest summaries, so that an account which invents key names costs the others nothing."""
    while sum(builder.summary_memory for builder in builders) > FILE_MEMORY_MAX:
        max(builders, key=attrgetter("summary_memory")).summary = None


def _render(record: AuditRecord, writer: CloudTrailWriter, previous: str) -> tuple[bytes, bool]:
    """Returns the record's JSON, and whether it is the minimal form. One record must never block its segment."""
    if not record.is_minimal:
        with suppress(Exception):
            return render(record, writer, previous), False
    return render_minimal(record, writer, previous), True


class _FileBuilder:
    """Streams records into one gzip member without a timestamp, so that the output is reproducible."""

    def __init__(self, day: int, small_bytes: int) -> None:
        """A file with less JSON than `small_bytes`, which must not exceed `BUFFER_BYTES`, gets no summary."""
        self.summary: FileSummaryBuilder | None = None
        self.size = 0
        self._day = day
        self._small_bytes = small_bytes
        self._unsummarised: list[tuple[int, int, bool]] | None = []
        """While the file is small, each record's range in `_buffer`, and whether its event id is derived."""
        self._buffer = bytearray(b'{"Records":[')
        self._compressed: list[bytes] = []
        self._hash = sha256()
        self._times: list[int] = []

    @cached_property
    def _compressor(self) -> zlib._Compress:
        return zlib.compressobj(COMPRESSION, wbits=_GZIP)

    @property
    def summary_memory(self) -> int:
        return 0 if self.summary is None else self.summary.memory

    def add(self, text: bytes, record: AuditRecord) -> None:
        self._buffer += b"," + text if self._times else text
        self._times.append(record.time)
        self.size += len(text)
        if self._unsummarised is None:
            self._summarise(text, not record.event)
        else:
            self._unsummarised.append((len(self._buffer) - len(text), len(self._buffer), not record.event))
            if len(self._buffer) >= self._small_bytes:
                earlier, self._unsummarised, self.summary = self._unsummarised, None, FileSummaryBuilder(self._day)
                for begin, end, has_derived_id in earlier:
                    self._summarise(bytes(self._buffer[begin:end]), has_derived_id)
        if len(self._buffer) >= BUFFER_BYTES:
            self._compress()

    def _summarise(self, text: bytes, has_derived_id: bool) -> None:
        if self.summary is not None:
            try:
                self.summary.add(text, has_derived_id=has_derived_id)
            except Exception:  # noqa: BLE001  # A summary must never block its segment.
                self.summary = None

    def _compress(self) -> None:
        self._hash.update(self._buffer)
        self._compressed.append(self._compressor.compress(self._buffer))
        self._buffer.clear()

    def finish(self, question: PackRequest, account: str, suffix: str = "") -> tuple[PackedFile, PackedSummary | None]:
        self._buffer += b"]}"
        self._compress()
        file = PackedFile(
            name=_name(question, account, max(self._times), suffix, small=self._unsummarised is not None),
            content=b"".join((*self._compressed, self._compressor.flush())),
            account=account or NOBODY,
            sha256=self._hash.hexdigest(),
            records=len(self._times),
            oldest=min(self._times),
            newest=max(self._times),
        )
        if self.summary is not None:
            with suppress(Exception):
                content = encode_summary(*self.summary.finish(base_name(file.name)))
                return file, PackedSummary(file_summary_name(file.name), content)
        return file, None


def _name(question: PackRequest, account: str, newest: int, suffix: str, *, small: bool) -> str:
    account = account or NOBODY
    moment = time.gmtime(newest // SECOND)
    mark = _mark(f"{question.node}/{question.incarnation}/{question.segment}/{account}{suffix}", small=small)
    day, minute = time.strftime("%Y/%m/%d", moment), time.strftime("%Y%m%dT%H%MZ", moment)
    name = f"{account}_CloudTrail_{question.region}_{minute}_{mark}.json.gz"
    return f"AWSLogs/{account}/CloudTrail/{question.region}/{day}/{name}"


def _mark(place: str, *, small: bool) -> str:
    """Derives the 16 letters and digits that make a file name unique."""
    mark = b32encode(sha256(place.encode()).digest()[:10]).decode()
    return SMALL + mark[len(SMALL) :] if small else mark


def renamed(file: PackedFile, attempt: int) -> PackedFile:
    """Returns the file under the alternative name for this attempt. Deterministic; attempt 0 keeps the name."""
    if not attempt:
        return file
    start, mark = file.name.rpartition("_")[0], _mark(f"{file.name}/{attempt}", small=is_small(file.name))
    return msgspec.structs.replace(file, name=f"{start}_{mark}.json.gz")


def encode_question(question: PackRequest) -> bytes:
    """Encodes the request as msgpack without blocking other threads.

    msgspec would hold the GIL while it copies the segment, for tens of milliseconds with freshly allocated memory.
    `join` releases it.
    """
    return b"".join(_encoded(question))


def _encoded(value: object) -> Iterator[bytes]:
    """Yields a value's msgpack in pieces, without copying any segment."""
    if isinstance(value, bytes):
        yield from (_BIN_32 + len(value).to_bytes(4), value)
    elif isinstance(value, PackRequest | Companion | tuple):
        items = value if isinstance(value, tuple) else astuple(value)
        yield _ARRAY_16 + len(items).to_bytes(2)
        for item in items:
            yield from _encoded(item)
    else:
        yield msgspec.msgpack.encode(value)


def answer(question: bytes) -> bytes:
    """Runs `pack` on an encoded request; the helper process's entry point."""
    return msgspec.msgpack.encode(pack(msgspec.msgpack.decode(question, type=PackRequest)))


def main() -> int:
    gc.freeze()
    gc.set_threshold(100_000)  # Packing creates many objects and no cycles.
    sys.stdout.buffer.write(answer(sys.stdin.buffer.read()))
    return 0


if __name__ == "__main__":
    sys.exit(main())
