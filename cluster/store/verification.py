"""Verifies all rows of a state database.

A row's MAC can't reveal a missing row, an extra row, or a row that was rolled back to an older value. The set hash
does: the terms of all rows must add up to the sum in the meta record.
"""

from collections.abc import Callable, Iterator
from pathlib import Path

import apsw

from keycluster.cluster.store.authentication import SET_MODULUS_MASK, NotAuthentic, StateAuthentication, StateKeys
from keycluster.cluster.store.database import check_schema
from keycluster.cluster.store.errors import StoreDamaged
from keycluster.cluster.store.rows import NOT_OURS, SCHEMA, StateMeta, not_authentic, read_meta

ALL_ROWS = -1

SumElsewhere = Callable[[Path, StateKeys, int], int | None]
"""A function that adds up `verified_terms` another way, from the database's path, keys and row count.

If it returns None, the caller does that itself.
"""


def verify_state(
    connection: apsw.Connection, path: Path, authentication: StateAuthentication, elsewhere: SumElsewhere | None = None
) -> tuple[StateMeta, int]:
    """Checks the schema, the meta record, every row and the set hash.

    Returns the meta record's content and the sum behind the set hash. Raises `StoreDamaged`.
    """
    check_schema(connection, path, SCHEMA)
    meta, authentication = read_meta(connection, path, authentication)
    total = None
    if elsewhere is not None and meta.unmoved is None:
        total = elsewhere(path, authentication.keys, connection.execute("SELECT count(*) FROM rows").get)
    if total is None:
        total = sum(verified_terms(connection, path, authentication, is_moving=meta.unmoved is not None))
    check_sum(total, meta, path, authentication)
    return meta, total & SET_MODULUS_MASK


def verified_terms(
    connection: apsw.Connection,
    path: Path,
    authentication: StateAuthentication,
    *,
    is_moving: bool = False,
    skip: int = 0,
    count: int = ALL_ROWS,
) -> Iterator[int]:
    """Verifies each row's MAC, and yields its term in the set hash. Raises `StoreDamaged`.

    With `is_moving`, rows may use another generation than `authentication`.
    """
    for table, key, record in connection.execute("SELECT tab, key, record FROM rows LIMIT ? OFFSET ?", (count, skip)):
        try:
            yield (authentication.of(record) if is_moving else authentication).verified_term(table, key, record)
        except NOT_OURS as error:
            raise not_authentic(path, table, error) from None


def check_sum(total: int, meta: StateMeta, path: Path, authentication: StateAuthentication) -> None:
    """Raises `StoreDamaged` unless `total`, the sum of all rows' terms, matches the meta record."""
    try:
        expected = authentication.open_sum(meta.sealed_sum, meta.applied_index)
    except NotAuthentic as error:
        raise StoreDamaged(path, str(error)) from None
    if total & SET_MODULUS_MASK != expected:
        raise StoreDamaged(
            path, f"its rows don't match index {meta.applied_index}: some are missing, outdated or extra"
        )
