"""Computes the report of `GetUsage`: an account's calls, key-hours and costs in twelve months, or in one."""

import heapq
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from datetime import datetime, timedelta
from decimal import Decimal
from itertools import batched, groupby
from operator import attrgetter
from typing import Final

import apsw

from keycluster.cluster.wire import trail
from keycluster.node.kms.audit.gaps import undelivered
from keycluster.node.kms.audit.lookup_messages import KEYS_PER_PART, USAGE_MONTHS, Completeness
from keycluster.trail.reading.lifecycles import Month
from keycluster.trail.reading.prices import Bill, Prices, families_by_operation, make_bill
from keycluster.trail.reading.scratch import SortedTable
from keycluster.trail.reading.usage import (
    BilledTrail,
    CallCount,
    KeyHours,
    Usage,
    count_months,
    damaged_files,
)

SHARE_DECIMALS: Final = 4
"""The decimal places that a share of the bill has beyond the bill's own."""


def usage_report(
    billed: BilledTrail,
    scratch: apsw.Connection,
    *,
    now: datetime,
    prices: Prices | None,
    known: Completeness,
    unreadable: Callable[[], int],
    only_month: str = "",
) -> Iterator[tuple[str, object]]:
    """Yields the report's parts with their names (`lookup_messages.CountUsage`).

    `unreadable` returns the number of files that `billed.reporter` was told of.
    """
    current = Month.parse(f"{now:%Y-%m}")
    months = [Month.parse(only_month) if only_month else current]
    while not only_month and len(months) < USAGE_MONTHS:
        months.insert(0, Month.parse(f"{months[0].begin - timedelta(days=1):%Y-%m}"))
    gaps, this_month = list(known.gaps), int(current.begin.timestamp())
    # The last minutes of the current month are always undelivered. Those of a month that is over make its bill wrong.
    if known.slowest is not None and known.slowest[0] < this_month:
        gaps.append(undelivered(known.slowest[1], known.slowest[0], this_month - 1))
    totals, details = [], []
    for usage in count_months(replace(billed, known_gaps=gaps), scratch, months=months, now=now):
        costs = _Costs(usage, prices)
        keys = SortedTable(scratch, "report", trail.KeyUsage)
        for row in _by_key(usage, costs):
            keys.add(row, (-row.calls, -row.key_hours))
        for number, part in enumerate(batched(keys, KEYS_PER_PART)):
            yield f"{usage.month}/{number}", part
        operations = _by_operation(usage.calls, costs)
        omissions = (*usage.omissions, *([damaged_files(unreadable())] if unreadable() else ()))
        totals.append(
            trail.MonthUsage(
                month=str(usage.month),
                calls=sum(row.calls for row in operations),
                refused=sum(row.refused for row in operations),
                key_hours=usage.key_hours,
                cost=None if costs.bill is None else f"{costs.bill.total:f}",
                is_incomplete=bool(omissions),
            )
        )
        remarks = (*usage.remarks(), *(() if costs.bill is None else costs.bill.remarks()))
        details.append((operations, len(keys), _lines(costs.bill), remarks, omissions))
    for total, (operations, key_count, bill, remarks, omissions) in zip(totals, details, strict=True):
        yield (
            total.month,
            trail.GetUsageResponse(
                status=trail.ReportStatus(node=""),
                month=total.month,
                months=tuple(totals),
                currency=None if prices is None else prices.currency,
                operations=operations,
                key_count=key_count,
                bill=bill,
                remarks=remarks,
                unreadable_files=unreadable(),
                omissions=omissions,
                is_by_owner=billed.by_owner,
                counted_until=None if billed.calls_until is None else billed.calls_until.timestamp(),
            ),
        )


class _Costs:
    """Divides each line of a bill evenly among its calls or key-hours, so free calls lower the cost of all calls."""

    def __init__(self, usage: Usage, prices: Prices | None) -> None:
        self.bill = None if prices is None else make_bill(usage, prices)
        self._prices = prices
        self._per_call: dict[str, Decimal] = {}
        self._per_hour = Decimal(0)
        if prices is not None and self.bill is not None:
            *families, self._per_hour = (line.amount / (line.quantity or 1) for line in self.bill.lines)
            per_family = dict(zip(prices.families, families, strict=True))
            self._per_call = {name: per_family[family] for name, family in families_by_operation(prices).items()}

    def of(self, counts: Sequence[CallCount], key_hours: int = 0) -> str | None:
        if self._prices is None:
            return None
        cost = self._per_hour * key_hours
        for count in counts:
            charged = count.calls if self._prices.refused_calls else count.calls - count.refused
            cost += self._per_call.get(count.operation, 0) * charged
        return f"{cost:.{self._prices.decimals + SHARE_DECIMALS}f}"


def _by_operation(counts: Iterable[CallCount], costs: _Costs) -> tuple[trail.OperationUsage, ...]:
    sums: dict[str, CallCount] = {}
    for count in counts:
        before = sums.setdefault(count.operation, count)
        if before is not count:
            sums[count.operation] = count._replace(
                calls=before.calls + count.calls, refused=before.refused + count.refused
            )
    rows = (
        trail.OperationUsage(operation=operation, calls=total.calls, refused=total.refused, cost=costs.of([total]))
        for operation, total in sums.items()
    )
    return tuple(sorted(rows, key=lambda row: (-row.calls, row.operation)))


def _by_key(usage: Usage, costs: _Costs) -> Iterator[trail.KeyUsage]:
    """Yields a row for each key, in the order of their ids."""
    merged: Iterable[CallCount | KeyHours] = heapq.merge(usage.calls, usage.keys, key=attrgetter("key"))
    for key, group in groupby(merged, attrgetter("key")):
        rows = list(group)
        counts = [row for row in rows if isinstance(row, CallCount)]
        life = next((row for row in rows if isinstance(row, KeyHours)), KeyHours(key, None, 0, 0))
        yield trail.KeyUsage(
            key_id=key.key_id,
            calls=sum(count.calls for count in counts),
            refused=sum(count.refused for count in counts),
            key_hours=life.hours,
            cost=costs.of(counts, life.hours),
            operations=_by_operation(counts, costs),
            region=key.region,
            created=None if life.created is None else life.created.timestamp(),
            rotations=life.rotations,
        )


def _lines(bill: Bill | None) -> tuple[trail.BillLine, ...]:
    return tuple(
        trail.BillLine(
            item=line.item,
            quantity=line.quantity,
            unit=line.unit,
            free=line.free,
            price=line.price,
            amount=f"{line.amount:f}",
        )
        for line in (() if bill is None else bill.lines)
    )
