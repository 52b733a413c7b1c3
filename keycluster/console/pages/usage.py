"""The Usage page: the account's calls and costs by month, operation and key."""

from calendar import monthrange
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from decimal import Decimal
from functools import partial
from typing import Any, Final

from starlette.responses import Response

from keycluster.client.errors import AccessDeniedException
from keycluster.cluster.wire.trail import GetUsageResponse, KeyUsage
from keycluster.console.counts import Count
from keycluster.console.csv_export import csv_response
from keycluster.console.failures import attempt
from keycluster.console.formatting import cli, url
from keycluster.console.forms import Fields
from keycluster.console.page import Page, Section
from keycluster.console.pages.audit import Search
from keycluster.console.sessions import Notice
from keycluster.console.trail import node_of, pace

SECTION = Section("Usage", "/usage", icon="chart", order=50)

KEYS_SHOWN: Final = 25
KEYS_PER_CALL: Final = 500
ALIASES_PER_CALL: Final = 100
ALIAS_CALLS_MAX: Final = 20


@SECTION.get("/usage")
async def usage(page: Page) -> Response:
    month, marker = page.query.text("month") or None, page.query.text("marker") or None
    outcome = await attempt(node_of(page).get_usage(month=month, limit=KEYS_SHOWN, marker=marker, only_complete=True))
    report = outcome.value
    # While a newer count runs, the old figures may be far too low. A later page stays with the report of the first.
    is_counting = report is not None and (
        report.status.computed_at is None or (report.status.is_running and not marker)
    )
    await pace(page, is_pending=is_counting)
    return page.render(
        "usage/report.html" if page.is_fragment else "usage/index.html",
        failure=outcome.failure,
        report=report,
        is_counting=is_counting,
        counts_of=partial(_counts, page),
        aliases={} if report is None or is_counting else await _aliases(page),
        omissions=report.omissions if report else (),
        command=cli("audit", "usage", month=report and report.month),
    )


def _counts(page: Page, report: GetUsageResponse, key: KeyUsage) -> tuple[Count, Count]:
    """Returns a key's calls and its refused calls, each with the search for exactly those."""
    if not key.key_id:  # No filter selects the calls without a key.
        return Count(key.calls, ""), Count(key.refused, "")
    year, month = map(int, report.month.split("-"))
    period = {"from": f"{report.month}-01T00:00", "to": f"{report.month}-{monthrange(year, month)[1]}T23:59:59"}
    filters = {"key": key.key_id, "billed": "on", "principal": page.caller.account, "own": "on", "console": "on"}
    search, until = Search.of(Fields((filters | period | {"operation": "kms:*"}).items())), report.counted_until
    calls = search.split(until)[0] or search
    return calls.count(key.calls, until), calls.changed(result="error").count(key.refused, until)


async def _aliases(page: Page) -> dict[str, list[str]]:
    """Returns the first aliases by key. A call for each key would add to the bill that the page shows."""
    found, pages = defaultdict[str, list[str]](list), 0
    with suppress(AccessDeniedException):
        async for listed in page.client.paginate(page.client.list_aliases, limit=ALIASES_PER_CALL):
            for alias in listed.aliases:
                found[alias.target_key_id or ""].append(alias.alias_name)
            if (pages := pages + 1) == ALIAS_CALLS_MAX:
                break
    return found


@SECTION.get("/usage/export")
async def export(page: Page) -> Response:
    by = page.query.choice("by", ("key", "operation", "month"), "key")
    month, counted = page.query.text("month") or None, page.query.text("counted")
    asked: dict[str, Any] = {"limit": KEYS_PER_CALL, "only_complete": True}
    report = await node_of(page).get_usage(month=month, is_cached=bool(counted) or None, **asked)
    if report.status.computed_at is None or counted not in ("", str(report.status.computed_at)):
        page.session.notice = Notice("The usage is counted again. Download it once this page shows it.", tone="info")
        return page.redirect(url("/usage", month=month))
    name, cost = f"usage-{page.caller.account}", f"cost ({report.currency})" if report.currency else "cost"
    if report.status.own_files_only:
        name += f"-only-node-{report.status.node}"
    if report.omissions or (by == "month" and any(one.is_incomplete for one in report.months)):
        name += "-incomplete"
    if by == "month":
        months = (
            (one.month, one.calls, one.refused, one.key_hours, _amount(one.cost), "yes" if one.is_incomplete else "")
            for one in report.months
        )
        return csv_response(
            f"{name}-months.csv", ("month", "calls", "refused", "key-hours", cost, "incomplete"), months
        )
    if by == "operation":
        operations = ((one.operation, one.calls, one.refused, _amount(one.cost)) for one in report.operations)
        header = ("operation", "calls", "refused", cost)
        return csv_response(f"{name}-{report.month}-operations.csv", header, operations)
    client, rows = node_of(page, report.status.node), list(_key_rows(report.keys))
    if report.next_marker is not None:
        rest = client.paginate(client.get_usage, month=report.month, marker=report.next_marker, **asked)
        rows += [row async for part in rest for row in _key_rows(part.keys)]
    columns = ("key", "operation", "calls", "refused", "key-hours", cost)
    return csv_response(f"{name}-{report.month}-keys.csv", columns, rows)


def _key_rows(keys: Sequence[KeyUsage]) -> Iterator[Sequence[object]]:
    """Yields a row for each key and operation, and one for each key's hours. Every column adds up to the month's."""
    for key in keys:
        for one in key.operations:
            yield key.key_id, one.operation, one.calls, one.refused, 0, _amount(one.cost)
        if key.key_hours:
            of_calls = sum(Decimal(one.cost or 0) for one in key.operations)
            yield key.key_id, "", 0, 0, key.key_hours, None if key.cost is None else Decimal(key.cost) - of_calls


def _amount(cost: str | None) -> Decimal | None:
    return None if cost is None else Decimal(cost)
