"""The Usage page: the account's calls and costs by month, operation and key."""

from calendar import monthrange
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from decimal import Decimal
from typing import Final

from starlette.responses import Response

from keycluster.client.errors import AccessDeniedException
from keycluster.client.trail_search import usage_omissions
from keycluster.cluster.wire.trail import GetUsageResponse, KeyUsage
from keycluster.console.csv_export import csv_response
from keycluster.console.failures import attempt
from keycluster.console.formatting import cli, timestamp, url
from keycluster.console.page import Page, Section
from keycluster.console.sessions import Notice
from keycluster.console.trail import node_of, pace

SECTION = Section("Usage", "/usage", icon="chart", order=50)

KEYS_SHOWN: Final = 25
KEYS_PER_CALL: Final = 500
ALIASES_PER_CALL: Final = 100
ALIAS_CALLS_MAX: Final = 20
SECOND: Final = "%Y-%m-%dT%H:%M:%S"


@SECTION.get("/usage")
async def usage(page: Page) -> Response:
    month, marker = page.query.text("month") or None, page.query.text("marker") or None
    outcome = await attempt(node_of(page).get_usage(month=month, limit=KEYS_SHOWN, marker=marker))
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
        billed=report and _billed(page, report),
        aliases={} if report is None or is_counting else await _aliases(page),
        omissions=usage_omissions(report) if report else (),
        command=cli("audit", "usage", month=report and report.month),
    )


def _billed(page: Page, report: GetUsageResponse) -> dict[str, str]:
    """Returns the Audit page's filters for the calls that a report counts."""
    year, month = map(int, report.month.split("-"))
    last = f"{report.month}-{monthrange(year, month)[1]}T23:59:59"
    period = {"from": f"{report.month}-01T00:00", "to": min(last, timestamp(report.status.computed_at or 0, SECOND))}
    return {"billed": "on", "principal": page.caller.account, "operation": "kms:*", "console": "on", **period}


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
    report = await node_of(page).get_usage(month=month, limit=KEYS_PER_CALL, is_cached=bool(counted) or None)
    if report.status.computed_at is None or counted not in ("", str(report.status.computed_at)):
        page.session.notice = Notice("The usage is counted again. Download it once this page shows it.", tone="info")
        return page.redirect(url("/usage", month=month))
    name, cost = f"usage-{page.caller.account}", f"cost ({report.currency})" if report.currency else "cost"
    if report.status.own_files_only:
        name += f"-only-node-{report.status.node}"
    if usage_omissions(report) or (by == "month" and any(one.is_incomplete for one in report.months)):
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
        rest = client.paginate(client.get_usage, month=report.month, limit=KEYS_PER_CALL, marker=report.next_marker)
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
