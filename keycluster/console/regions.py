"""Puts the region into URLs.

Related multi-Region keys have the same id, and so may users and aliases. A URL without its region could therefore act
on another resource than the page showed. Pages write paths without a region, and `Page` passes all of its output
through these functions, so that none can forget it.

While an operator reads an account, its id follows the region's name, as in `/r/east@111122223333/keys`.
"""

import re
from collections.abc import Callable
from typing import Final

ROUTE_PREFIX: Final = "/r/{region}"

_PREFIX: Final = re.compile(r"/r/[^/?#]+")
_GLOBAL: Final = re.compile(r"/(?:/|r/|static/|login\b)")
_URL_ATTRIBUTE: Final = re.compile(r'(\s(?:href|action|formaction|data-load|data-live)=")(/[^"]*)')
"""Matches only a template's own markup, because the quotes in values are escaped."""


def split_place(segment: str | None) -> tuple[str | None, str]:
    """Returns the region that a URL names, and the audited account or ""."""
    found = re.fullmatch(r"(.+)@([0-9]{12})", segment or "")
    return (found[1], found[2]) if found else (segment, "")


def path_in(region: str, path: str) -> str:
    """Prefixes a path with the region, unless it already has one or belongs to none."""
    return f"/r/{region}{path}" if path.startswith("/") and not _GLOBAL.match(path) else path


def without_region(path: str) -> str:
    found = _PREFIX.match(path)
    return "/" + path[found.end() :].removeprefix("/") if found else path


def html_in(region: str, html: str, hides: Callable[[str, str], bool] | None = None) -> str:
    """Applies `path_in` to all links, forms and fragments of a page. `hides` selects some by their method and URL."""

    def placed(found: re.Match[str]) -> str:
        is_post = html.endswith('method="post"', 0, found.start())
        is_hidden = hides is not None and hides("POST" if is_post else "GET", found[2])
        return (" hidden" if is_hidden else "") + found[1] + path_in(region, found[2])

    return _URL_ATTRIBUTE.sub(placed, html)
