"""Authentication of rows, log entries and snapshots (security.md, 5).

There are three constructions, all based on HMAC-SHA-256:

- *Records*: every stored record begins with `format ‖ generation ‖ MAC`. The MAC covers the record's use, its table and
  key, and its value. So a row can't be altered, nor moved to another table or key.
- *The chain*: each log entry's MAC covers the one before it. So entries can't be altered, reordered or dropped from the
  middle. The last link is stored in the log's meta record, so none can be dropped from the end either.
- *The set hash*: the sum mod 2^256 of one keyed term per row. Writing a row updates it at the cost of that row alone.
  It does not depend on the order of writes, and is equal on replicas with equal rows. It detects a row that was rolled
  back to an older value together with the MAC that was valid then. Neither terms nor sum are ever stored in plaintext:
  an attacker who sees enough of either can find other rows with the same sum by linear algebra. The sum is stored
  encrypted and bound to its index. Peers compare HMAC(sum, index).

The sum is sealed with AES-256-GCM-SIV (RFC 8452), with its index as the nonce. All replicas hold the same key and seal
the same sum at the same index, so their ciphertexts agree. A region restored from a backup may reach the same index
with another sum, and so repeat a nonce: GCM-SIV tolerates that, plain GCM does not.

Each node migrates its stores to a new domain key generation at its own pace. During the migration, a row's MAC and its
term use the generation that its record names, so the sum still covers every row.
"""

import hmac
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import IntEnum
from struct import Struct

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCMSIV
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.hmac import HMAC

from keycluster.cluster.invariant import require
from keycluster.cluster.types import FIRST_GENERATION, LogIndex, Term

FORMAT = 1
KEY_BYTES = 32
MAC_BYTES = 32
SET_MODULUS_MASK = (1 << 256) - 1

_PREFIX = Struct(">BI")  # format, generation
_ROW = Struct(">BIII")  # use, generation, table, bytes of the key
_ROW_AFTER_USE = Struct(">III")
_USE = Struct(">BI")  # use, generation
_INDEX = Struct(">BIQ")  # use, generation, index
_ENTRY = Struct(">BIQQB")  # use, generation, index, term, kind

RECORD_HEAD_BYTES = _PREFIX.size + MAC_BYTES
_NOT_IN_USE = "its format or key generation is not the one in use"


class MacPurpose(IntEnum):
    """Domain separation: the first input byte of each MAC, so that a MAC for one use is never valid for another."""

    ROW = 1
    STATE_META = 2
    SNAPSHOT = 3
    SET_TERM = 4
    SET_DIGEST = 5
    LOG_META = 6
    LOG_START = 7
    LOG_ENTRY = 8
    SET_SUM = 9


class NotAuthentic(Exception):
    """A MAC, seal or format failed verification. The stores convert this into an error that names the file."""


@dataclass(frozen=True, slots=True)
class StateKeys:
    """The 32-byte purpose keys of one domain key generation that authenticate the stores. `repr` omits them."""

    generation: int
    row_mac: bytes = field(repr=False)
    set_hash: bytes = field(repr=False)
    sum_seal: bytes = field(repr=False)
    log_mac: bytes = field(repr=False)
    of_generation: Callable[[int], StateKeys | None] = field(default=lambda _number: None, repr=False, compare=False)
    """Looks up the keys of another generation. Returns None if the node doesn't hold it."""

    def other(self, generation: int) -> StateKeys:
        """Returns the keys of `generation`. Raises `NotAuthentic` if the node doesn't hold it."""
        keys = self if generation == self.generation else self.of_generation(generation)
        if keys is None:
            raise NotAuthentic(_NOT_IN_USE)
        return keys

    def __post_init__(self) -> None:
        sizes = {len(self.row_mac), len(self.set_hash), len(self.sum_seal), len(self.log_mac)}
        require(sizes == {KEY_BYTES}, f"state keys must have {KEY_BYTES} bytes each, not {sorted(sizes)}")


class _Mac:
    """HMAC-SHA-256 under one key, safe to use from several threads.

    Each MAC starts from a copy of the keyed state: that takes half the time of keying a new one.
    """

    __slots__ = ("_keyed",)

    def __init__(self, key: bytes) -> None:
        self._keyed = HMAC(key, SHA256())

    def __call__(self, content: bytes) -> bytes:
        state = self._keyed.copy()
        state.update(content)
        return state.finalize()

    def begun(self, use: MacPurpose) -> HMAC:
        state = self._keyed.copy()
        state.update(bytes((use,)))
        return state


