"""Scans a write-ahead log before SQLite opens it, to tell a torn tail from damage.

SQLite replays a WAL up to the first frame that doesn't verify and silently drops the rest. That is right for a torn
tail, where a crash kept frames of the last commit from the disk. But one byte flipped in the middle makes it drop
committed, synced rows just as silently. With synchronous=FULL a commit begins only after the previous one was synced,
so only the last commit can be torn. A bad frame that is followed by frames of a later commit with the current salt is
therefore damage.

Format (https://sqlite.org/fileformat2.html, "The Write-Ahead Log"), all numbers big-endian:

    header = magic 4 ‖ version 4 ‖ page size 4 ‖ checkpoint sequence 4 ‖ salt 8 ‖ checksum 8 over the first 24 bytes
    frame  = page number 4 ‖ commit size 4 ‖ salt 8 ‖ checksum 8 ‖ page

The commit size is the database's size in pages in the last frame of a commit, and 0 in all others.
The checksum is cumulative: it continues from the previous frame over the first 8 bytes of the frame's header and its
page. So a frame after a bad one can still be checked, from the *stored* checksum of its predecessor. The checksum
doesn't cover the frames' salts.

Assumptions:

- The header is synced before the first frame is written (SQLite's `syncHeader`).
- A sector of 512 bytes reaches the disk whole or not at all.
- A store's WAL is emptied when the store is opened, so remains of a torn commit never follow newer frames.

Damage inside the very last commit can't be told from a torn tail. The node then comes back with less than it had
acknowledged, which its peers detect (security.md, 5).
"""

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from struct import Struct

from keycluster.cluster.environment import Disk
from keycluster.cluster.store.errors import StoreDamaged

HEADER_BYTES = 32
FRAME_HEAD_BYTES = 24
SECTOR_BYTES = 512
_MAGIC_LITTLE, _MAGIC_BIG = 0x377F0682, 0x377F0683
_VERSION = 3_007_000
_HEADER = Struct(">IIII8s8s")
_FRAME = Struct(">II8s8s")
_PAIR = Struct(">II")
_MASK = 0xFFFF_FFFF
_READ_BYTES = 1 << 20

Checksum = tuple[int, int]


@dataclass(frozen=True, slots=True)
class WalScan:
    """The result of scanning a WAL: SQLite will replay `commits` whole commits in `frames` frames.

    `torn` says whether frames of an incomplete commit follow, which SQLite will drop.
    """

    frames: int = 0
    commits: int = 0
    torn: bool = False


@dataclass(frozen=True, slots=True)
class _Frame:
    offset: int
    page_number: int
    commit_pages: int
    salt: bytes
    stored: Checksum
    head: bytes
    page: bytes


def scan_wal(disk: Disk, path: Path) -> WalScan:
    """Checks the WAL at `path`, if there is one. Raises `StoreDamaged` if SQLite would drop more than a torn tail."""
    size = disk.size(path)
    if size < HEADER_BYTES + FRAME_HEAD_BYTES:
        # There is no frame, so nothing was committed. A torn header is harmless here, and isn't checked.
        return WalScan()
    header = disk.read_at(path, 0, HEADER_BYTES)
    magic, version, page_bytes, _sequence, salt, stored = _HEADER.unpack(header)
    big = magic == _MAGIC_BIG
    if magic not in (_MAGIC_LITTLE, _MAGIC_BIG) or version != _VERSION:
        raise StoreDamaged(path, "it has no valid write-ahead log header")
    running = _PAIR.unpack(stored)
    if _checksum((0, 0), header[:24], big=big) != running:
        raise StoreDamaged(path, "its header's checksum doesn't match")
    frames = _frames(disk, path, size=size, page_bytes=page_bytes)
    return _scan_frames(path, frames, salt=salt, running=running, big=big)


def _scan_frames(path: Path, frames: Iterator[_Frame], *, salt: bytes, running: Checksum, big: bool) -> WalScan:
    count = commits = committed = 0
    for frame in frames:
        valid = _frame_checksum(running, frame, big=big) == frame.stored
        if valid and frame.salt != salt:
            raise StoreDamaged(path, f"the salt of frame {count + 1} was changed")
        if not valid:
            torn = _tail_is_torn(path, frame, frames, salt=salt, running=running, big=big)
            return WalScan(committed, commits, torn=torn or count > committed)
        running = frame.stored
        count += 1
        if frame.commit_pages:
            committed = count
            commits += 1
    return WalScan(committed, commits, torn=count > committed)


