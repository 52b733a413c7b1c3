"""The ordered records of a run. They are always hashed, but kept only if they will be read.

The hash shows whether two runs were identical. To draw a timeline (`timeline/`), a run is repeated with `keep`, which
changes nothing else.
"""

import hashlib
from dataclasses import dataclass
from typing import Final

import msgspec

Detail = int | str | bytes | float | bool | None

BATCH: Final = 2_048  # Records are hashed in batches, because the call overhead exceeds the cost of one record.


def _header_bytes(count: int) -> int:
    """Returns the header size of a msgpack array with fewer than 65,536 elements: fixarray or array 16."""
    return 1 if count < 16 else 3


class EventKind:
    """Kinds of record that a timeline draws specially. Other kinds appear as text in their lane."""

    LEADS: Final = "leads"  # The node became leader. Detail: term.
    FOLLOWS: Final = "follows"  # The node stopped being leader.
    SERVES: Final = "serves"  # The node's lease began. No detail.
    SERVES_NOT: Final = "serves-not"
    STARTS: Final = "starts"
    CRASHES: Final = "crashes"
    STOPS: Final = "stops"  # The node stopped gracefully or exited by itself. Detail: the reason.
    PAUSES: Final = "pauses"
    RESUMES: Final = "resumes"
    CUT: Final = "cut"  # Lane "network". Detail: a description of the links.
    HEALED: Final = "healed"
    FAULT: Final = "fault"  # Lane "nemesis". Detail: kind, victim, duration.
    CALL: Final = "call"  # A client's lane. Detail: call number, operation, key.
    RETURNS: Final = "returns"  # Detail: call number, outcome, node.
    APPLIES: Final = "applies"  # Detail: index.
    SETTLED: Final = "settled"  # Detail: index.
    OFFENCE: Final = "offence"  # A finding. Detail: checker, message, and the numbers of the calls involved.


@dataclass(frozen=True, slots=True)
class Record:
    at_ns: int
    lane: str
    what: str
    detail: tuple[Detail, ...]


class Trace:
    def __init__(self, *, keep: bool = False) -> None:
        self.count = 0
        self._keeps = keep
        self._kept: list[Record] = []
        self._batch: list[tuple[int, str, str, tuple[Detail, ...]]] = []
        self._hash = hashlib.sha256()
        self._encode = msgspec.msgpack.Encoder().encode

    def note(self, at_ns: int, lane: str, what: str, *detail: Detail) -> None:
        """Appends a record. `at_ns` is simulated time, and `lane` is a node, a client, "network" or "nemesis"."""
        self._batch.append((at_ns, lane, what, detail))
        if len(self._batch) >= BATCH:
            self._flush()

    def _flush(self) -> None:
        self.count += len(self._batch)
        encoded = self._encode(self._batch)
        # Omit the array header, so that the hash doesn't depend on batch boundaries.
        self._hash.update(encoded[_header_bytes(len(self._batch)) :])
        if self._keeps:
            self._kept += [Record(*record) for record in self._batch]
        self._batch.clear()

    def sha256(self) -> str:
        """The hash of all records so far, in hexadecimal."""
        self._flush()
        return self._hash.copy().hexdigest()

    def records(self) -> list[Record]:
        """Returns all records if `keep` was set, and otherwise an empty list."""
        self._flush()
        return self._kept
