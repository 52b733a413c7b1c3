"""Computes the report of `GetUsage`: twelve months of an account's calls, key-hours and costs, in one pass."""

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from datetime import datetime, timedelta
from decimal import Decimal
from typing import Final

from keycluster.cluster.wire import trail
from keycluster.node.audit.lookup_messages import KEYS_PER_PART
from keycluster.node.audit_tools.reading.files import Reporter, TrailFile
from keycluster.node.audit_tools.reading.lifecycles import Month
from keycluster.node.audit_tools.reading.prices import Bill, Prices, families_by_operation, make_bill
from keycluster.node.audit_tools.reading.restores import Restore
from keycluster.node.audit_tools.reading.usage import CallCount, Usage, count_months

MONTHS: Final = 12
SHARE_DECIMALS: Final = 4
"""The decimal places that a share of the bill has beyond the bill's own."""


def usage_report(
    files: Sequence[TrailFile],
    *,
    account: str,
    now: datetime,
    prices: Prices | None,
    restores: Sequence[Restore],
    reporter: Reporter,
) -> Iterator[tuple[str, object]]:
    """Yields the report's parts with their names (`lookup_messages.CountUsage`)."""
    months = [Month.parse(f"{now:%Y-%m}")]
    while len(months) < MONTHS:
        months.insert(0, Month.parse(f"{months[0].begin - timedelta(days=1):%Y-%m}"))
    totals, details = [], []
    for usage in count_months(files, account=account, months=months, now=now, reporter=reporter, restores=restores):
        costs = _Costs(usage, prices)
        keys = _by_key(usage, costs)
        for first in range(0, len(keys), KEYS_PER_PART):
            yield f"{usage.month}/{first // KEYS_PER_PART}", keys[first : first + KEYS_PER_PART]
        totals.append(
            trail.MonthUsage(
                month=str(usage.month),
                calls=sum(count.calls for count in usage.calls),
                refused=sum(count.refused for count in usage.calls),
                key_hours=usage.key_hours,
                cost=None if costs.bill is None else f"{costs.bill.total:f}",
            )
        )
        details.append((_by_operation(usage.calls, costs), len(keys), _lines(costs.bill), tuple(usage.remarks())))
    for total, (operations, key_count, bill, remarks) in zip(totals, details, strict=True):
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


def _by_operation(counts: Sequence[CallCount], costs: _Costs) -> tuple[trail.OperationUsage, ...]:
    groups = defaultdict[str, list[CallCount]](list)
    for count in counts:
        groups[count.operation].append(count)
    rows = (
        trail.OperationUsage(
            operation=operation,
            calls=sum(count.calls for count in group),
            refused=sum(count.refused for count in group),
            cost=costs.of(group),
        )
        for operation, group in groups.items()
    )
    return tuple(sorted(rows, key=lambda row: (-row.calls, row.operation)))


def _by_key(usage: Usage, costs: _Costs) -> list[trail.KeyUsage]:
    hours, groups = Counter[str](), defaultdict[str, list[CallCount]](list)
    for key in usage.keys:
        hours[key.key.key_id] += key.hours
    for count in usage.calls:
        groups[count.key.key_id].append(count)
    rows = (
        trail.KeyUsage(
            key_id=key_id,
            calls=sum(count.calls for count in groups[key_id]),
            refused=sum(count.refused for count in groups[key_id]),
            key_hours=hours[key_id],
            cost=costs.of(groups[key_id], hours[key_id]),
            operations=_by_operation(groups[key_id], costs),
        )
        for key_id in hours.keys() | groups.keys()
    )
    return sorted(rows, key=lambda row: (-row.calls, -row.key_hours, row.key_id))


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
