"""Reads tags and encryption contexts. `ui.pairs` gives each key and each value a field, so nothing is parsed."""

import json
from collections.abc import Mapping
from itertools import zip_longest

from keycluster.console.forms import BadInput, Fields


def typed_pairs(fields: Fields, name: str) -> list[tuple[str, str]]:
    """Returns the rows of the fields `NAME_key` and `NAME_value` that aren't empty."""
    keys, values = ([text.replace("\r\n", "\n") for text in fields.all(f"{name}_{part}")] for part in ("key", "value"))
    return [row for row in zip_longest(keys, values, fillvalue="") if any(row)]


def read_pairs(fields: Fields, name: str, label: str) -> dict[str, str]:
    """Raises `BadInput`."""
    pairs: dict[str, str] = {}
    for key, value in typed_pairs(fields, name):
        if not key:
            raise BadInput(f"{label}: the value {_quoted(value)} has no key.")
        if key in pairs:
            raise BadInput(f"{label}: the key {_quoted(key)} is repeated.")
        pairs[key] = value
    return pairs


def pair_fields(name: str, pairs: Mapping[str, str]) -> dict[str, list[str]]:
    """Returns the query parameters of a link that fills in `ui.pairs`."""
    return {f"{name}_key": list(pairs), f"{name}_value": list(pairs.values())}


def pair_risks(pairs: Mapping[str, str]) -> tuple[str, ...]:
    """Names likely slips. They are stored as typed, so a policy or a caller that expects other text won't match."""
    texts = (text for pair in pairs.items() for text in pair)
    risks = [f"{_quoted(text)} begins or ends with a space, which is kept." for text in texts if text != text.strip()]
    risks += (
        f"The key {_quoted(key)} contains =. The command below would split it there." for key in pairs if "=" in key
    )
    return tuple(risks)


def pair_words(pairs: Mapping[str, str]) -> list[str]:
    """Returns the pairs as the command line takes them."""
    return [f"{name}={value}" for name, value in pairs.items()]


def _quoted(text: str) -> str:
    return json.dumps(text, ensure_ascii=False)
