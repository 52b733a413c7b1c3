"""Pagination of IAM's lists.

As IAM documents, a list may return fewer items than requested, even none, and still be truncated. A page reads at most
`PAGE_MAX` rows, and fewer if they are large. Filters apply to the rows that were read.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Final, Protocol

from keycluster.cluster.schema.iam.identities import PATH_CHARACTERS_MAX, RoleRecord, Tags
from keycluster.cluster.schema.iam.managed_policies import ManagedPolicyRecord
from keycluster.cluster.state_machine.iam.tag_rules import wire_tags
from keycluster.cluster.state_machine.iam.targets import Holder
from keycluster.cluster.wire import iam
from keycluster.cluster.wire.errors import InvalidInputException

PAGE_MAX: Final = 100
PAGE_CHARACTERS_MAX: Final = 65_536
"""A page ends once its trust policies and descriptions total this many characters. Identity policies and tags are read
but not returned, so they count at an eighth of their length."""
_READ_AT_ONCE: Final = 10


class PageRequest(Protocol):
    @property
    def marker(self) -> str | None: ...

    @property
    def max_items(self) -> int | None: ...


def rows_page[Row: Holder | ManagedPolicyRecord](
    read: Callable[..., Iterable[tuple[str, Row]]], request: PageRequest
) -> tuple[list[tuple[str, Row]], str | None]:
    """Returns the rows after the request's marker, and the marker of the next page.

    `read(after=, limit=)` yields the rows in order, each with the marker that resumes after it.
    """
    return weighed_page(read, request, characters_of)


def weighed_page[Item](
    read: Callable[..., Iterable[tuple[str, Item]]], request: PageRequest, weigh: Callable[[Item], int]
) -> tuple[list[tuple[str, Item]], str | None]:
    """Like `rows_page`, for any items. `weigh` returns an item's share of `PAGE_CHARACTERS_MAX`."""
    page: list[tuple[str, Item]] = []
    after, characters = request.marker or "", 0
    while found := list(read(after=after, limit=_READ_AT_ONCE)):
        for marker, row in found:
            if len(page) == _limit(request) or characters >= PAGE_CHARACTERS_MAX:
                return page, after
            page.append((marker, row))
            after, characters = marker, characters + weigh(row)
    return page, None


def named_page[Row: Holder | ManagedPolicyRecord](
    read: Callable[..., Iterable[Row]], request: PageRequest
) -> tuple[list[Row], str | None]:
    """Like `rows_page`, for rows whose marker is their name."""
    page, marker = rows_page(lambda **position: ((row.name, row) for row in read(**position)), request)
    return [row for _, row in page], marker


def sorted_page(names: Sequence[str], request: PageRequest) -> tuple[Sequence[str], str | None]:
    """Returns the names after the marker, and the marker of the next page. `names` must be sorted."""
    left, limit = [name for name in names if name > (request.marker or "")], _limit(request)
    return left[:limit], left[limit - 1] if len(left) > limit else None


def numbered_page[Item](items: Sequence[Item], request: PageRequest) -> tuple[tuple[Item, ...], str | None]:
    """Pages through a short list whose items don't fit in a marker. The marker is the position of the next item."""
    marker = request.marker or "0"
    if not (marker.isascii() and marker.isdigit()):
        raise invalid_marker()
    end = int(marker) + _limit(request)
    return tuple(items[int(marker) : end]), str(end) if end < len(items) else None


def tags_page(tags: Tags, request: PageRequest) -> tuple[tuple[iam.Tag, ...], str | None]:
    return numbered_page(wire_tags(tags), request)


def invalid_marker() -> InvalidInputException:
    return InvalidInputException("Invalid Marker.")


def _limit(request: PageRequest) -> int:
    return min(request.max_items or PAGE_MAX, PAGE_MAX)


def tag_characters(tags: Tags) -> int:
    return sum(len(key) + len(value) for key, value in tags)


def characters_of(row: Holder | ManagedPolicyRecord) -> int:
    unreturned = tag_characters(getattr(row, "tags", ()))
    if isinstance(row, ManagedPolicyRecord):
        return unreturned // 8 + len(row.description)
    unreturned += sum(len(policy.document) + len(policy.name) for policy in row.policies) + sum(map(len, row.attached))
    if not isinstance(row, RoleRecord):
        return unreturned // 8
    # Each trusted principal is looked up, and a rename may have made its ARN longer.
    return unreturned // 8 + len(row.trust_policy) + len(row.description) + PATH_CHARACTERS_MAX // 2 * len(row.trusted)
