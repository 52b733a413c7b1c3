"""The warnings that accompany a search's result, and their place in `LookupEventsResponse`."""

from collections.abc import Iterable
from enum import Enum, auto
from typing import NamedTuple

from msgspec.structs import replace

from keycluster.cluster.wire.trail import LookupEventsResponse


class Kind(Enum):
    NOTE = auto()
    """Helps to read a result that is complete."""
    OMISSION = auto()
    """Describes matching events that may be missing."""
    DOUBT = auto()
    """An omission, unless the search of another account finds those events."""


class SearchWarning(NamedTuple):
    kind: Kind
    text: str


def note(text: str) -> SearchWarning:
    return SearchWarning(Kind.NOTE, text)


def omission(text: str) -> SearchWarning:
    return SearchWarning(Kind.OMISSION, text)


def doubt(text: str) -> SearchWarning:
    return SearchWarning(Kind.DOUBT, text)


def with_warnings(
    response: LookupEventsResponse, warnings: Iterable[SearchWarning], *, is_one_of_all: bool = False
) -> LookupEventsResponse:
    """Doubts become the first omissions, unless the response is one account's part of a search of all accounts."""
    texts: dict[Kind, tuple[str, ...]] = dict.fromkeys(Kind, ())
    for kind, text in warnings:
        texts[kind] += (text,)
    doubts = texts.pop(Kind.DOUBT) if is_one_of_all else ()
    omissions = texts.get(Kind.DOUBT, ()) + texts[Kind.OMISSION]
    return replace(response, notes=texts[Kind.NOTE], omissions=omissions, doubts=doubts)
