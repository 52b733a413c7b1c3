"""Helpers for the pages that read the audit trail."""

from typing import Final

import trio

from keycluster.client.operations import Operations
from keycluster.cluster.wire.trail import LookupEventsResponse, TrailEvent
from keycluster.console.forms import BadInput
from keycluster.console.page import Page

PLACE: Final = "PLACE"
"""Stands for the audit store in CLI commands. The console doesn't know its location."""
EVENTS_PER_CALL: Final = 200
POLL_S: Final = 1.0


def node_of(page: Page, node: str = "") -> Operations:
    """Returns the client for a node, by default the one in the query. Caches and reports are per node."""
    node = node or page.query.text("node")
    try:
        return page.client.at(node) if node else page.client
    except ValueError:
        raise BadInput("The region has no such node.") from None


async def pace(page: Page, *, is_pending: bool) -> None:
    """Delays a fragment that only shows a report's progress, because the browser requests the next immediately."""
    if is_pending and page.is_fragment:
        await trio.sleep(POLL_S)


async def collect_events(
    page: Page, filters: dict[str, object], *, count: int, seconds: float
) -> tuple[list[TrailEvent], LookupEventsResponse]:
    """Follows a search's pages until it has `count` events, ends or has taken `seconds`. Returns its last page too."""
    events: list[TrailEvent] = []
    client, token, deadline = node_of(page), None, trio.current_time() + seconds
    while True:
        limit = min(EVENTS_PER_CALL, count - len(events))
        found = await client.lookup_events(**filters, max_results=limit, next_token=token)  # type: ignore[arg-type]
        events += found.events
        client, token = node_of(page, found.node), found.next_token
        if token is None or len(events) >= count or trio.current_time() >= deadline:
            return events, found
