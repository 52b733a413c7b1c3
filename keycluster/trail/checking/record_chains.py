"""Verifies the hash chains of records. Each record has a number and its predecessor's hash
(`node/kms/audit/cloudtrail.py`).

Each incarnation of a spool writer has one chain per account, starting at number 1. A delivered file holds one
contiguous segment of one chain. So it is enough to keep the ends of each segment, however many records there are.
"""

from collections.abc import Iterable, Iterator, Sequence
from hashlib import sha256
from typing import Final, NamedTuple

import msgspec
from msgspec import Raw, Struct

from keycluster.node.kms.audit.cloudtrail import FIRST_LINK
from keycluster.trail.checking.digest_chain import time_of
from keycluster.trail.checking.digest_files import FileDamaged
from keycluster.trail.checking.report import MAY_BE_OUTSIDE, Finding


class _Link(Struct, frozen=True, gc=False):
    node: str
    incarnation: str
    number: int
    previous: str


class _Additional(Struct, frozen=True, gc=False):
    keycluster: _Link


class _Record(Struct, frozen=True, gc=False):
    additional: _Additional = msgspec.field(name="additionalEventData")


class _File(Struct, frozen=True, gc=False):
    records: list[Raw] = msgspec.field(name="Records")


class _Dated(Struct, frozen=True, gc=False):
    time: str = msgspec.field(name="eventTime")


_FILE: Final = msgspec.json.Decoder(_File)
_RECORD: Final = msgspec.json.Decoder(_Record)


class ChainSegment(NamedTuple):
    """Consecutive records of one chain within one file. Segments sort by their position in the chain."""

    incarnation: str
    first: int
    last: int
    previous: str
    """The predecessor hash that the first record states."""
    link: str
    """The hash of the last record."""
    node: str
    file: str


def pieces_in(name: str, content: bytes | Iterable[bytes]) -> tuple[list[ChainSegment], int]:
    """Returns the chain segments in a file's JSON or its parts, and its number of records. Raises `FileDamaged`.

    An intact file has one segment.
    """
    pieces: list[ChainSegment] = []
    parts, count = [content] if isinstance(content, bytes) else content, 0
    try:
        for text in (text for part in parts for text in _FILE.decode(part).records):
            count += 1
            at = _RECORD.decode(text).additional.keycluster
            link = sha256(text).hexdigest()
            before = pieces[-1] if pieces else None
            if before is not None and (at.incarnation, at.number, at.previous) == (
                before.incarnation,
                before.last + 1,
                before.link,
            ):
                pieces[-1] = before._replace(last=at.number, link=link)
            else:
                pieces.append(ChainSegment(at.incarnation, at.number, at.number, at.previous, link, at.node, name))
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        raise FileDamaged("contains something other than audit records") from None
    return pieces, count


def is_timeless(content: bytes) -> bool:
    """Whether all of a file's records come from a node that didn't know the time."""
    try:
        dated = (msgspec.json.decode(text, type=_Dated) for text in _FILE.decode(content).records)
        return all(record.time == "1970-01-01T00:00:00Z" for record in dated)
    except msgspec.DecodeError:
        return False


def breaks_in(pieces: Iterable[ChainSegment], *, is_whole: bool = True) -> Iterator[Finding]:
    """Yields the breaks in one account's chains, each at the file where it shows.

    If `is_whole` is false, older files are excluded, so a chain may start at any number. So it may after cluster
    time was set back, which can put earlier records into the period and leave later ones out. A gap between two
    files is then no damage: after an outage or fast clocks, a record can be dated long before its neighbours.
    """
    before: ChainSegment | None = None
    for piece in sorted(set(pieces)):
        if before is None or before.incarnation != piece.incarnation or (not is_whole and _is_set_back(before, piece)):
            last, link = (0, FIRST_LINK) if is_whole else (piece.first - 1, piece.previous)
            before = ChainSegment(piece.incarnation, last, last, "", link, piece.node, "")
        elif piece.last <= before.last:
            # The same file under two names, or delivered to two directories.
            if (piece.first, piece.last, piece.link) != (before.first, before.last, before.link):
                yield Finding(piece.file, f"{_records(piece.first, piece.last, piece.node)} stored in two versions")
            continue
        missing = piece.first - before.last - 1
        if missing > 0:
            problem = f"{_records(before.last + 1, piece.first - 1, piece.node)} missing"
            if piece.previous == before.link:
                yield Finding(piece.file, f"{problem}, because the node's spool was damaged before delivery")
            elif is_whole or piece.file == before.file:
                yield Finding(piece.file, problem)
            else:
                yield Finding(piece.file, problem + MAY_BE_OUTSIDE, is_damage=False, is_gap=True)
        elif piece.previous != before.link:
            yield Finding(piece.file, f"record {piece.first} of {piece.node} doesn't have the previous record's hash")
        before = piece


def extended(pieces: Sequence[ChainSegment], others: Iterable[ChainSegment]) -> Iterator[ChainSegment]:
    """Yields each piece, extended by the `others` that continue its hash chain where none of `pieces` does."""
    starts = {(piece.incarnation, piece.first) for piece in pieces}
    successors = {
        (other.incarnation, other.first, other.previous): other
        for other in others
        if (other.incarnation, other.first) not in starts
    }
    for piece in pieces:
        end = piece
        while successor := successors.get((end.incarnation, end.last + 1, end.link)):
            end = successor
        yield piece._replace(last=end.last, link=end.link)


def _is_set_back(before: ChainSegment, piece: ChainSegment) -> bool:
    earlier, later = time_of(before.file), time_of(piece.file)
    return piece.first > before.last + 1 and earlier is not None and later is not None and earlier > later


def _records(first: int, last: int, node: str) -> str:
    return f"record {first} of {node} is" if first == last else f"records {first} to {last} of {node} are"
