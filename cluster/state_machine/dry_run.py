"""Applies callers' commands to a draft of the state, which nobody else sees (docs/internals/decisions/dry-runs.md)."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from msgspec.structs import replace

from keycluster.cluster.schema.commands import Outcome
from keycluster.cluster.schema.records import StateReader, Table, decode_record, store
from keycluster.cluster.schema.region.custody import REQUESTS_MAX, ApprovalRequestRecord
from keycluster.cluster.state_machine.apply import apply_unlogged
from keycluster.cluster.types import ClusterTime, LogIndex
from keycluster.cluster.wire.errors import ApprovalRequiredException

_BOOKKEEPING: Final = frozenset({Table.CHANGES, Table.CUSTODY_CHANGES, Table.APPROVAL_REQUESTS})
"""The tables that record a command even if it changes nothing."""


class DraftState:
    """A `StateWriter` whose writes stay in memory, on top of the applied state."""

    def __init__(self, applied: Callable[[], StateReader], index: LogIndex) -> None:
        """`applied` returns the current view, which a snapshot can replace during a dry run."""
        self._applied = applied
        self.applied_index = index
        self.written: dict[tuple[int, bytes], bytes | None] = {}
        self.needs_approval = False

    def get(self, table: int, key: bytes, /) -> bytes | None:
        return self.written[table, key] if (table, key) in self.written else self._applied().get(table, key)

    def scan(
        self, table: int, *, prefix: bytes = b"", after: bytes | None = None, limit: int
    ) -> list[tuple[bytes, bytes]]:
        own = {
            key: value
            for (of, key), value in self.written.items()
            if of == table and key.startswith(prefix) and (after is None or key > after)
        }
        # Each of the draft's rows can hide one applied row.
        rows = dict(self._applied().scan(table, prefix=prefix, after=after, limit=limit + len(own))) | own
        return sorted((key, value) for key, value in rows.items() if value is not None)[:limit]

    def put(self, table: int, key: bytes, value: bytes, /) -> None:
        self.written[table, key] = value

    def delete(self, table: int, key: bytes, /) -> None:
        self.written[table, key] = None

    @contextmanager
    def savepoint(self) -> Iterator[None]:
        before = dict(self.written)
        try:
            yield
        except BaseException:
            self.written = before
            raise

    @property
    def is_changed(self) -> bool:
        return any(
            table not in _BOOKKEEPING and value != self._applied().get(table, key)
            for (table, key), value in self.written.items()
        )

    def apply(self, command: bytes, now: ClusterTime) -> Outcome:
        """Applies an encoded command. If it needs approval, it gets that, so that its own checks run too."""
        self.applied_index = LogIndex(self.applied_index + 1)
        outcome = apply_unlogged(self, command, self.applied_index, now)
        if outcome.error_code != ApprovalRequiredException.code:
            return outcome
        self.needs_approval = True
        for row, stored in self.scan(Table.APPROVAL_REQUESTS, limit=REQUESTS_MAX):
            approved = replace(decode_record(stored, ApprovalRequestRecord), approved_by=("nobody",))
            store(self, Table.APPROVAL_REQUESTS, row, approved)
        return apply_unlogged(self, command, self.applied_index, now)
