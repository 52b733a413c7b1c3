"""The work that the latest theft has left: in the whole region for an operator, and in one account for its owner."""

from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from starlette.responses import Response

from keycluster.client.errors import AccessDeniedException
from keycluster.cluster.wire.admin import Theft, TheftItem, TheftItemKind, TheftItemStatus
from keycluster.console.counts import Selection
from keycluster.console.formatting import url
from keycluster.console.page import Page, Section
from keycluster.reports.command_lines import command
from keycluster.reports.theft_items import (
    NEXT_COMMANDS,
    in_order,
    own_theft_items,
    theft_items,
    undeclared_text,
)

SECTION = Section("Theft recovery", "/theft", icon="lock", order=80)

ROWS_PER_PAGE: Final = 50
STATUSES: Final = (TheftItemStatus.OPEN.value, TheftItemStatus.ACCEPTED.value)


@dataclass(frozen=True, slots=True)
class _Report:
    declared: float | None
    items: list[TheftItem]
    theft: Theft | None = None
    """Only for an operator."""
    undeclared: str = ""


@SECTION.get("/theft", scopes=("read", "daily", "audit"))
async def show(page: Page) -> Response:
    kind = page.query.choice("kind", [each.value for each in TheftItemKind])
    status = page.query.choice("status", STATUSES, STATUSES[0])
    report, groups = await _read(page), defaultdict[tuple[str, str], list[TheftItem]](list)
    for item in report.items:
        groups[item.kind, item.status].append(item)
        groups["", item.status].append(item)

    def selection(kind: str, status: str) -> Selection[TheftItem]:
        return Selection(groups[kind, status], url("/theft", kind=kind, status=status))

    # Items end while the list is read, so an offset would skip some. If the marker's item has ended, the list restarts.
    rows, marker = selection(kind, status).rows, page.query.text("marker")
    start = next((place for place, item in enumerate(rows) if _marker_of(item) == marker), 0) if marker else 0
    end = start + ROWS_PER_PAGE
    return page.render(
        "theft.html",
        report=report,
        kinds=list(dict.fromkeys(item.kind for item in report.items)),
        selection=selection,
        kind=kind,
        status=status,
        rows=rows[start:end],
        marker=_marker_of(rows[end]) if end < len(rows) else None,
        next_commands=NEXT_COMMANDS,
        command=command("theft status", kind=kind, account=page.audited, all=status != TheftItemStatus.OPEN),
    )


def _marker_of(item: TheftItem) -> str:
    return f"{item.kind} {item.account or ''} {item.subject or ''} {item.key_material_id or ''}".strip()


async def _read(page: Page) -> _Report:
    """Only an operator asks for the region's report, so that the page leaves no denial in a tenant's trail."""
    if page.session.caller.is_operator and not page.audited:
        with suppress(AccessDeniedException):  # `is_operator` is also true if the region didn't tell.
            described = await page.session.client.describe_theft()
            page.account = None  # The report is about the region, not about the operator's own account.
            if (theft := described.theft) is not None:
                return _Report(theft.declared, in_order(await theft_items(page.session.client)), theft)
            nodes = described.undeclared_nodes
            return _Report(None, [], undeclared=undeclared_text(nodes) if nodes else "")
    declared, items = await own_theft_items(page.client)
    return _Report(declared, in_order(items))
