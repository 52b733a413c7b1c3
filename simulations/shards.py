"""Divides a long list of work, such as test files or planted bugs, among machines or days."""

import re
from argparse import ArgumentTypeError
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Self


@dataclass(frozen=True, slots=True)
class Shard:
    """Part `number` of `count`, counted from 1. The parts of a list are disjoint, and together they have all of it."""

    number: int
    count: int

    @classmethod
    def parse(cls, argument: str) -> Self:
        """Parses a command-line argument such as `3/12`."""
        match = re.fullmatch(r"([0-9]+)/([0-9]+)", argument)
        if match is None or not 1 <= int(match[1]) <= int(match[2]):
            raise ArgumentTypeError(f"expected N/COUNT with N from 1 to COUNT, as in 3/12, not {argument!r}")
        return cls(int(match[1]), int(match[2]))

    def of[Item](self, items: Sequence[Item]) -> Sequence[Item]:
        """Returns this shard's items. Neighbours go to different shards, since they tend to take similar times."""
        return items[self.number - 1 :: self.count]
