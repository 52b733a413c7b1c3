"""Chooses damage for a SQLite file (https://sqlite.org/fileformat2.html).

Most bits of a file are in values or unused, so a uniform choice would rarely hide a row or break a pointer. Each
function here aims at one part of the format, and returns the masks to XOR, by offset.
"""

import random
import re
from collections.abc import Callable
from typing import Final

from keycluster.cluster.store.database import PAGE_BYTES

Damage = dict[int, int]

CELL_COUNT: Final = slice(3, 5)
"""The place of the number of rows in a B-tree page's header."""
_INDEX_LEAF: Final = 0x0A
_HEADER_BYTES: Final = 12
_FIRST_TRUNK: Final = 32  # The offset of the number of the free list's first page.


def any_bit(content: bytes, rng: random.Random, _key: bytes) -> Damage:
    return _flip(rng.randrange(len(content)), rng)


def zeroed_page(content: bytes, rng: random.Random, _key: bytes) -> Damage:
    page = rng.randrange(0, len(content), PAGE_BYTES)
    return {offset: content[offset] for offset in range(page, page + PAGE_BYTES) if content[offset]}


def bit_in_page_header(content: bytes, rng: random.Random, _key: bytes) -> Damage:
    """Flips a bit in a page's header, or in the first pointers to its rows."""
    return _flip(rng.randrange(0, len(content), PAGE_BYTES) + rng.randrange(2 * _HEADER_BYTES), rng)


def bit_in_key(content: bytes, rng: random.Random, key: bytes) -> Damage:
    """Flips a bit in a row's key that begins with `key`."""
    offsets = _find(content, key)
    return _flip(rng.choice(offsets) + rng.randrange(len(key)), rng) if offsets else {}


def lower_cell_count(content: bytes, rng: random.Random, key: bytes) -> Damage:
    """Hides the last rows of a leaf page that contains `key`. The others remain authentic and in order."""
    pages = [offset - offset % PAGE_BYTES for offset in _find(content, key)]
    offsets = [page + CELL_COUNT.stop - 1 for page in pages if content[page] == _INDEX_LEAF]
    bits = [(at, 1 << bit) for at in offsets for bit in range(8) if 0 < content[at] & 1 << bit < content[at]]
    return dict([rng.choice(bits)]) if bits else {}


def bit_in_free_list(content: bytes, rng: random.Random, _key: bytes) -> Damage:
    """Flips a bit in the number of a free page. No row changes until SQLite reuses that page."""
    trunk = (_number(content, _FIRST_TRUNK) - 1) * PAGE_BYTES
    entries = _number(content, trunk + 4) if trunk > 0 else 0
    return {trunk + 8 + 4 * rng.randrange(entries) + 3: 1 << rng.randrange(4)} if entries else {}


KINDS: Final[tuple[Callable[[bytes, random.Random, bytes], Damage], ...]] = (
    any_bit,
    zeroed_page,
    bit_in_page_header,
    bit_in_key,
    lower_cell_count,
    bit_in_free_list,
)


def changes_only_cell_count(damage: Damage) -> bool:
    """Whether this is the damage that no read can detect (`cluster/store/rows.py`)."""
    return all(CELL_COUNT.start <= offset % PAGE_BYTES < CELL_COUNT.stop for offset in damage)


def _flip(offset: int, rng: random.Random) -> Damage:
    return {offset: 1 << rng.randrange(8)}


def _find(content: bytes, key: bytes) -> list[int]:
    return [found.start() for found in re.finditer(re.escape(key), content)]


def _number(content: bytes, offset: int) -> int:
    return int.from_bytes(content[offset : offset + 4])
