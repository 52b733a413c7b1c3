"""Tracks when the region last signed a digest for any account, for operators."""

from collections.abc import Iterable
from typing import Final

from keycluster.cluster.cluster_time import STANDSTILL_NS_MAX
from keycluster.cluster.schema.audit.digests import AuditChainRecord, AuditFileRecord
from keycluster.cluster.schema.records import StateReader, Table, decode_record
from keycluster.cluster.types import ClusterTime

SCANNED: Final = 1_000
SAMPLED: Final = 64


class NewestDigest:
    """A `StateCache` of the newest digest's time. There may be thousands of accounts, too many to scan per request."""

    def __init__(self, view: StateReader) -> None:
        self._view = view
        self._end: ClusterTime | None = None
        self._is_known = False

    def invalidate(self, touched: Iterable[tuple[int, bytes]]) -> None:
        for table, account in touched:
            if table == Table.AUDIT_CHAINS:
                self._learn(self._view.get(table, account))

    def clear(self) -> None:
        self._end, self._is_known = None, False

    def end(self) -> ClusterTime | None:
        """Returns the end time of the newest digest, or None. Digests list all files announced before that time."""
        after: bytes | None = None
        while not self._is_known:
            rows = self._view.scan(Table.AUDIT_CHAINS, after=after, limit=SCANNED)
            for account, chain in rows:
                after = account
                self._learn(chain)
            self._is_known = len(rows) < SCANNED
        return self._end

    def signed_until(self, now: ClusterTime | None) -> ClusterTime | None:
        """Like `end`, but doesn't believe a digest that fast clocks have dated."""
        end = self.end()
        if end is None or now is None or end <= now + STANDSTILL_NS_MAX:
            return end
        return min(now, self.waiting_since() or now)

    def waiting_since(self) -> ClusterTime | None:
        """Returns the announcement time of the oldest file that awaits a digest, or None if there is none.

        Samples only the first rows of `Table.AUDIT_FILES`. Digests are written in row order, so later rows haven't
        waited longer.
        """
        rows = self._view.scan(Table.AUDIT_FILES, limit=SAMPLED)
        return min((decode_record(file, AuditFileRecord).announced for _, file in rows), default=None)

    def _learn(self, chain: bytes | None) -> None:
        newest = None if chain is None else decode_record(chain, AuditChainRecord).newest
        if newest is not None:
            self._end = newest.end if self._end is None else max(self._end, newest.end)
