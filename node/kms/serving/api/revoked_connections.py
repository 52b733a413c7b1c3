"""Closes the connections of deactivated or deleted access keys, and of revoked sessions.

Otherwise they would stay open and keep counting against their account's share, which its owner needs for a new key.
They release their quota at the moment of revocation and close shortly afterwards: requests in flight still get a
response, and new ones get an error that gives the reason.
"""

from collections.abc import Iterable, Sequence

from keycluster.cluster.schema.iam.credentials import load_access_key
from keycluster.cluster.schema.iam.sessions import source_row
from keycluster.cluster.schema.iam.standing import still_stands
from keycluster.cluster.schema.records import Table
from keycluster.cluster.schema.region.clock import load_correction
from keycluster.cluster.schema.region.records import count_lock_outs
from keycluster.node.kms.serving.api.connections import Connections
from keycluster.node.kms.upkeep.consensus.interface import ServerConsensus


class RevokedConnectionCloser:
    """A `StateCache` that disconnects revoked credentials in the step in which the revocation becomes visible.

    So every node has done this before the operator who revokes a key gets a response (rule L5).
    """

    def __init__(self, consensus: ServerConsensus, connections: Sequence[Connections]) -> None:
        self._consensus = consensus
        self._connections = connections
        self._corrected = 0
        """The index of the last correction of time that was seen."""
        self._lock_outs = 0

    def invalidate(self, touched: Iterable[tuple[int, bytes]]) -> None:
        for table, row in touched:
            if table == Table.ACCESS_KEYS:
                self._look_at(row.decode())
            elif table == Table.REVOCATIONS:
                self._check_source(row)
            elif table == Table.IDENTITIES:
                self._check_source(source_row(row.decode()))
            elif table == Table.TIME_CORRECTION:
                self._check_correction()
            elif table == Table.REGION and (lock_outs := count_lock_outs(self._consensus.view)) != self._lock_outs:
                self._lock_outs = lock_outs
                self.clear()

    def _check_correction(self) -> None:
        """A correction of time ends all sessions. Its sweep rewrites the row many times, which ends no more."""
        if (correction := load_correction(self._consensus.view)) is not None and correction.index != self._corrected:
            self._corrected = correction.index
            self.clear()

    def clear(self) -> None:
        for access_key_id in sorted({known for connections in self._connections for known in connections.access_keys}):
            self._look_at(access_key_id)

    def _check_source(self, source: bytes) -> None:
        """Rechecks only the connections whose credentials derive from `source` (a user, role, access key or token
        issuer), so a write's cost doesn't grow with other connections."""
        found = {known for connections in self._connections for known in connections.access_keys_from(source)}
        for access_key_id in sorted(found):
            self._look_at(access_key_id)

    def _look_at(self, access_key_id: str) -> None:
        if not any(connections.is_in_use(access_key_id) for connections in self._connections):
            return  # Every new session gets here, in every process of every node.
        record = load_access_key(self._consensus.view, access_key_id)
        if record is None or not record.active or not still_stands(self._consensus.view, record):
            for connections in self._connections:
                connections.withdraw(access_key_id)