def _tail_is_torn(
    path: Path, bad: _Frame, rest: Iterator[_Frame], *, salt: bytes, running: Checksum, big: bool
) -> bool:
    """Whether the frames from `bad` on are a torn commit, and not just left over from before the WAL was restarted.

    Raises `StoreDamaged` if a later commit follows `bad`.
    """
    number = (bad.offset - HEADER_BYTES) // (FRAME_HEAD_BYTES + len(bad.page)) + 1
    torn = bad.salt == salt
    commit_ended = torn and _ends_commit(bad, running, big=big)
    before = bad
    for frame in rest:
        if frame.salt != salt:
            before = frame
            continue
        torn = True
        if commit_ended:
            raise StoreDamaged(path, f"frame {number} doesn't verify, yet later commits follow it")
        valid = _frame_checksum(before.stored, frame, big=big) == frame.stored
        commit_ended = valid and frame.commit_pages != 0
        before = frame
    return torn


def _ends_commit(bad: _Frame, running: Checksum, *, big: bool) -> bool:
    """Whether a frame that doesn't verify was the last one of its commit.

    The frame's first eight bytes (page number and commit size) are reconstructed by running the checksum backwards from
    its stored value over the page. That works if page and checksum are undamaged, which a matching page number
    confirms. Otherwise the eight bytes are taken as they stand. The exception is a sector boundary between them and the
    salt: they may then be left over from an older frame.
    """
    s0, s1 = _checksum_undone(bad.stored, bad.page, big=big)
    head = _TWO[big].pack((s0 - running[0] - running[1]) & _MASK, (s1 - running[1] - s0) & _MASK)
    page_number, commit_pages = _PAIR.unpack(head)
    if bad.page_number == page_number:
        return bool(commit_pages)
    return bad.commit_pages != 0 and (bad.offset + 8) % SECTOR_BYTES != 0


def _frames(disk: Disk, path: Path, *, size: int, page_bytes: int) -> Iterator[_Frame]:
    """All complete frames of the file, in order."""
    frame_bytes = FRAME_HEAD_BYTES + page_bytes
    at_once = max(1, _READ_BYTES // frame_bytes)
    offset = HEADER_BYTES
    while offset + frame_bytes <= size:
        block = disk.read_at(path, offset, at_once * frame_bytes)
        whole = len(block) // frame_bytes
        for start in range(0, whole * frame_bytes, frame_bytes):
            head = block[start : start + FRAME_HEAD_BYTES]
            number, commit_pages, salt, stored = _FRAME.unpack(head)
            page = block[start + FRAME_HEAD_BYTES : start + frame_bytes]
            yield _Frame(offset + start, number, commit_pages, salt, _PAIR.unpack(stored), head[:8], page)
        if not whole:
            return
        offset += whole * frame_bytes


def _frame_checksum(running: Checksum, frame: _Frame, *, big: bool) -> Checksum:
    return _checksum(_checksum(running, frame.head, big=big), frame.page, big=big)


_EIGHT = {False: Struct("<8I"), True: Struct(">8I")}
_TWO = {False: Struct("<2I"), True: Struct(">2I")}


def _checksum(running: Checksum, content: bytes, *, big: bool) -> Checksum:
    """SQLite's checksum over pairs of 32-bit words.

    The loop takes four pairs at a time: masking once for all of them is a quarter faster in Python.
    """
    s0, s1 = running
    whole = len(content) - len(content) % 32
    for a, b, c, d, e, f, g, h in _EIGHT[big].iter_unpack(content[:whole]):
        s0 += a + s1
        s1 += b + s0
        s0 += c + s1
        s1 += d + s0
        s0 += e + s1
        s1 += f + s0
        s0 = (s0 + g + s1) & _MASK
        s1 = (s1 + h + s0) & _MASK
    for a, b in _TWO[big].iter_unpack(content[whole:]):
        s0 = (s0 + a + s1) & _MASK
        s1 = (s1 + b + s0) & _MASK
    return s0, s1


def _checksum_undone(running: Checksum, content: bytes, *, big: bool) -> Checksum:
    """The checksum before `content`, computed backwards from the one after it."""
    s0, s1 = running
    for a, b in reversed(list(_TWO[big].iter_unpack(content))):
        s1 = (s1 - b - s0) & _MASK
        s0 = (s0 - a - s1) & _MASK
    return s0, s1
