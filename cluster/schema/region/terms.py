"""The region's history: a summary of the commands of each Raft term, which outlives the log's compaction.

Members compare these to detect a rollback (`cluster/consensus/history.py`).
"""

from typing import Final

from keycluster.cluster.schema.records import Record, StateReader, Table, decode_record, load
from keycluster.cluster.types import LogIndex, Term

_TERM_MAX: Final = 2**64 - 1


class TermRecord(Record, frozen=True):
    term: Term
    first_hash: bytes
    """A hash of the term's first command. A rolled-back region uses its lost terms again, for other commands."""
    last_index: LogIndex
    """The index of the term's last applied command."""


def term_row(term: Term) -> bytes:
    """The newest term sorts first."""
    return (_TERM_MAX - term).to_bytes(8, "big")


def load_term(state: StateReader, term: Term) -> TermRecord | None:
    return load(state, Table.TERMS, term_row(term), TermRecord)


def load_newest_term(state: StateReader) -> TermRecord | None:
    return next((decode_record(row, TermRecord) for _, row in state.scan(Table.TERMS, limit=1)), None)
