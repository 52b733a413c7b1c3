"""Adds and removes the seals' tables in a configuration's text, and leaves all comments where they are."""

from collections.abc import Iterator, Sequence
from itertools import takewhile
from typing import Any

import tomlkit
from tomlkit.container import Container
from tomlkit.items import AoT, Comment, Item, Table, Whitespace


def edit_seals(text: str, *, kept: Sequence[bool], added: Sequence[dict[str, Any]]) -> str:
    """`kept` says which of the present tables stay. Raises ValueError if the seals aren't tables with a header.

    Each table is replaced within the text, because tomlkit would move all `[[seal]]` tables next to the first.
    """
    found = tomlkit.parse(text).get("seal")
    tables = found.body if isinstance(found, AoT) else [found]
    is_array = sum(kept) + len(added) > 1
    edited = ""
    for number, (table, is_kept) in enumerate(zip(tables, kept, strict=True), start=1):
        if not isinstance(table, Table) or table.is_super_table():
            raise ValueError("the seal has no header")
        source = _render(table, is_array=isinstance(found, AoT))
        start = text.index(source)
        items = list(_items(table))
        # For tomlkit, the comments above the next table are the end of this one.
        after = _comments(list(takewhile(_is_comment, reversed(items)))[::-1])
        own = _render(table, is_array=is_array) if is_kept else _comments(items)
        own, new = own.removesuffix(after), ""
        if added and number == len(tables):
            new = ("\n" if is_kept else "") + tomlkit.dumps({"seal": list(added) if is_array else added[0]})
        edited += text[:start] + own + new + (after if is_kept or new else after.removeprefix("\n"))
        text = text[start + len(source) :]
    return edited + text


def _render(table: Table, *, is_array: bool) -> str:
    document = Container(parsed=True)  # So that it adds no blank line, and keeps the headers' spelling.
    document.append("seal", Table(table.value, table.trivia, is_array, False, display_name=table.display_name))
    return document.as_string()


def _items(table: Table) -> Iterator[Item]:
    for _, item in table.value.body:
        yield item
        if isinstance(item, Table):
            yield from _items(item)


def _is_comment(item: Item) -> bool:
    """Blank lines count as comments."""
    return isinstance(item, Comment | Whitespace)


def _comments(items: Sequence[Item]) -> str:
    return "".join(item.as_string() for item in filter(_is_comment, items))
