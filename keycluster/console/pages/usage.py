"""The Usage page: the account's calls and costs by month, operation and key."""

from collections.abc import Iterator, Sequence
from decimal import Decimal
from typing import Final

from starlette.responses import Response

from keycluster.client.trail_search import usage_omissions
from keycluster.cluster.wire.trail import KeyUsage
from keycluster.console.csv_export import csv_response
from keycluster.console.failures import attempt
from keycluster.console.formatting import cli
from keycluster.console.forms import BadInput
from keycluster.console.page import Page, Section
from keycluster.console.trail import node_of, pace

SECTION = Section("Usage", "/usage", icon="chart", order=50)

KEYS_SHOWN: Final = 25
KEYS_PER_CALL: Final = 500


@SECTION.get("/usage")
async def usage(page: Page) -> Response:
    month, marker = page.query.text("month") or None, page.query.text("marker") or None
    outcome = await attempt(node_of(page).get_usage(month=month, limit=KEYS_SHOWN, marker=marker))
    report = outcome.value
    await pace(page, is_pending=report is not None and report.status.computed_at is None)
    return page.render(
        "usage/report.html" if page.is_fragment else "usage/index.html",
        failure=outcome.failure,
        report=report,
        omissions=usage_omissions(report) if report else (),
        command=cli("audit", "usage", month=report and report.month),
    )


@SECTION.get("/usage/export")
async def export(page: Page) -> Response:
    by = page.query.choice("by", ("key", "operation", "month"), "key")
    report = await node_of(page).get_usage(month=page.query.text("month") or None, limit=KEYS_PER_CALL)
    if report.status.computed_at is None:
        raise BadInput("The usage report is still being computed. Download it once the Usage page shows it.")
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
