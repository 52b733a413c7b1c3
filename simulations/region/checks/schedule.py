"""Checks at the end of a run that the schedule has one row for each pending deletion, rotation, expiry and closure."""

from collections.abc import Callable, Iterator
from typing import Final

from keycluster.cluster.schema.accounts.records import AccountState, SuspensionRecord
from keycluster.cluster.schema.keys.records import DueKind, KeyRecord, KeyState, parse_due_row
from keycluster.cluster.schema.records import StateReader, Table, decode_record
from keycluster.cluster.types import ClusterTime, KeyId

CHECKER: Final = "schedule"
ROWS_MAX: Final = 1_000_000


def check_schedule(state: StateReader, found: Callable[[str, str], None]) -> None:
    keys = [decode_record(row, KeyRecord) for _, row in state.scan(Table.KEYS, limit=ROWS_MAX)]
    expected = {due for key in keys for due in _due(key)} | set(_closures(state))
    rows = {(DueKind(row[0]), *parse_due_row(row)) for row, _ in state.scan(Table.DUE, limit=ROWS_MAX)}
    for kind, at, key_id in sorted(expected - rows)[:3]:
        found(CHECKER, f"the schedule lacks the {_named(kind, key_id)} at {at}")
    for kind, at, key_id in sorted(rows - expected)[:3]:
        found(CHECKER, f"the schedule has a stale {_named(kind, key_id)} at {at}")


def _named(kind: DueKind, subject: KeyId) -> str:
    return f"{kind.name.lower()} of {'account' if kind is DueKind.CLOSURE else 'key'} {subject}"


def _due(key: KeyRecord) -> Iterator[tuple[DueKind, ClusterTime, KeyId]]:
    """Yields a key's expected schedule rows. This is deliberately independent of the code in `apply` that writes
    them."""
    if key.deletion_at is not None:
        yield DueKind.DELETION, key.deletion_at, key.key_id
    shared = key.multi_region
    waits = shared is not None and (not shared.is_primary or bool(shared.config.pending))  # For the other regions.
    if key.rotation_next is not None and key.state is KeyState.ENABLED and not waits:
        yield DueKind.ROTATION, key.rotation_next, key.key_id
    if key.imported is not None and key.imported.valid_to is not None:
        yield DueKind.EXPIRY, key.imported.valid_to, key.key_id
    if key.imported is not None and key.imported.secrets:
        yield DueKind.IMPORT_TOKEN, min(secret.valid_to for secret in key.imported.secrets), key.key_id


def _closures(state: StateReader) -> Iterator[tuple[DueKind, ClusterTime, KeyId]]:
    """An account's id stands in the place of a key's."""
    for account, row in state.scan(Table.SUSPENSIONS, limit=ROWS_MAX):
        suspension = decode_record(row, SuspensionRecord)
        if suspension.state in (AccountState.CLOSING, AccountState.ERASING):
            yield DueKind.CLOSURE, suspension.closes_at or ClusterTime(0), KeyId(account.decode())
