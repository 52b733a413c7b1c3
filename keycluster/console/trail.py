"""Helpers for the pages that read the audit trail."""

import math
from functools import partial
from typing import Final

import trio

from keycluster.client import errors
from keycluster.client.operations import Operations
from keycluster.client.trail_search import SearchResult, search_trail
from keycluster.cluster.wire.trail import TIME_MAX, LookupAttribute, LookupEventsRequest, TrailEvent
from keycluster.console.page import Page

PLACE: Final = "PLACE"
"""Stands for the audit store in CLI commands. The console doesn't know its location."""
RECORD_S: Final = 10.0
POLL_S: Final = 1.0


def node_of(page: Page, node: str = "") -> Operations:
    """Returns a client that prefers a node, by default the one in the query: caches and reports are per node."""
    node = node or page.query.text("node")
    return page.client.at(node, fails_over=True) if node else page.client


async def pace(page: Page, *, is_pending: bool) -> None:
    """Delays a fragment that only shows a report's progress, because the browser requests the next immediately."""
    if is_pending and page.is_fragment:
        await trio.sleep(POLL_S)


async def search_for(
    page: Page, request: LookupEventsRequest, *, seconds: float, count: float = math.inf
) -> SearchResult:
    """Follows a search's pages at one node until it has `count` events, ends or has taken `seconds`."""
    return await search_trail(partial(node_of, page), request, count=count, seconds=seconds)


async def find_event(page: Page) -> TrailEvent:
    """Returns the event that the path's `event_id` and the query's `time` name. Raises NotFoundException."""
    second = float(page.query.integer("time", 0, most=TIME_MAX)) or None
    attributes = (LookupAttribute(attribute_key="EventId", attribute_value=page.path["event_id"]),)
    request = LookupEventsRequest(lookup_attributes=attributes, start_time=second, end_time=second)
    result = await search_for(page, request, count=1, seconds=RECORD_S)
    if not result.events:
        hint = "The search timed out: try again." if result.last.next_token else "It may not have been delivered yet."
        raise errors.NotFoundException(" ".join(("No event with this id was found.", hint, *result.omissions)))
    return result.events[0]
