"""Closes the connections of access keys that are deactivated or deleted, and of sessions that are revoked.

Without it they would stay open, and go on counting towards the share of their account, whose owner needs it for a new
key. They hold nothing from the moment of the withdrawal, and close a moment later: requests that are under way still
get an answer, and new ones the reason why not.
"""

from collections.abc import Iterable, Sequence

from keycluster.cluster.schema.identities import still_stands
from keycluster.cluster.schema.records import Table, load_access_key
from keycluster.cluster.schema.sessions import source_row
from keycluster.node.api.connections import Connections
from keycluster.node.consensus.interface import ServerConsensus


class RevokedConnectionCloser:
    """Is told of each change of the state, in the step that makes it visible. So it has happened at every node before
    the operator who withdraws a key gets an answer (rule L5)."""

    def __init__(self, consensus: ServerConsensus, connections: Sequence[Connections]) -> None:
        self._consensus = consensus
        self._connections = connections

    def invalidate(self, touched: Iterable[tuple[int, bytes]]) -> None:
        for table, row in touched:
            if table == Table.ACCESS_KEYS:
                self._look_at(row.decode())
            elif table == Table.REVOCATIONS:
                self._check_source(row)
            elif table == Table.IDENTITIES:
                self._check_source(source_row(row.decode()))

    def clear(self) -> None:
        for access_key_id in sorted({known for connections in self._connections for known in connections.access_keys}):
            self._look_at(access_key_id)

    def _check_source(self, source: bytes) -> None:
        """Checks only the connections that depend on it, so one account's writes cost nothing per other connection."""
        found = {known for connections in self._connections for known in connections.access_keys_from(source)}
        for access_key_id in sorted(found):
            self._look_at(access_key_id)

    def _look_at(self, access_key_id: str) -> None:
        record = load_access_key(self._consensus.view, access_key_id)
        if record is None or not record.active or not still_stands(self._consensus.view, record):
            for connections in self._connections:
                connections.withdraw(access_key_id)
