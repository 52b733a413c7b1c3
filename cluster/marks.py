"""Marks for rare events that simulations must reach *sometimes*: otherwise they test less than they seem to.

The idea is that of FoundationDB's `CODE_PROBE` and Antithesis' `sometimes` assertions. A mark is created once, at the
top of a module, and hit where the event happens:

    _SNAPSHOT_INSTALLED = Mark("a member catches up by a snapshot")
    …
    _SNAPSHOT_INSTALLED.hit()

Marks belong on rare paths, never on the path of every request. A hit only increments a counter. Simulations reset all
counters before each run; nothing else reads them.
"""

from collections.abc import Collection
from typing import Final

EVERYWHERE: Final = ("core", "region")

_all: dict[str, Mark] = {}


class Mark:
    """A counter for one rare event that simulations must reach. `within` names the simulators that can."""

    __slots__ = ("count", "name", "within")

    def __init__(self, name: str, *, within: Collection[str] = EVERYWHERE) -> None:
        if name in _all:
            raise ValueError(f"two marks are called {name!r}")
        self.name = name
        self.within = tuple(within)
        self.count = 0
        _all[name] = self

    def hit(self) -> None:
        self.count += 1


def all_marks() -> list[Mark]:
    """The marks of all modules imported so far, sorted by name."""
    return [_all[name] for name in sorted(_all)]


def forget_hits() -> None:
    for mark in _all.values():
        mark.count = 0
