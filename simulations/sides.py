"""Draws the two sides of a network partition from the names of nodes and clients, for simulated and real links."""

import random
from collections.abc import Iterable, Sequence


def draw_sides(everybody: Sequence[str], victim: str | None, rng: random.Random) -> tuple[list[str], list[str]]:
    """Returns `victim` with some random companions, and everyone else. The second side has at least one name. Both
    sides are empty if that is impossible."""
    if victim is None or len(everybody) < 2:
        return [], []
    others = [name for name in everybody if name != victim]
    companions = set(rng.sample(others, rng.randint(0, len(others) - 1)))
    return [victim, *(name for name in others if name in companions)], [n for n in others if n not in companions]


def links_between(sources: Iterable[str], targets: Iterable[str]) -> list[tuple[str, str]]:
    """The links from each source to each target, in the order of the sources."""
    all_targets = list(targets)
    return [(source, target) for source in sources for target in all_targets if source != target]
