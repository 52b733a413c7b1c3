"""Parses tags and encryption contexts, which forms take as lines of KEY=VALUE."""

from collections.abc import Iterable, Mapping

from keycluster.console.forms import BadInput


def parse_pairs(lines: Iterable[str], label: str) -> dict[str, str]:
    """Skips blank lines. Raises `BadInput`."""
    pairs: dict[str, str] = {}
    for number, line in enumerate(lines, 1):
        name, equals, value = line.partition("=")
        if not line.strip():
            continue
        if not name or not equals:
            raise BadInput(f"{label}: line {number} is not KEY=VALUE.")
        if name in pairs:
            raise BadInput(f"{label}: line {number} repeats a key.")
        pairs[name] = value
    return pairs


def pair_words(pairs: Mapping[str, str]) -> list[str]:
    return [f"{name}={value}" for name, value in pairs.items()]
