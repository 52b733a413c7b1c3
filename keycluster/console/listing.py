"""Searches, orders and pages a list that the API returns only page by page. `ui.search` is its form."""

from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final

import trio

from keycluster.console.forms import Fields
from keycluster.console.page import Page
from keycluster.reports.text_search import exact_first, matcher

ROWS_PER_PAGE: Final = 50
READ_S_MAX: Final = 20.0
"""An order needs the whole list. If reading that takes longer, the page says that it is incomplete."""


@dataclass(frozen=True, slots=True)
class Listing[T]:
    rows: list[T]
    matches: int
    total: int
    is_unfinished: bool
    orders: list[str]
    marker: str | None
    """The position of the next page among the ordered matches."""


def search_of(fields: Fields, *kept: str) -> dict[str, str]:
    """Returns a list's search, which the link to a change passes on, so that the change leads back to it."""
    return {name: fields.text(name) for name in ("q", "sort", *kept)}


async def listing[R, T](
    page: Page,
    responses: AsyncIterator[R],
    *,
    entries: Callable[[R], Iterable[T]],
    text: Callable[[T], str],
    orders: Mapping[str, Callable[[T], Any]],
) -> Listing[T]:
    """Applies the query's `q`, `sort` and `marker`. The first of `orders` is the default. Exact matches come first."""
    is_match, start = matcher(page.query.text("q")), page.query.integer("marker", 0)
    order = orders[page.query.choice("sort", orders, next(iter(orders)))]
    found, total, end = list[T](), 0, start + ROWS_PER_PAGE
    with trio.move_on_after(READ_S_MAX) as scope:
        async for response in responses:
            read = list(entries(response))
            total += len(read)
            found += (each for each in read if is_match(text(each)))
    found = exact_first(sorted(found, key=order), page.query.text("q"), text)
    marker = str(end) if end < len(found) else None
    return Listing(found[start:end], len(found), total, scope.cancelled_caught, list(orders), marker)
