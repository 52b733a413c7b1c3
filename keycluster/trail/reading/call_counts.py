"""Counts an account's billable calls by month, key and operation.

A call counts for the account that made it. *By owner*, a successful call with a key counts for the key's account, whose
trail has a copy of its record. A rejected call never does: anybody who knows the key's ARN can make one.

Operator calls, an auditor's reads and logins aren't usage. Throttled calls have one record a minute, with their number.
"""

from collections import defaultdict
from collections.abc import Iterator
from datetime import date
from operator import itemgetter
from typing import Final

import apsw

from keycluster.cluster.schema.limits import RESERVED_ALIAS_PREFIX
from keycluster.cluster.wire.arn import account_of, resource_of
from keycluster.cluster.wire.errors import DisabledException, KMSInvalidStateException
from keycluster.node.kms.audit.cloudtrail import KMS
from keycluster.node.kms.audit.record import REFUSALS
from keycluster.node.kms.audit.summaries.content import Kind, Reads
from keycluster.trail.reading.events import CALL, Event
from keycluster.trail.reading.key_records import key_id_of

UNKNOWN_OPERATION: Final = "UnknownOperationException"
NO_OPERATION: Final = "Unknown"
"""The name under which all unknown operations are counted, since callers can invent any number of names."""

OF_KEYS_THAT_EXIST: Final = frozenset({"", DisabledException.code, KMSInvalidStateException.code})
"""The error codes ("" for success) that prove that a call's key exists. Calls with other errors may name any number of
nonexistent keys."""

COUNTERS_MAX: Final = 60_000
"""The number of counters in memory, about 250 bytes each, at which they are added to those in the scratch database."""

_ByKey = defaultdict[str, int]
"""Calls by their key. If they named it with an AWS managed key's alias, `_MANAGED` follows it: a tuple is slower."""
_MANAGED: Final = " managed"


class CallCounts:
    """The calls of one account. The caller skips duplicates. Any day of a month stands for that month."""

    def __init__(self, account: str, scratch: apsw.Connection, *, by_owner: bool = False) -> None:
        self._account = account
        self._by_owner = by_owner
        self._scratch = scratch
        self._counters: dict[tuple[int, str, str, str, bool], _ByKey] = {}
        """The calls since the last `flush`, by month, region, operation, error code and `Kind.is_copy`."""
        scratch.execute(
            "CREATE TABLE counts (month, region, key_id, operation, calls, refused, key_exists, is_managed,"
            " PRIMARY KEY (month, region, key_id, operation)) WITHOUT ROWID"
        )

    def add_reads(self, day: date, reads: Reads) -> None:
        """Adds a summary's counted calls. A year has millions of rows, so each kind and target is examined once."""
        if sum(map(len, self._counters.values())) >= COUNTERS_MAX:
            self.flush()
        counters = [self._counters_of(day, kind) for kind in reads.kinds]
        keys = [one.keys[0] if one.keys else "" for one in reads.targets]
        for target, one in enumerate(reads.targets):
            if one.key_id and RESERVED_ALIAS_PREFIX in one.key_id:  # Rare, so most are spared the call.
                keys[target] = _counter_name(keys[target], one.key_id)
        for kind, target, calls in zip(reads.kind, reads.target, reads.calls, strict=True):
            counters[kind][keys[target]] += calls

    def add_event(self, day: date, event: Event) -> None:
        if (
            event.event_type != CALL
            or event.is_audit
            or not (event.event_source == KMS or event.event_name == REFUSALS)
        ):
            return
        accounts, asked = (event.recipient_account_id, event.user_identity.account_id), event.request_parameters
        kind = Kind(event.event_name, event.aws_region, *accounts, event.error_code, event.is_copy)
        counters = self._counters_of(day, kind)
        counters[_counter_name(event.key, asked.key_id if asked else None)] += event.calls
        if len(counters) >= COUNTERS_MAX:
            self.flush()

    def _counters_of(self, day: date, kind: Kind) -> _ByKey:
        """Returns the counters for such calls. They are discarded unless the calls are to KMS, and may count here."""
        may_count = self._by_owner and not kind.error_code if kind.is_copy else kind.caller_account_id == self._account
        if kind.event_source != KMS or not may_count:
            return defaultdict(int)
        operation = NO_OPERATION if kind.error_code == UNKNOWN_OPERATION else kind.event_name
        name = _month(day), kind.aws_region, operation, kind.error_code, kind.is_copy
        return self._counters.setdefault(name, defaultdict(int))

    def flush(self) -> None:
        """Adds the counters in memory to those in the scratch database. Call it before reading the counts."""
        own = f":{self._account}:key/"
        while self._counters:
            (month, region, operation, error, is_copy), counters = self._counters.popitem()
            rows = (
                (month, region, key_id_of(key), operation, calls, calls if error else 0, exists, exists and is_managed)
                for name, calls in sorted(counters.items(), key=itemgetter(0))  # Visits each page once.
                for key, is_managed in [(name.removesuffix(_MANAGED), name.endswith(_MANAGED))]
                if error or not self._by_owner or self._is_owner(key, is_copy=is_copy)
                for exists in [own in key and error in OF_KEYS_THAT_EXIST]
            )
            self._scratch.executemany(
                "INSERT INTO counts VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8) ON CONFLICT DO UPDATE SET"
                " calls = calls + ?5, refused = refused + ?6,"
                " key_exists = key_exists | ?7, is_managed = is_managed | ?8",
                rows,
            )

    def _is_owner(self, key: str, *, is_copy: bool) -> bool:
        """A call's key is the first that its record lists. Without one, or with only its id, the caller pays."""
        owner = account_of(key)
        return owner == self._account if owner else not is_copy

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


def _counter_name(key: str, reference: str | None) -> str:
    """`reference` is the name by which the call asked for the key."""
    return key + _MANAGED if resource_of(reference or "").startswith(RESERVED_ALIAS_PREFIX) else key