class StateAuthentication:
    """Seals and opens the state store's records under one domain key generation. Thread-safe."""

    def __init__(self, keys: StateKeys) -> None:
        self.generation = keys.generation
        self._prefix = _PREFIX.pack(FORMAT, keys.generation)
        self._row_mac = _Mac(keys.row_mac)
        self._set_hash = _Mac(keys.set_hash)
        self._row_begun = self._row_mac.begun(MacPurpose.ROW)
        self._term_begun = self._set_hash.begun(MacPurpose.SET_TERM)
        self._seal = AESGCMSIV(keys.sum_seal)
        self.keys = keys
        self._others: dict[int, StateAuthentication] = {}

    def under(self, generation: int) -> StateAuthentication:
        """Returns the authenticator for `generation`. Raises `NotAuthentic` if the node doesn't hold it now."""
        if generation == self.generation:
            return self
        keys = self.keys.other(generation)
        if generation not in self._others:
            self._others[generation] = StateAuthentication(keys)
        return self._others[generation]

    def of(self, record: bytes) -> StateAuthentication:
        """Returns the authenticator for the generation that `record` names."""
        return self if record[: _PREFIX.size] == self._prefix else self.under(generation_named(record))

    def seal_row(self, table: int, key: bytes, value: bytes) -> bytes:
        """The record stored for a row: prefix ‖ MAC(table, key, value) ‖ value."""
        head = _ROW.pack(MacPurpose.ROW, self.generation, table, len(key))
        return self._prefix + self._row_mac(head + key + value) + value

    def open_row(self, table: int, key: bytes, record: bytes) -> bytes:
        """Verifies a row's record and returns its value. Raises `NotAuthentic`."""
        value = _record_value(record, self._prefix)
        head = _ROW.pack(MacPurpose.ROW, self.generation, table, len(key))
        if not hmac.compare_digest(self._row_mac(head + key + value), record[5:RECORD_HEAD_BYTES]):
            raise NotAuthentic("its MAC doesn't match")
        return value

    def set_term(self, table: int, key: bytes, value: bytes) -> int:
        """The row's term in the set hash. It must stay secret: see the module's docstring."""
        head = _ROW.pack(MacPurpose.SET_TERM, self.generation, table, len(key))
        return int.from_bytes(self._set_hash(head + key + value), "big")

    def verified_term(self, table: int, key: bytes, record: bytes) -> int:
        """Combines `open_row` and `set_term` in four fifths of their time. Start-up calls this for every row."""
        covered = _ROW_AFTER_USE.pack(self.generation, table, len(key)) + key + _record_value(record, self._prefix)
        mac, term = self._row_begun.copy(), self._term_begun.copy()
        mac.update(covered)
        if not hmac.compare_digest(mac.finalize(), record[5:RECORD_HEAD_BYTES]):
            raise NotAuthentic("its MAC doesn't match")
        term.update(covered)
        return int.from_bytes(term.finalize(), "big")

    def set_digest(self, total: int, index: LogIndex) -> bytes:
        """Returns the digest that peers compare. At one index and generation, digests are equal iff the sums are."""
        named = b"" if self.generation == FIRST_GENERATION else self.generation.to_bytes(4, "big")
        return named + self._set_hash(
            _INDEX.pack(MacPurpose.SET_DIGEST, self.generation, index) + total.to_bytes(32, "big")
        )

    def seal_sum(self, total: int, index: LogIndex) -> bytes:
        bound = _INDEX.pack(MacPurpose.SET_SUM, self.generation, index)
        return self._seal.encrypt(index.to_bytes(12, "big"), total.to_bytes(32, "big"), bound)

    def open_sum(self, sealed: bytes, index: LogIndex) -> int:
        """Decrypts the set hash's sum. Raises `NotAuthentic` if the index or key is wrong or the bytes were altered."""
        bound = _INDEX.pack(MacPurpose.SET_SUM, self.generation, index)
        try:
            return int.from_bytes(self._seal.decrypt(index.to_bytes(12, "big"), sealed, bound), "big")
        except InvalidTag:
            raise NotAuthentic("the checksum of its rows can't be decrypted for its index") from None

    def seal_meta(self, body: bytes) -> bytes:
        return self._prefix + self._row_mac(_USE.pack(MacPurpose.STATE_META, self.generation) + body) + body

    def open_meta(self, record: bytes) -> bytes:
        body = _record_value(record, self._prefix)
        expected = self._row_mac(_USE.pack(MacPurpose.STATE_META, self.generation) + body)
        if not hmac.compare_digest(expected, record[5:RECORD_HEAD_BYTES]):
            raise NotAuthentic("its MAC doesn't match")
        return body

    def snapshot_mac(self) -> hmac.HMAC:
        """Returns an incremental MAC for a snapshot file. Feed it the whole database file, then the trailer's body.

        This uses the standard library's HMAC, which releases the GIL for long inputs.
        """
        return hmac.new(self.keys.row_mac, _USE.pack(MacPurpose.SNAPSHOT, self.generation), "sha256")


class LogAuthentication:
    """Computes the links of the log's chain; seals and opens the log's meta record."""

    def __init__(self, keys: StateKeys) -> None:
        self.generation = keys.generation
        self._prefix = _PREFIX.pack(FORMAT, keys.generation)
        self._mac = _Mac(keys.log_mac)

    def chain_start(self, index: LogIndex, term: Term) -> bytes:
        """The link before the first entry of a log that begins after (index, term)."""
        return self._mac(_ENTRY.pack(MacPurpose.LOG_START, self.generation, index, term, 0))

    def chain_next(self, previous: bytes, *, index: LogIndex, term: Term, kind: int, payload: bytes) -> bytes:
        """The link of an entry. `previous` has a fixed length, so no byte can be shifted between it and `payload`."""
        return self._mac(_ENTRY.pack(MacPurpose.LOG_ENTRY, self.generation, index, term, kind) + previous + payload)

    def seal_meta(self, body: bytes) -> bytes:
        return self._prefix + self._mac(_USE.pack(MacPurpose.LOG_META, self.generation) + body) + body

    def open_meta(self, record: bytes) -> bytes:
        body = _record_value(record, self._prefix)
        expected = self._mac(_USE.pack(MacPurpose.LOG_META, self.generation) + body)
        if not hmac.compare_digest(expected, record[5:RECORD_HEAD_BYTES]):
            raise NotAuthentic("its MAC doesn't match")
        return body


def generation_named(record: bytes) -> int:
    """Returns the generation in a record's prefix, unverified. Raises `NotAuthentic` if the record is too short."""
    if len(record) < RECORD_HEAD_BYTES:
        raise NotAuthentic(_NOT_IN_USE)
    return int(_PREFIX.unpack_from(record)[1])


def _record_value(record: bytes, prefix: bytes) -> bytes:
    if len(record) < RECORD_HEAD_BYTES or record[: len(prefix)] != prefix:
        raise NotAuthentic(_NOT_IN_USE)
    return record[RECORD_HEAD_BYTES:]
