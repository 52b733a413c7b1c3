"""The region's history: a summary of the commands of each Raft term, which outlives the log's compaction.

Members compare these to detect a rollback (`cluster/consensus/history.py`).
"""

from collections.abc import Iterator
from typing import Final

from keycluster.cluster.schema.records import Record, StateReader, Table, decode_record, load
from keycluster.cluster.types import ClusterTime, LogIndex, Term

_TERM_MAX: Final = 2**64 - 1


class TermRecord(Record, frozen=True):
    term: Term
    first_hash: bytes
    """A hash of the term's first command. A rolled-back region uses its lost terms again, for other commands."""
    last_index: LogIndex
    """The index of the term's last applied command."""
    time: ClusterTime
    """The cluster time just before that command."""


def term_row(term: Term) -> bytes:
    """The newest term sorts first."""
    return (_TERM_MAX - term).to_bytes(8, "big")


def load_term(state: StateReader, term: Term) -> TermRecord | None:
    return load(state, Table.TERMS, term_row(term), TermRecord)


def load_terms(state: StateReader, *, limit: int) -> Iterator[TermRecord]:
    """Yields the newest term first."""
    return (decode_record(row, TermRecord) for _, row in state.scan(Table.TERMS, limit=limit))


def load_newest_term(state: StateReader) -> TermRecord | None:
    return next(load_terms(state, limit=1), None)
