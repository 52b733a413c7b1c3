"""Parses tags and encryption contexts, which forms take as lines of KEY=VALUE.

Spaces around a key or a value are dropped, unless they are within double quotes: `tenant=" acme"`.
"""

from collections.abc import Iterable, Mapping

from keycluster.console.forms import BadInput


def split_pair(line: str) -> tuple[str, str, str]:
    """Returns the key, "=" if there is one, and the value."""
    name, equals, value = line.partition("=")
    return _unquoted(name.strip()), equals, _unquoted(value.strip())


def _unquoted(text: str) -> str:
    inner = text[1:-1]
    return inner if text == _quoted(inner) else text


def _quoted(text: str) -> str:
    return text if text == text.strip() else f'"{text}"'


def parse_pairs(lines: Iterable[str], label: str) -> dict[str, str]:
    """Skips blank lines. Raises `BadInput`."""
    pairs: dict[str, str] = {}
    for number, line in enumerate(lines, 1):
        name, equals, value = split_pair(line)
        if not line.strip():
            continue
        if not name or not equals:
            raise BadInput(f"{label}: line {number} is not KEY=VALUE.")
        if name in pairs:
            raise BadInput(f"{label}: line {number} repeats a key.")
        pairs[name] = value
    return pairs


def pair_lines(pairs: Mapping[str, str]) -> list[str]:
    """Returns the pairs as a form takes them."""
    return [f"{_quoted(name)}={_quoted(value)}" for name, value in pairs.items()]


def pair_words(pairs: Mapping[str, str]) -> list[str]:
    """Returns the pairs as the command line takes them."""
    return [f"{name}={value}" for name, value in pairs.items()]
