"""Iterates over the pages of a list operation, for `paginate` of both clients."""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from typing import Final, override

_CURSORS: Final = {
    "next_marker": "marker",
    "marker": "marker",
    "next_token": "next_token",
    "pagination_token": "pagination_token",
}
"""Maps the response field that continues a list to its request argument, as AWS's services name them."""


class AsyncPages[R](AsyncIterator[R]):
    """Not an async generator, which a caller who leaves the loop early would have to close."""

    def __init__(self, fetch: Callable[..., Awaitable[R]]) -> None:
        self._fetch = fetch
        self._cursor: dict[str, str] | None = {}

    @override
    async def __anext__(self) -> R:
        if self._cursor is None:
            raise StopAsyncIteration
        page = await self._fetch(**self._cursor)
        self._cursor = _cursor_after(page)
        return page


def blocking_pages[R](fetch: Callable[..., R]) -> Iterator[R]:
    cursor: dict[str, str] | None = {}
    while cursor is not None:
        page = fetch(**cursor)
        cursor = _cursor_after(page)
        yield page


def _cursor_after(page: object) -> dict[str, str] | None:
    """Returns the argument that requests the next page, or None after the last. An empty page needn't be the last."""
    for field, argument in _CURSORS.items():
        if value := getattr(page, field, None):
            return {argument: value}
    return None
