"""Counts an account's billable calls by month, key and operation.

A call counts for the account that made it. Operator calls and logins aren't usage. Throttled calls have one record a
minute, which gives their number.
"""

from collections import defaultdict
from collections.abc import Iterator
from datetime import date
from operator import itemgetter
from typing import Final

import apsw

from keycluster.cluster.schema.limits import RESERVED_ALIAS_PREFIX
from keycluster.cluster.wire.arn import resource_of
from keycluster.cluster.wire.errors import DisabledException, KMSInvalidStateException
from keycluster.node.audit.cloudtrail import KMS
from keycluster.node.audit.record import REFUSALS
from keycluster.node.audit.summaries.content import Kind, Reads
from keycluster.node.audit_tools.reading.events import CALL, Event
from keycluster.node.audit_tools.reading.key_records import key_id_of

UNKNOWN_OPERATION: Final = "UnknownOperationException"
NO_OPERATION: Final = "Unknown"
"""The name under which all unknown operations are counted, since callers can invent any number of names."""

OF_KEYS_THAT_EXIST: Final = frozenset({"", DisabledException.code, KMSInvalidStateException.code})
"""The error codes ("" for success) that prove that a call's key exists. Calls with other errors may name any number of
nonexistent keys."""

COUNTERS_MAX: Final = 60_000
"""The number of counters in memory, about 250 bytes each, at which they are added to those in the scratch database."""

_ByKey = defaultdict[tuple[str, bool], int]
"""Calls by their key, and by whether they named it with an AWS managed key's alias."""


class CallCounts:
    """The calls of one account. The caller skips duplicates. Any day of a month stands for that month."""

    def __init__(self, account: str, scratch: apsw.Connection) -> None:
        self._account = account
        self._scratch = scratch
        self._counters: dict[tuple[int, str, str, str], _ByKey] = {}
        """The calls since the last `flush`, by month, region, operation and error code."""
        scratch.execute(
            "CREATE TABLE counts (month, region, key_id, operation, calls, refused, key_exists, is_managed,"
            " PRIMARY KEY (month, region, key_id, operation)) WITHOUT ROWID"
        )

    def add_reads(self, day: date, reads: Reads) -> None:
        """Adds a summary's counted calls. A year has millions of rows, so each kind and target is examined once."""
        if sum(map(len, self._counters.values())) >= COUNTERS_MAX:
            self.flush()
        counters = [self._counters_of(day, kind) for kind in reads.kinds]
        keys = [(one.keys[0] if one.keys else "", _is_reserved_alias(one.key_id)) for one in reads.targets]
        for kind, target, calls in zip(reads.kind, reads.target, reads.calls, strict=True):
            counters[kind][keys[target]] += calls

    def add_event(self, day: date, event: Event) -> None:
        if event.event_type != CALL or not (event.event_source == KMS or event.event_name == REFUSALS):
            return
        accounts, asked = (event.recipient_account_id, event.user_identity.account_id), event.request_parameters
        kind = Kind(event.event_name, event.aws_region, *accounts, event.error_code, event.is_copy)
        counters = self._counters_of(day, kind)
        counters[event.key, asked is not None and _is_reserved_alias(asked.key_id)] += event.calls
        if len(counters) >= COUNTERS_MAX:
            self.flush()

    def _counters_of(self, day: date, kind: Kind) -> _ByKey:
        """Returns the counters for such calls. They are discarded unless the calls are this account's, to KMS."""
        if kind.event_source != KMS or kind.is_copy or kind.caller_account_id != self._account:
            return defaultdict(int)
        operation = NO_OPERATION if kind.error_code == UNKNOWN_OPERATION else kind.event_name
        return self._counters.setdefault((_month(day), kind.aws_region, operation, kind.error_code), defaultdict(int))

    def flush(self) -> None:
        """Adds the counters in memory to those in the scratch database. Call it before reading the counts."""
        own = f":{self._account}:key/"
        while self._counters:
            (month, region, operation, error), counters = self._counters.popitem()
            rows = (
                (month, region, key_id_of(key), operation, calls, calls if error else 0, exists, exists and is_managed)
                for (key, is_managed), calls in sorted(counters.items(), key=itemgetter(0))  # Visits each page once.
                for exists in [own in key and error in OF_KEYS_THAT_EXIST]
            )
            self._scratch.executemany(
                "INSERT INTO counts VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8) ON CONFLICT DO UPDATE SET"
                " calls = calls + ?5, refused = refused + ?6,"
                " key_exists = key_exists | ?7, is_managed = is_managed | ?8",
                rows,
            )

    def of_month(self, day: date) -> Iterator[tuple[str, str, str, int, int]]:
        """Yields each region, key id and operation in order, with its calls and the rejected ones among them."""
        query = "SELECT region, key_id, operation, calls, refused FROM counts WHERE month = ? ORDER BY 1, 2, 3"
        return self._scratch.execute(query, (_month(day),))

    def used_keys(self, day: date, region: str) -> Iterator[tuple[str, bool]]:
        """Yields the account's keys that a month's calls prove to exist, as `KeyRecords.histories` takes them."""
        query = "SELECT key_id, max(is_managed) FROM counts WHERE month = ? AND region = ? AND key_exists"
        rows = self._scratch.execute(f"{query} GROUP BY 1 ORDER BY 1", (_month(day), region))
        return ((key_id, bool(is_managed)) for key_id, is_managed in rows)


def _month(day: date) -> int:
    return day.year * 12 + day.month


def _is_reserved_alias(reference: str | None) -> bool:
    """Whether a key reference is the name or ARN of an AWS managed key's alias."""
    if reference is None or RESERVED_ALIAS_PREFIX not in reference:
        return False
    return resource_of(reference).startswith(RESERVED_ALIAS_PREFIX)
