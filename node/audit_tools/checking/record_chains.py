"""The chains that records form: each has its number and the hash of the record before (`node/audit/cloudtrail.py`).

Every life of a node's spool writer has a chain for each account, which begins at number 1. A delivered file has one
piece of one chain. So it is enough to keep the ends of each piece, however many records there are.
"""

from collections.abc import Iterable, Iterator
from hashlib import sha256
from typing import Final, NamedTuple

import msgspec
from msgspec import Raw, Struct

from keycluster.node.audit.cloudtrail import FIRST_LINK
from keycluster.node.audit_tools.checking.digest_files import FileDamaged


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
    """Records of one chain that follow each other in one file. Pieces sort by their place in the chain."""

    incarnation: str
    first: int
    last: int
    previous: str
    """The hash of the record before the first one, as that says."""
    link: str
    """The hash of the last one."""
    node: str
    file: str


def pieces_in(name: str, content: bytes) -> tuple[list[ChainSegment], int]:
    """The pieces in an unpacked file, and the number of its records. Raises `FileDamaged`.

    A file that was delivered whole has one piece.
    """
    pieces: list[ChainSegment] = []
    try:
        records = _FILE.decode(content).records
        for text in records:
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
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        raise FileDamaged("has something else than records") from None
    return pieces, len(records)


def is_timeless(content: bytes) -> bool:
    """Whether all records of a readable file were made by a node that didn't know the time."""
    try:
        dated = (msgspec.json.decode(text, type=_Dated) for text in _FILE.decode(content).records)
        return all(record.time == "1970-01-01T00:00:00Z" for record in dated)
    except msgspec.DecodeError:
        return False


def breaks_in(pieces: Iterable[ChainSegment], *, is_whole: bool = True) -> Iterator[tuple[str, str]]:
    """What is wrong in one account's chains: the file at whose beginning it shows, and a text.

    Without `is_whole` older files are left out, so a chain may begin at any number.
    """
    before: ChainSegment | None = None
    for piece in sorted(set(pieces)):
        if before is None or before.incarnation != piece.incarnation:
            last, link = (0, FIRST_LINK) if is_whole else (piece.first - 1, piece.previous)
            before = ChainSegment(piece.incarnation, last, last, "", link, piece.node, "")
        elif piece.last <= before.last:
            # The same file under two names, or delivered to two folders.
            if (piece.first, piece.last, piece.link) != (before.first, before.last, before.link):
                yield piece.file, f"{_records(piece.first, piece.last, piece.node)} there twice, and differ"
            continue
        missing = piece.first - before.last - 1
        if missing > 0:
            lost = ", lost before they were delivered" if piece.previous == before.link else ""
            yield piece.file, f"{_records(before.last + 1, piece.first - 1, piece.node)} missing{lost}"
        elif piece.previous != before.link:
            yield piece.file, f"record {piece.first} of {piece.node} doesn't follow on the one before it"
        before = piece


def _records(first: int, last: int, node: str) -> str:
    return f"record {first} of {node} is" if first == last else f"records {first} to {last} of {node} are"
