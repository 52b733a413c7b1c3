"""Turns segments of the spool into the files that are delivered: one for each account, named as CloudTrail names them.

Rendering and compressing cost far more than making records. So a node has this done by a process of its own:

    python -m keycluster.node.audit.packing        question on stdin, answer on stdout, both msgpack

The same segment always gives the same files. If a node dies between delivering a file and forgetting its segment, the
file is delivered again under its name, with the same content.
"""

import gzip
import sys
import time
from base64 import b32encode
from collections import defaultdict
from contextlib import suppress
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
"""The account in names of files with requests of nobody known."""
COMPRESSION: Final = 6
_ARRAY_OF_6: Final = b"\x96"
_BIN_32: Final = b"\xc6"


class ChainHead(Struct, frozen=True, array_like=True):
    """The last record of an account that was packed, of one incarnation."""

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
    """A file of the trail, and what a digest says of it."""

    name: str
    """Relative to the trail's root, with `/`."""
    content: bytes
    """Compressed."""
    account: str
    """As in `name`: `NOBODY` for requests of nobody known."""
    sha256: str
    """Of the uncompressed file, in hex."""
    records: int
    oldest: int
    newest: int
    """Cluster times of its records, in nanoseconds."""


_Part = tuple[str, int]
"""An account and a day since 1970."""


class PackResult(Struct, frozen=True, array_like=True):
    files: tuple[PackedFile, ...]
    heads: dict[str, ChainHead]
    """Of all accounts, as the next segment needs them."""
    damaged_bytes: int = 0
    minimal_records: int = 0
    """Records that are delivered in the minimal form."""


def pack(question: PackRequest) -> PackResult:
    """The files of one segment: one for each account and day, so that readers find records by the days in names."""
    writer = CloudTrailWriter(question.region, question.node, question.incarnation)
    heads, damaged, minimal = dict(question.heads), 0, 0
    texts, times = defaultdict[_Part, list[bytes]](list), defaultdict[_Part, list[int]](list)
    days = dict[str, int]()
    for part in read_segment(question.content):
        if isinstance(part, Damage):
            damaged += part.end - part.begin
            continue
        for record in part:
            account = record.account
            head = heads.get(account, ChainHead())
            if record.number <= head.number:
                continue  # Written again, because the spool's first attempt seemed to fail.
            text, is_minimal = _render(record, writer, head.link)
            minimal += is_minimal
            heads[account] = ChainHead(record.number, link(text))
            if record.time:  # A node that doesn't know the time records none. Such a record goes with the one before.
                days[account] = record.time // DAY
            day = days.get(account, 0)
            texts[account, day].append(text)
            times[account, day].append(record.time)
    files = tuple(_file(question, account, texts[account, day], times[account, day]) for account, day in sorted(texts))
    return PackResult(files, heads, damaged, minimal)


def _render(record: AuditRecord, writer: CloudTrailWriter, previous: str) -> tuple[bytes, bool]:
    """Returns the record's text, and whether it is the minimal form. One record must never hold up its segment."""
    if not record.is_minimal:
        with suppress(Exception):
            return render(record, writer, previous), False
    return render_minimal(record, writer, previous), True


def _file(question: PackRequest, account: str, texts: list[bytes], times: list[int]) -> PackedFile:
    """One gzip member without a time, so that it is the same each time."""
    content = b'{"Records":[' + b",".join(texts) + b"]}"
    oldest, newest = min(times), max(times)
    return PackedFile(
        name=_name(question, account, newest),
        content=gzip.compress(content, COMPRESSION, mtime=0),
        account=account or NOBODY,
        sha256=sha256(content).hexdigest(),
        records=len(texts),
        oldest=oldest,
        newest=newest,
    )


def _name(question: PackRequest, account: str, newest: int) -> str:
    account = account or NOBODY
    moment = time.gmtime(newest // SECOND)
    mark = _mark(f"{question.node}/{question.incarnation}/{question.segment}/{account}")
    day, minute = time.strftime("%Y/%m/%d", moment), time.strftime("%Y%m%dT%H%MZ", moment)
    name = f"{account}_CloudTrail_{question.region}_{minute}_{mark}.json.gz"
    return f"AWSLogs/{account}/CloudTrail/{question.region}/{day}/{name}"


def _mark(place: str) -> str:
    """Sixteen letters and digits."""
    return b32encode(sha256(place.encode()).digest()[:10]).decode()


def renamed(file: PackedFile, attempt: int) -> PackedFile:
    """The file under its next name, if others have those before. The same attempt always gives the same one."""
    if not attempt:
        return file
    start = file.name.rpartition("_")[0]
    return msgspec.structs.replace(file, name=f"{start}_{_mark(f'{file.name}/{attempt}')}.json.gz")


def encode_question(question: PackRequest) -> bytes:
    """Its msgpack, made in a way that lets other threads run.

    msgspec would keep the interpreter while it copies the segment, for tens of milliseconds if the memory is new.
    `join` doesn't.
    """
    *before, content, heads = astuple(question)
    start = _ARRAY_OF_6 + b"".join(map(msgspec.msgpack.encode, before)) + _BIN_32 + len(content).to_bytes(4)
    return b"".join((start, content, msgspec.msgpack.encode(heads)))


def answer(question: bytes) -> bytes:
    """`pack`, for another process."""
    return msgspec.msgpack.encode(pack(msgspec.msgpack.decode(question, type=PackRequest)))


def main() -> int:
    sys.stdout.buffer.write(answer(sys.stdin.buffer.read()))
    return 0


if __name__ == "__main__":
    sys.exit(main())
