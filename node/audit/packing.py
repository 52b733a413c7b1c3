"""Packs spool segments into the files that are delivered: one per account and day, named as in CloudTrail.

Rendering and compressing cost far more than creating records, so a node runs this in a separate process:

    python -m keycluster.node.audit.packing        request on stdin, result on stdout, both msgpack

Packing is deterministic. If a node crashes between delivering a file and deleting its segment, the file is delivered
again with the same name and content.
"""

import sys
import time
import zlib
from base64 import b32encode
from collections import defaultdict
from contextlib import suppress
from functools import cached_property
from hashlib import sha256
from typing import Final

import msgspec
from msgspec import Struct
from msgspec.structs import astuple

from keycluster.cluster.types import SECOND
from keycluster.node.audit.cloudtrail import FIRST_LINK, CloudTrailWriter, link, render, render_minimal
from keycluster.node.audit.frames import Damage, read_segment
from keycluster.node.audit.record import AuditRecord

DAY: Final = 86_400 * SECOND
NOBODY: Final = "000000000000"
"""The account id in the names of files whose records belong to no account, such as unauthenticated requests."""
COMPRESSION: Final = 6
BUFFER_BYTES: Final = 256 << 10
"""A file's JSON is compressed whenever this much has accumulated. A compressor takes as much memory."""
_GZIP: Final = zlib.MAX_WBITS | 16
_ARRAY_OF_6: Final = b"\x96"
_BIN_32: Final = b"\xc6"


class ChainHead(Struct, frozen=True, array_like=True):
    """The number and hash of an account's last packed record. Each process run has its own chain per account."""

    number: int = 0
    link: str = FIRST_LINK


class PackRequest(Struct, frozen=True, array_like=True):
    region: str
    node: str
    incarnation: str
    segment: int
    content: bytes
    heads: dict[str, ChainHead]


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


_Part = tuple[str, int]
"""An account, and a day counted from the epoch."""


class PackResult(Struct, frozen=True, array_like=True):
    files: tuple[PackedFile, ...]
    heads: dict[str, ChainHead]
    """The chain heads of all accounts, as input for the next segment."""
    damaged_bytes: int = 0
    minimal_records: int = 0
    """Number of records that were rendered in the minimal form."""


def pack(question: PackRequest) -> PackResult:
    """Packs a segment into one file per account and day, so that readers can select files by the date in the name."""
    writer = CloudTrailWriter(question.region, question.node, question.incarnation)
    heads, damaged, minimal = dict(question.heads), 0, 0
    builders = defaultdict[_Part, _FileBuilder](_FileBuilder)
    days = dict[str, int]()
    for part in read_segment(question.content):
        if isinstance(part, Damage):
            damaged += part.end - part.begin
            continue
        for record in part:
            account = record.account
            head = heads.get(account, ChainHead())
            if record.number <= head.number:
                continue  # A duplicate: the spool retried a write that reported an error.
            text, is_minimal = _render(record, writer, head.link)
            minimal += is_minimal
            heads[account] = ChainHead(record.number, link(text))
            if record.time:  # The time is 0 if the node didn't know it. Such a record joins the previous one's day.
                days[account] = record.time // DAY
            builders[account, days.get(account, 0)].add(text, record.time)
    files = tuple(builders.pop((account, day)).finish(question, account) for account, day in sorted(builders))
    return PackResult(files, heads, damaged, minimal)


def _render(record: AuditRecord, writer: CloudTrailWriter, previous: str) -> tuple[bytes, bool]:
    """Returns the record's JSON, and whether it is the minimal form. One record must never block its segment."""
    if not record.is_minimal:
        with suppress(Exception):
            return render(record, writer, previous), False
    return render_minimal(record, writer, previous), True


class _FileBuilder:
    """Streams records into one gzip member without a timestamp, so that the output is reproducible."""

    def __init__(self) -> None:
        self._buffer = bytearray(b'{"Records":[')
        self._compressed: list[bytes] = []
        self._hash = sha256()
        self._times: list[int] = []

    @cached_property
    def _compressor(self) -> "zlib._Compress":
        return zlib.compressobj(COMPRESSION, wbits=_GZIP)

    def add(self, text: bytes, record_time: int) -> None:
        self._buffer += b"," + text if self._times else text
        self._times.append(record_time)
        if len(self._buffer) >= BUFFER_BYTES:
            self._compress()

    def _compress(self) -> None:
        self._hash.update(self._buffer)
        self._compressed.append(self._compressor.compress(self._buffer))
        self._buffer.clear()

    def finish(self, question: PackRequest, account: str) -> PackedFile:
        self._buffer += b"]}"
        self._compress()
        return PackedFile(
            name=_name(question, account, max(self._times)),
            content=b"".join((*self._compressed, self._compressor.flush())),
            account=account or NOBODY,
            sha256=self._hash.hexdigest(),
            records=len(self._times),
            oldest=min(self._times),
            newest=max(self._times),
        )


def _name(question: PackRequest, account: str, newest: int) -> str:
    account = account or NOBODY
    moment = time.gmtime(newest // SECOND)
    mark = _mark(f"{question.node}/{question.incarnation}/{question.segment}/{account}")
    day, minute = time.strftime("%Y/%m/%d", moment), time.strftime("%Y%m%dT%H%MZ", moment)
    name = f"{account}_CloudTrail_{question.region}_{minute}_{mark}.json.gz"
    return f"AWSLogs/{account}/CloudTrail/{question.region}/{day}/{name}"


def _mark(place: str) -> str:
    """Derives the 16 letters and digits that make a file name unique."""
    return b32encode(sha256(place.encode()).digest()[:10]).decode()


def renamed(file: PackedFile, attempt: int) -> PackedFile:
    """Returns the file under the alternative name for this attempt. Deterministic; attempt 0 keeps the name."""
    if not attempt:
        return file
    start = file.name.rpartition("_")[0]
    return msgspec.structs.replace(file, name=f"{start}_{_mark(f'{file.name}/{attempt}')}.json.gz")


def encode_question(question: PackRequest) -> bytes:
    """Encodes the request as msgpack without blocking other threads.

    msgspec would hold the GIL while it copies the segment, for tens of milliseconds with freshly allocated memory.
    `join` releases it.
    """
    *before, content, heads = astuple(question)
    start = _ARRAY_OF_6 + b"".join(map(msgspec.msgpack.encode, before)) + _BIN_32 + len(content).to_bytes(4)
    return b"".join((start, content, msgspec.msgpack.encode(heads)))


def answer(question: bytes) -> bytes:
    """Runs `pack` on an encoded request; the helper process's entry point."""
    return msgspec.msgpack.encode(pack(msgspec.msgpack.decode(question, type=PackRequest)))


def main() -> int:
    sys.stdout.buffer.write(answer(sys.stdin.buffer.read()))
    return 0


if __name__ == "__main__":
    sys.exit(main())
