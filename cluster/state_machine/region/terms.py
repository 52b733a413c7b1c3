"""Keeps the region's history (`cluster/schema/region/terms.py`)."""

from hashlib import sha256

from keycluster.cluster import features
from keycluster.cluster.raft.messages import Entry
from keycluster.cluster.schema.records import StateWriter, Table, store
from keycluster.cluster.schema.region.clock import applied_time
from keycluster.cluster.schema.region.terms import TermRecord, load_term, term_row


def note_command(state: StateWriter, entry: Entry, version: int) -> None:
    """Call for every command, even a void one.

    A member may apply a command that then becomes void. If the leader's history lacked it, the leader would take that
    member's report for proof of a rollback, and stop.
    """
    if version >= features.TERM_HISTORY.since:
        known = load_term(state, entry.term)
        first_hash = sha256(entry.payload).digest()[:16] if known is None else known.first_hash
        record = TermRecord(entry.term, first_hash, entry.index, applied_time(state))
        store(state, Table.TERMS, term_row(entry.term), record)
